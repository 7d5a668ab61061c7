//! Runs the tests that use real nodes, with the command line of Rust's standard test harness.
//!
//! These tests need root and share the machine's namespaces and cgroups, so they always run one at a time. Without
//! root they are reported as ignored, or as failed if `CI` is set.

use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use libtest_mimic::{Arguments, Failed, Trial};

/// Builds a list of tests that are named after their functions: `named_by_function![works, module::works_too]`.
macro_rules! named_by_function {
    ($($test:path),* $(,)?) => {
        &[$((stringify!($test), $test)),*]
    };
}
pub(crate) use named_by_function;

/// A test that uses a shared fixture. The test must leave the fixture ready for the next test.
pub(crate) type Test<Fixture> = fn(&mut Fixture) -> Result<()>;

/// Runs tests that share one fixture, such as a cluster of three hosts.
#[allow(dead_code, reason = "the suites that build their own list of trials do not call it")]
pub(crate) fn run<Fixture: Send + 'static>(
    tests: &[(&str, Test<Fixture>)],
    create: fn() -> Result<Fixture>,
) -> ExitCode {
    let fixture = Shared::new(create);
    let trials = tests.iter().map(|&(name, test)| fixture.trial(name, test)).collect();
    run_trials(trials)
}

/// Runs the trials that the command line selects, in order.
pub(crate) fn run_trials(trials: Vec<Trial>) -> ExitCode {
    let mut arguments = Arguments::from_args();
    arguments.test_threads = Some(1);
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Wraps a test that needs root.
pub(crate) fn trial(name: &str, test: impl FnOnce() -> Result<()> + Send + 'static) -> Trial {
    let is_root = nix::unistd::geteuid().is_root();
    let run = move || {
        ensure!(is_root, "this test creates network namespaces and containers, so it needs root");
        let started = Instant::now();
        let outcome = test();
        print!("({:.1} s) ", started.elapsed().as_secs_f64());
        outcome
    };

    let trial = Trial::test(name, move || run().map_err(|error| Failed::from(format!("{error:#}"))));
    if is_root || std::env::var_os("CI").is_some() {
        return trial;
    }
    trial.with_kind("needs root").with_ignored_flag(true)
}

/// A fixture that is created for the first test that needs it, and created again after a test fails.
pub(crate) struct Shared<Fixture> {
    current: Arc<Mutex<Option<Fixture>>>,
    create: fn() -> Result<Fixture>,
}

impl<Fixture> Clone for Shared<Fixture> {
    fn clone(&self) -> Self {
        Self { current: Arc::clone(&self.current), create: self.create }
    }
}

impl<Fixture: Send + 'static> Shared<Fixture> {
    pub(crate) fn new(create: fn() -> Result<Fixture>) -> Self {
        Self { current: Arc::default(), create }
    }

    pub(crate) fn trial(&self, name: &str, test: impl FnOnce(&mut Fixture) -> Result<()> + Send + 'static) -> Trial {
        let current = Arc::clone(&self.current);
        let create = self.create;
        trial(name, move || {
            let mut current = current.lock().unwrap_or_else(PoisonError::into_inner);
            let mut fixture = match current.take() {
                Some(fixture) => fixture,
                None => create().context("cannot create the test fixture")?,
            };

            test(&mut fixture)?;
            *current = Some(fixture);
            Ok(())
        })
    }

    /// Removes the fixture, if there is one.
    pub(crate) fn remove(&self) {
        self.current.lock().unwrap_or_else(PoisonError::into_inner).take();
    }
}
