//! Runs suites side by side, with the command line of Rust's standard test harness.
//!
//! Each suite gets its own process, in which its tests run in order. The process ID is part of the names of the
//! suite's namespaces and directories, so suites do not interfere.

use std::process::{Command, ExitCode, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use libtest_mimic::{Arguments, Trial};

use super::{harness, hosts, traces, until};

/// A comma-separated list of the suites to run. `daemon` and `boot` both select `daemon/boot`. The name of a subject
/// also selects its tests in the labs.
const SELECTION: &str = "SHOAL_SUITES";
/// The one suite that a child process runs.
const CHILD: &str = "SHOAL_SUITE_PROCESS";
/// How many of the slowest tests are listed at the end.
const SLOWEST: usize = 20;

pub(crate) struct Suite {
    name: String,
    trials: Vec<Trial>,
    runs_alone: bool,
    is_lab: bool,
}

impl Suite {
    pub(crate) fn new(name: &str, trials: Vec<Trial>) -> Self {
        let trials = trials.into_iter().map(|trial| trial.with_kind(name)).collect();
        Self { name: name.to_owned(), trials, runs_alone: false, is_lab: false }
    }

    /// Creates a suite for tests of several subjects. The name of each test starts with the module of its subject.
    pub(crate) fn lab(name: &str, trials: Vec<Trial>) -> Self {
        Self { is_lab: true, ..Self::new(name, trials) }
    }

    /// Makes the suite run while no other suite does.
    pub(crate) fn alone(self) -> Self {
        Self { runs_alone: true, ..self }
    }

    fn is_named(&self, name: &str) -> bool {
        self.name == name || self.name.split('/').any(|part| part == name)
    }

    fn has_subject(&self, subject: &str) -> bool {
        self.is_lab && self.trials.iter().any(|trial| is_about(trial, subject))
    }
}

fn is_about(trial: &Trial, subject: &str) -> bool {
    trial.name().split("::").next() == Some(subject)
}

/// The result of a suite's process.
struct Finished {
    name: String,
    has_passed: bool,
    output: String,
    duration: Duration,
}

/// Returns `false` if this process runs only another suite.
pub(crate) fn may_run(name: &str) -> bool {
    env::var_os(CHILD).is_none_or(|own| own == name)
}

/// Runs the tests that the command line and the environment select. The `quick` tests are not ignored by default.
pub(crate) fn run(mut suites: Vec<Suite>, quick: &[&str]) -> Result<ExitCode> {
    let arguments = Arguments::from_args();
    enable(&mut suites, quick)?;
    select(&mut suites, &arguments)?;

    if arguments.list || suites.len() <= 1 {
        return run_here(arguments, suites);
    }

    // The tests mostly wait, so more suites than processors can run.
    let at_once = arguments.test_threads.unwrap_or((2 * thread::available_parallelism()?.get()).min(8));
    let (alone, together) = suites.into_iter().partition(|suite| suite.runs_alone);
    let mut finished = run_in_processes(together, at_once)?;
    finished.extend(run_in_processes(alone, 1)?);

    print_summary(&finished);
    Ok(if finished.iter().all(|suite| suite.has_passed) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn enable(suites: &mut [Suite], quick: &[&str]) -> Result<()> {
    let mut unknown = quick.to_vec();
    for suite in suites {
        for trial in std::mem::take(&mut suite.trials) {
            unknown.retain(|name| *name != trial.name());
            let is_ignored = trial.has_ignored_flag() && !quick.contains(&trial.name());
            suite.trials.push(trial.with_ignored_flag(is_ignored));
        }
    }
    ensure!(unknown.is_empty(), "these quick tests do not exist: {unknown:?}");
    Ok(())
}

fn select(suites: &mut Vec<Suite>, arguments: &Arguments) -> Result<()> {
    if let Ok(name) = env::var(CHILD) {
        suites.retain(|suite| suite.name == name);
    } else if let Ok(names) = env::var(SELECTION) {
        for name in names.split(',') {
            let exists = suites.iter().any(|suite| suite.is_named(name) || suite.has_subject(name));
            ensure!(exists, "no such suite: {name:?}");
        }
    }

    // A child process must select too, because it may run only some of the tests in a lab.
    if let Ok(names) = env::var(SELECTION) {
        for suite in suites.iter_mut() {
            if !names.split(',').any(|name| suite.is_named(name)) {
                suite.trials.retain(|trial| suite.is_lab && names.split(',').any(|name| is_about(trial, name)));
            }
        }
    }

    suites.retain(|suite| suite.trials.iter().any(|trial| !arguments.is_filtered_out(trial)));
    Ok(())
}

fn run_here(mut arguments: Arguments, suites: Vec<Suite>) -> Result<ExitCode> {
    arguments.test_threads = Some(1);
    let conclusion = libtest_mimic::run(&arguments, suites.into_iter().flat_map(|suite| suite.trials).collect());

    until("the suite has left nothing behind", || {
        let left = traces::with_prefix(&hosts::prefix());
        ensure!(left.is_empty(), "{left:#?}");
        Ok(())
    })?;
    Ok(conclusion.exit_code())
}

fn run_in_processes(suites: Vec<Suite>, at_once: usize) -> Result<Vec<Finished>> {
    let waiting = Mutex::new(suites.into_iter());
    thread::scope(|scope| {
        let workers: Vec<_> = (0..at_once.max(1)).map(|_| scope.spawn(|| run_waiting(&waiting))).collect();
        let mut finished = Vec::new();
        for worker in workers {
            finished.extend(worker.join().ok().context("a worker panicked")??);
        }
        Ok(finished)
    })
}

fn run_waiting(waiting: &Mutex<impl Iterator<Item = Suite>>) -> Result<Vec<Finished>> {
    let mut finished = Vec::new();
    loop {
        let Some(suite) = waiting.lock().unwrap_or_else(PoisonError::into_inner).next() else { return Ok(finished) };
        finished.push(run_in_process(suite.name)?);
    }
}

fn run_in_process(name: String) -> Result<Finished> {
    // A pipe would stay open for as long as any process that the suite has left behind.
    let log = tempfile::NamedTempFile::new()?;
    let mut command = Command::new(env::current_exe()?);
    command.args(env::args_os().skip(1)).env(CHILD, &name);
    command.stdin(Stdio::null()).stdout(log.as_file().try_clone()?).stderr(log.as_file().try_clone()?);

    let started = Instant::now();
    let has_passed = command.status()?.success();
    let output = String::from_utf8_lossy_owned(fs::read(log.path())?);
    print!("{output}");
    Ok(Finished { name, has_passed, output, duration: started.elapsed() })
}

fn print_summary(finished: &[Finished]) {
    let mut times: Vec<_> = finished.iter().flat_map(|suite| harness::times(&suite.output)).collect();
    if !times.is_empty() {
        println!("The slowest tests:");
    }
    times.sort_by(|one, other| other.1.total_cmp(&one.1));
    for (test, seconds) in times.iter().take(SLOWEST) {
        println!("{seconds:>7.1} s  {test}");
    }

    println!();
    for suite in finished.iter().filter(|suite| !suite.has_passed || !harness::times(&suite.output).is_empty()) {
        let result = if suite.has_passed { "ok" } else { "FAILED" };
        println!("{:>7.1} s  suite {}: {result}", suite.duration.as_secs_f64(), suite.name);
    }
}
