//! Checks that `shoal demo` shows every step, and that it cleans up however it ends.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::support::harness::{self, named_by_function};
use crate::support::{PROGRAM, RECORD, as_nobody, shoal, signal, text, traces};

type Test = fn() -> Result<()>;

const TESTS: &[(&str, Test)] = named_by_function![
    demo_runs_and_cleans_up,
    interrupted_demo_cleans_up,
    clean_removes_a_killed_demo,
    demo_requires_root,
    second_demo_is_rejected,
];

/// The cgroups of the nodes that ran on this machine before the first demo.
static OTHER_CGROUPS: LazyLock<Vec<PathBuf>> = LazyLock::new(traces::cgroups);

pub(crate) fn tests() -> Vec<harness::Trial> {
    let mut trials = Vec::new();
    for &(name, test) in TESTS {
        trials.push(harness::trial(name, move || {
            // A test run that was killed can leave a demo behind.
            shoal(&["demo", "--clean"])?;
            LazyLock::force(&OTHER_CGROUPS);
            test()
        }));
    }
    trials
}

/// Describes the leftovers of a demo. A container that still runs keeps its node's cgroup.
fn leftovers() -> Vec<String> {
    let mut found = traces::with_prefix("shoal-demo");
    let cgroups = traces::cgroups().into_iter().filter(|path| !OTHER_CGROUPS.contains(path));
    found.extend(cgroups.map(|path| format!("cgroup {}", path.display())));
    found
}

fn check_no_leftovers() -> Result<()> {
    let left = leftovers();
    ensure!(left.is_empty(), "left behind: {left:#?}");
    Ok(())
}

fn demo_runs_and_cleans_up() -> Result<()> {
    let output = shoal(&["demo"])?;
    let printed = text(&output);
    ensure!(output.status.success(), "{printed}");

    for step in [
        "node1 creates a cluster",
        "every node sees three nodes ready",
        "three tasks run",
        "resolves web.shoal.internal",
        "through the QUIC tunnel",
        "a replacement answers over HTTP",
        "every node sees three nodes ready again",
        "exactly three tasks run",
        "memory of an idle node",
        "nothing is left behind",
    ] {
        ensure!(printed.contains(step), "the demo did not print {step:?}:\n{printed}");
    }
    ensure!(printed.contains("not an optimised build") == cfg!(debug_assertions), "{printed}");

    check_no_leftovers()
}

/// Starts a demo, waits until it prints `line`, and returns the process.
fn demo_until(line: &str) -> Result<std::process::Child> {
    let mut demo = Command::new(PROGRAM).arg("demo").stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(demo.stdout.take().context("the stream is not piped")?).lines();
    let mut printed = String::new();

    for heard in &mut lines {
        let heard = heard?;
        printed += &format!("{heard}\n");
        if heard.contains(line) {
            // Keep reading, or the demo blocks on a full pipe.
            std::thread::spawn(move || lines.for_each(drop));
            return Ok(demo);
        }
    }

    bail!("the demo exited before it printed {line:?} ({:?}):\n{printed}", demo.wait()?)
}

fn interrupted_demo_cleans_up() -> Result<()> {
    for (line, which) in [("node1 creates", Signal::SIGINT), ("three tasks run", Signal::SIGTERM)] {
        let mut demo = demo_until(line)?;
        signal(i32::try_from(demo.id())?, which)?;
        let status = demo.wait()?;
        ensure!(status.code() == Some(130), "after {line:?}: {status}");
        check_no_leftovers().with_context(|| format!("after {line:?}"))?;
    }
    Ok(())
}

fn clean_removes_a_killed_demo() -> Result<()> {
    let mut demo = demo_until("node2 and node3 join")?;
    demo.kill()?;
    demo.wait()?;
    ensure!(!leftovers().is_empty(), "the killed demo left nothing to clean up");
    let output = shoal(&["demo", "--clean"])?;
    ensure!(output.status.success(), "{}", text(&output));
    check_no_leftovers()
}

fn demo_requires_root() -> Result<()> {
    let output = as_nobody(&["demo"])?;
    let printed = text(&output);
    ensure!(
        !output.status.success() && printed.contains("root") && printed.contains("Nothing was started"),
        "{printed}"
    );
    check_no_leftovers()
}

/// A kept demo blocks a second demo and keeps working, until `--clean` removes it.
fn second_demo_is_rejected() -> Result<()> {
    let kept = shoal(&["demo", "--keep"])?;
    ensure!(kept.status.success(), "{}", text(&kept));

    let second = shoal(&["demo"])?;
    ensure!(!second.status.success() && text(&second).contains("shoal demo --clean"), "{}", text(&second));

    let directory = std::fs::read_to_string(Path::new(RECORD).join("directory"))?;
    let listed = shoal(&["--socket", &format!("{directory}/node1/shoal.sock"), "node", "ls"])?;
    ensure!(listed.status.success(), "{}", text(&listed));

    shoal(&["demo", "--clean"])?;
    check_no_leftovers()
}
