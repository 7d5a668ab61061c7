//! Turns test functions into trials, shares fixtures between them, and reports the tests that cannot run.

use std::fs::File;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result};
pub(crate) use libtest_mimic::Trial;
use libtest_mimic::{Completion, Failed};
use nix::sched::{CloneFlags, unshare};

/// Whether this process can create hosts. Root in a container without privileges cannot.
static IS_PRIVILEGED: LazyLock<bool> = LazyLock::new(|| {
    let unshared = thread::spawn(|| unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS)).join();
    matches!(unshared, Ok(Ok(()))) && File::open("/dev/net/tun").is_ok()
});

/// Builds a list of tests that are named after their functions: `named_by_function![works, module::works_too]`.
macro_rules! named_by_function {
    ($($test:path),* $(,)?) => {
        &[$((stringify!($test), $test)),*]
    };
}
pub(crate) use named_by_function;

/// A test that uses a shared fixture. The test must leave the fixture ready for the next test.
pub(crate) type Test<Fixture> = fn(&mut Fixture) -> Result<()>;

/// The error of a test that cannot run on this machine.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Skipped(String);

/// Ends a test that cannot run on this machine. It is reported as ignored, or as failed if `CI` is set.
pub(crate) fn skip<T>(reason: &str) -> Result<T> {
    Err(Skipped(reason.to_owned()).into())
}

/// Returns the trials of tests that share one fixture, such as a cluster of three hosts.
pub(crate) fn sharing<Fixture: Send + 'static>(
    tests: &[(&str, Test<Fixture>)],
    create: fn() -> Result<Fixture>,
) -> Vec<Trial> {
    let fixture = Shared::new(create);
    tests.iter().map(|&(name, test)| fixture.trial(name, test)).collect()
}

/// Wraps a test that needs real nodes. Such a test is ignored by default.
pub(crate) fn trial(name: &str, test: impl FnOnce() -> Result<()> + Send + 'static) -> Trial {
    if !*IS_PRIVILEGED {
        return Trial::ignorable_test(name, || completion(skip("needs root")));
    }

    let trial = Trial::ignorable_test(name, move || {
        let started = Instant::now();
        let outcome = test();
        print!("({:.1} s) ", started.elapsed().as_secs_f64());
        completion(outcome)
    });
    trial.with_ignored_flag(true)
}

fn completion(outcome: Result<()>) -> Result<Completion, Failed> {
    let Err(error) = outcome else { return Ok(Completion::Completed) };
    match error.downcast_ref::<Skipped>() {
        Some(reason) if std::env::var_os("CI").is_none() => Ok(Completion::ignored_with(reason)),
        Some(reason) => Err(format!("tests must not be skipped in CI: {reason}").into()),
        None => Err(format!("{error:#}").into()),
    }
}

/// Returns the name and the duration in seconds of each test in the output of a suite.
pub(super) fn times(output: &str) -> Vec<(&str, f64)> {
    let timed = output.split("\ntest ").filter_map(|test| {
        let (name, printed) = test.split_once(" ... ")?;
        let seconds = printed.rsplit_once(" s) ")?.0.rsplit_once('(')?.1;
        Some((name.trim(), seconds.parse().ok()?))
    });
    timed.collect()
}

/// A fixture that is created for the first test that needs it, and created again after a test fails.
pub(crate) struct Shared<Fixture> {
    current: Arc<Mutex<Option<Fixture>>>,
    create: fn() -> Result<Fixture>,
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
}
