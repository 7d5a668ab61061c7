//! Observes the demo's cluster through the nodes' API, HTTP requests to tasks, and `shoal` commands.

use std::fmt::Display;
use std::io;
use std::time::{Duration, Instant};

use anyhow::Context;
use bollard::models::{NodeState, TaskState};
use shoal_client::Client;
use shoal_client::options::Filters;

use super::lab::Host;
use super::namespace;
use super::whoami;

/// How often [`until`] checks its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A task as a node's API reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Task {
    pub(super) id: String,
    /// The ID of the task's node.
    pub(super) node: String,
    pub(super) slot: i64,
}

/// Calls `check` repeatedly until it succeeds.
///
/// # Errors
/// After the timeout, returns the last error of `check` with `what` as its context.
pub(super) async fn until<T>(
    what: &str,
    timeout: Duration,
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match check().await {
            Ok(found) => return Ok(found),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("timed out after {} s waiting for: {what}", timeout.as_secs())));
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the ID of a host's node.
pub(super) async fn id(host: &Host) -> anyhow::Result<String> {
    Ok(Client::connect(&host.socket).await?.status().await?.node.id)
}

/// Checks that a host's node sees exactly `count` ready nodes.
pub(super) async fn check_ready(host: &Host, count: usize) -> anyhow::Result<()> {
    let nodes = Client::connect(&host.socket).await?.nodes(&Filters::none()).await?;
    let states = nodes.into_iter().filter_map(|node| node.status?.state);
    let ready = states.filter(|state| *state == NodeState::READY).count();
    anyhow::ensure!(ready == count, "{} sees {ready} nodes ready, not {count}", host.name);
    Ok(())
}

/// Returns the tasks that should be running and are running according to a host's node, sorted by slot.
pub(super) async fn running(host: &Host) -> anyhow::Result<Vec<Task>> {
    let mut running = Vec::new();
    for task in Client::connect(&host.socket).await?.tasks(&Filters::none()).await? {
        let state = task.status.and_then(|status| status.state);
        if task.desired_state == Some(TaskState::RUNNING) && state == Some(TaskState::RUNNING) {
            running.push(Task {
                id: task.id.unwrap_or_default(),
                node: task.node_id.unwrap_or_default(),
                slot: task.slot.unwrap_or_default(),
            });
        }
    }
    running.sort_by_key(|task| task.slot);
    Ok(running)
}

/// Returns the running tasks. Fails unless a host's node sees exactly one task in each slot from 1 to `count`.
pub(super) async fn expect_replicas(host: &Host, count: i64) -> anyhow::Result<Vec<Task>> {
    let tasks = running(host).await?;
    let slots: Vec<i64> = tasks.iter().map(|task| task.slot).collect();
    anyhow::ensure!(slots == (1..=count).collect::<Vec<_>>(), "{} sees the slots {slots:?} running", host.name);
    Ok(tasks)
}

/// Fetches a page from the network namespace of a host. `from` is an address with an optional port.
pub(super) async fn page(host: &Host, from: impl Display) -> io::Result<String> {
    let namespace = host.namespace.clone();
    let url = format!("http://{from}/");
    let fetch = move || namespace.run(move || whoami::get(&url))?;
    tokio::task::spawn_blocking(fetch).await.map_err(io::Error::other)?
}

/// Runs `whoami --get-each` inside the container of the process `pid`, and returns the page from each address.
pub(super) async fn pages_from_container(pid: i32, url: &'static str) -> io::Result<Vec<String>> {
    let fetch = move || {
        let ran = move || std::process::Command::new("/bin/whoami").args(["--get-each", url]).output();
        let output = namespace::inside_process(pid, ran)??;
        let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
        if !output.status.success() {
            return Err(io::Error::other(text(&output.stderr)));
        }
        Ok(text(&output.stdout).split_terminator("\n\n").map(str::to_owned).collect())
    };
    tokio::task::spawn_blocking(fetch).await.map_err(io::Error::other)?
}

/// Runs a `shoal` command against a host's node and returns its standard output.
///
/// # Errors
/// If the command fails, the error contains its standard error.
pub(super) async fn command(host: &Host, line: &str) -> anyhow::Result<String> {
    let program = std::env::current_exe().context("cannot find the shoal executable")?;
    let run = tokio::process::Command::new(program)
        .arg("--socket")
        .arg(&host.socket)
        .args(shlex::split(line).with_context(|| format!("shoal {line}: unbalanced quotes"))?)
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true)
        .process_group(0)
        .output();

    let output = tokio::time::timeout(Duration::from_mins(2), run)
        .await
        .with_context(|| format!("shoal {line}: timed out"))??;

    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    anyhow::ensure!(output.status.success(), "shoal {line}: {stderr}");
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}
