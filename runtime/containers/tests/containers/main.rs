//! Runs real containers on this host. The tests need root.
//!
//! This binary has its own `main` because it re-executes itself: as the shim (`containers shim …`), as a daemon that
//! the adoption tests kill, and for tests that change their own mounts or seccomp filter. A test that cannot run on
//! this host is reported as ignored, or fails if `CI` is set.

#![expect(clippy::unwrap_used, clippy::print_stdout, reason = "clippy does not recognise these functions as tests")]

/// Builds a list of [`Case`]s from test functions.
macro_rules! cases {
    ($($test:ident),* $(,)?) => {
        &[$(crate::Case { module: module_path!(), name: stringify!($test), run: $test }),*]
    };
}

mod adoption;
mod confinement;
mod exec;
mod faults;
mod features;
mod figures;
mod frozen;
mod isolation;
mod lab;
mod lifecycle;
mod oci;
mod oci_runtimes;
mod old_kernel;
mod spawner;
mod standalone;
mod users;

use std::process::ExitCode;

use lab::Lab;
use libtest_mimic::{Arguments, Completion, Failed, Trial};
use nix::unistd::{Gid, geteuid, setgroups};

/// A test function and its name.
#[derive(Clone, Copy)]
struct Case {
    module: &'static str,
    name: &'static str,
    run: fn(&Lab),
}

fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let first = arguments.next();
    match first.as_ref().and_then(|first| first.to_str()) {
        Some("shim") => return shoal_containers::shim_main(arguments),
        Some("--as-daemon") => return adoption::daemon(arguments),
        Some("--as-looping-daemon") => return adoption::looping_daemon(arguments),
        Some("--with-new-sysfs") => return isolation::with_new_sysfs(),
        Some("--with-cgroup-v2") => return isolation::with_cgroup_v2(),
        Some("--with-crun") => return oci_runtimes::with_crun(),
        Some("--with-old-kernel") => return old_kernel::without_mount_setattr(),
        _ => {}
    }

    if geteuid().is_root() {
        // A daemon started from a login shell has supplementary groups, which containers must not inherit.
        setgroups(&[0, 27].map(Gid::from_raw)).unwrap();
    }

    let cases = [
        lifecycle::CASES,
        isolation::CASES,
        features::CASES,
        confinement::CASES,
        oci::CASES,
        users::CASES,
        standalone::CASES,
        exec::CASES,
        oci_runtimes::CASES,
        old_kernel::CASES,
        adoption::CASES,
        spawner::CASES,
        faults::CASES,
        frozen::CASES,
        figures::CASES,
    ];
    run(Arguments::from_args(), &cases.concat())
}

/// Runs the tests one at a time, because they share this process's working directory, descriptors and parent cgroup.
fn run(mut arguments: Arguments, cases: &[Case]) -> ExitCode {
    arguments.test_threads = Some(1);

    let mut trials = Vec::new();
    for &case in cases {
        let name = format!("{}::{}", case.module.trim_start_matches("containers::"), case.name);
        trials
            .push(Trial::ignorable_test(name, move || run_case(case)).with_kind("needs root").with_ignored_flag(true));
    }

    let conclusion = libtest_mimic::run(&arguments, trials);
    lab::remove_tools();
    conclusion.exit_code()
}

fn run_case(case: Case) -> Result<Completion, Failed> {
    if !geteuid().is_root() {
        return skipped("needs root");
    }

    let lab = Lab::new();
    (case.run)(&lab);
    lab.assert_nothing_left();

    match lab.skip_reason() {
        Some(reason) => skipped(reason),
        None => Ok(Completion::Completed),
    }
}

fn skipped(reason: &str) -> Result<Completion, Failed> {
    if std::env::var_os("CI").is_some() {
        return Err(format!("this test {reason}, and CI must not skip it").into());
    }
    Ok(Completion::ignored_with(reason))
}
