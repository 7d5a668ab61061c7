//! The steps of the demo. Each step verifies what it shows, and the first failure stops the demo.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufWriter;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use super::dns::{self, Resolved};
use super::image_builder::{BuildConfig, build_from_executable};
use super::lab::{Host, Lab, fits_a_socket};
use super::observe::{self, Task, until};
use super::printer::{Printer, mebibytes, seconds};
use super::process;
use super::whoami;

/// The fully qualified name of the service, which also resolves on the hosts.
const SERVICE_NAME: &str = "web.shoal.internal.";
/// The URL of the service from inside a container.
const SERVICE_URL: &str = "http://web/";
pub(super) const IMAGE: &str = "whoami:latest";
const REPLICAS: i64 = 3;
/// The published port of the service.
const PORT: u16 = 8080;
/// The timeout of each step. It allows for a slow and busy machine.
const TIMEOUT: Duration = Duration::from_mins(1);
/// How long the traffic of idle nodes is measured.
const IDLE: Duration = Duration::from_secs(5);
/// How long the final state must stay stable.
const STEADY: Duration = Duration::from_secs(3);

/// The measurements that the demo prints at the end.
#[derive(Debug, Default)]
struct Figures {
    /// Time from `service create` until all tasks run.
    created: Duration,
    /// Time from the kill until the replacement tasks respond.
    answering: Duration,
    /// Time from the kill until DNS no longer returns the dead tasks.
    names_fresh: Duration,
    /// Time from the restart until all nodes see the node as ready.
    rejoined: Duration,
    /// The RSS and PSS of each idle node, in bytes.
    memory: Vec<(u64, u64)>,
    /// The bytes per second that each idle node sends and receives.
    traffic: Vec<u64>,
}

pub(super) async fn run(lab: &mut Lab, printer: &Printer) -> anyhow::Result<()> {
    let mut figures = Figures::default();
    start_cluster(lab, printer).await?;
    figures.created = create_service(lab, printer).await?;
    resolve_everywhere(lab, printer).await?;
    fetch_across(lab, printer).await?;
    fetch_through_port(lab, printer).await?;
    measure_idle(lab, printer, &mut figures).await?;
    lose_a_node(lab, printer, &mut figures).await?;
    figures.rejoined = start_again(lab, printer).await?;
    print(printer, &figures);
    Ok(())
}

/// Starts three nodes, and loads the image.
pub(super) async fn start_cluster(lab: &mut Lab, printer: &Printer) -> anyhow::Result<()> {
    create_hosts(lab, printer)?;
    start_nodes(lab, printer).await?;
    load_image(lab, printer).await
}

fn create_hosts(lab: &Lab, printer: &Printer) -> anyhow::Result<()> {
    let socket = &lab.hosts[0].socket;
    ensure!(fits_a_socket(socket), "{} is too long for a socket: set TMPDIR to a shorter directory", socket.display());
    printer.step("creating three hosts: network namespaces shoal-demo-1 to -3, connected by a bridge");
    lab.create()
}

async fn start_nodes(lab: &mut Lab, printer: &Printer) -> anyhow::Result<()> {
    printer.step("node1 creates a cluster");
    lab.hosts[0].start(None)?;
    wait_for_api(lab, 0).await?;

    let seed = lab.hosts[0].seed();
    let token = observe::command(&lab.hosts[0], "join-token --quiet").await?;
    printer.step(format!(
        "node2 and node3 join with `shoal up --seed {seed} --token {}…`",
        token.chars().take(12).collect::<String>()
    ));
    for index in 1..lab.hosts.len() {
        lab.hosts[index].start(Some((&seed, token.trim())))?;
    }
    for index in 1..lab.hosts.len() {
        wait_for_api(lab, index).await?;
    }

    for host in &lab.hosts {
        until("all nodes ready", TIMEOUT, async || observe::check_ready(host, lab.hosts.len()).await).await?;
    }
    printer.step("every node sees three nodes ready");
    run_command(&lab.hosts[1], printer, "node ls").await
}

/// Waits until a host's node responds, and records its ID.
pub(super) async fn wait_for_api(lab: &mut Lab, index: usize) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    let id = loop {
        match observe::id(&lab.hosts[index]).await {
            Ok(id) => break id,
            Err(error) => {
                if let Some(end) = lab.hosts[index].exit_message() {
                    bail!(end);
                }
                ensure!(Instant::now() < deadline, "{} does not respond: {error:#}", lab.hosts[index].name);
                tokio::time::sleep(Duration::from_millis(25)).await;
            }
        }
    };

    if lab.hosts[index].id != id {
        lab.record_id(index, &id)?;
    }
    Ok(())
}

async fn load_image(lab: &Lab, printer: &Printer) -> anyhow::Result<()> {
    let archive = lab.file("whoami.tar");
    let path = archive.clone();
    let built = tokio::task::spawn_blocking(move || {
        let config = BuildConfig {
            entrypoint: vec!["/bin/whoami".to_owned()],
            exposed_ports: vec!["80/tcp".to_owned()],
            ..BuildConfig::default()
        };
        let mut out = BufWriter::new(File::create(path)?);
        let program = std::env::current_exe()?;
        let built = build_from_executable(&program, "/bin/whoami", IMAGE, &config, &mut out)?;
        std::io::Write::flush(&mut out)?;
        anyhow::Ok(built)
    })
    .await??;

    let files = built.files.len();
    let size = mebibytes(built.layer_bytes);
    printer.step(format!("node1 loads {IMAGE}, an image built from the shoal executable ({files} files, {size})"));
    run_command(&lab.hosts[0], printer, &load_command(&archive)?).await
}

fn load_command(archive: &std::path::Path) -> anyhow::Result<String> {
    Ok(format!("image load {}", shlex::try_quote(&archive.to_string_lossy())?))
}

async fn create_service(lab: &Lab, printer: &Printer) -> anyhow::Result<Duration> {
    printer.step("creating a service with three replicas; the other nodes fetch the image from their peers");
    let started = Instant::now();
    let line = format!("service create --detach --name web --replicas {REPLICAS} --publish {PORT}:80 {IMAGE}");
    run_command(&lab.hosts[0], printer, &line).await?;
    until("three tasks running", TIMEOUT, async || observe::expect_replicas(&lab.hosts[0], REPLICAS).await).await?;
    let elapsed = started.elapsed();

    printer.step(format!("three tasks run, {} after `service create`", seconds(elapsed)));

    // List the tasks on a different node than the node that created the service.
    until("node3 sees the tasks", TIMEOUT, async || observe::expect_replicas(&lab.hosts[2], REPLICAS).await).await?;
    run_command(&lab.hosts[2], printer, "service ps web").await?;
    Ok(elapsed)
}

async fn resolve_everywhere(lab: &Lab, printer: &Printer) -> anyhow::Result<()> {
    printer.step("each node resolves web.shoal.internal with a DNS query over UDP");
    let mut all = BTreeSet::new();
    for host in &lab.hosts {
        let resolved = until("three addresses", TIMEOUT, async || resolve(host, REPLICAS).await).await?;
        let elapsed = resolved.elapsed.as_secs_f64() * 1e3;
        printer.detail(format!("{}   {}   ({elapsed:.1} ms)", host.name, words(&resolved.addresses)));
        all.insert(resolved.addresses);
    }
    ensure!(all.len() == 1, "the nodes return different addresses: {all:?}");
    Ok(())
}

/// Resolves the service name on a host's node. Fails unless the response has exactly `count` addresses.
async fn resolve(host: &Host, count: i64) -> anyhow::Result<Resolved> {
    let resolved = dns::resolve(&host.namespace, SERVICE_NAME).await?;
    ensure!(resolved.addresses.len() as i64 == count, "{} returns {}", host.name, words(&resolved.addresses));
    Ok(resolved)
}

fn words(addresses: &[Ipv4Addr]) -> String {
    addresses.iter().map(Ipv4Addr::to_string).collect::<Vec<_>>().join(" ")
}

async fn fetch_across(lab: &Lab, printer: &Printer) -> anyhow::Result<()> {
    let (host, task, pid) = some_container(lab).context("no host has a container")?;
    printer.step(format!("a container on {} sends repeated requests to {SERVICE_URL}", host.name));
    let elsewhere = |page: &String| whoami::line(page, "node").is_some_and(|node| node != host.name);
    let pages = until("a response from a task on another node", TIMEOUT, async || {
        let mut pages = Vec::new();
        for _ in 0..REPLICAS {
            pages.extend(observe::pages_from_container(pid, SERVICE_URL).await?);
        }
        // The name has a virtual address, which balances the requests across the tasks.
        let tasks: BTreeSet<_> = pages.iter().filter_map(|page| whoami::line(page, "task")).collect();
        let found = tasks.len() == usize::try_from(REPLICAS)? && pages.iter().any(elsewhere);
        ensure!(found, "the pages were {pages:?}");
        Ok(pages)
    })
    .await
    .with_context(|| format!("in task {task}"))?;

    let page = pages.iter().find(|page| elsewhere(page)).context("no response came from another node")?;
    printer.detail(page);
    printer.detail(format!(
        "(through the QUIC tunnel from {} to {})",
        host.name,
        whoami::line(page, "node").unwrap_or("?")
    ));
    Ok(())
}

async fn fetch_through_port(lab: &Lab, printer: &Printer) -> anyhow::Result<()> {
    let client = &lab.hosts[1];
    let server = &lab.hosts[0];
    let address = format!("{}:{PORT}", server.address);
    printer
        .step(format!("the host of {} requests http://{address}/, the published port on {}", client.name, server.name));

    let page =
        until("a response from the published port", TIMEOUT, async || Ok(observe::page(client, &address).await?))
            .await?;
    printer.detail(page);
    Ok(())
}

/// Returns the host, task ID and PID of a container on the last host that has a container.
fn some_container(lab: &Lab) -> Option<(&Host, String, i32)> {
    lab.hosts.iter().rev().find_map(|host| {
        let (task, pid) = host.process_filter().tasks().into_iter().next()?;
        Some((host, task, pid))
    })
}

async fn measure_idle(lab: &Lab, printer: &Printer, figures: &mut Figures) -> anyhow::Result<()> {
    printer.step(format!("measuring the memory and traffic of the idle nodes for {} s", IDLE.as_secs()));
    let pids: Vec<i32> = lab.hosts.iter().filter_map(Host::pid).collect();
    let total_bytes = || -> Vec<u64> {
        pids.iter().filter_map(|pid| process::traffic(*pid)).map(|(received, sent)| received + sent).collect()
    };
    let before = total_bytes();
    let started = Instant::now();
    tokio::time::sleep(IDLE).await;
    let after = total_bytes();
    let elapsed = started.elapsed().as_secs_f64();

    for (before, after) in before.into_iter().zip(after) {
        figures.traffic.push((after.saturating_sub(before) as f64 / elapsed) as u64);
    }
    figures.memory = pids.iter().filter_map(|pid| process::memory(*pid)).collect();
    ensure!(figures.traffic.len() == 3 && figures.memory.len() == 3, "cannot read the memory or traffic of a node");

    for (host, ((rss, pss), rate)) in lab.hosts.iter().zip(figures.memory.iter().zip(&figures.traffic)) {
        printer.detail(format!("{}   {} RSS   {} PSS   {rate} B/s", host.name, mebibytes(*rss), mebibytes(*pss)));
    }
    Ok(())
}

async fn lose_a_node(lab: &mut Lab, printer: &Printer, figures: &mut Figures) -> anyhow::Result<()> {
    let victim = &lab.hosts[0];
    let tasks = observe::expect_replicas(&lab.hosts[1], REPLICAS).await?;
    let lost: Vec<Task> = tasks.into_iter().filter(|task| task.node == victim.id).collect();
    ensure!(!lost.is_empty(), "{} runs no task, so the demo cannot show a failover", victim.name);
    let addresses = resolve(&lab.hosts[1], REPLICAS).await?.addresses;
    let dead = addresses_of(&lab.hosts[1], &addresses, &lost).await?;

    printer.step(format!("killing {}, which created the cluster, and all of its containers with SIGKILL", victim.name));
    let started = Instant::now();
    let count = lab.hosts[0].kill()?;
    printer.detail(format!("killed {count} processes, including the task in slot {}", slots(&lost)));

    watch_recovery(lab, started, &lost, &dead, figures).await?;
    printer.step(format!("a replacement answers over HTTP, {} after the kill", seconds(figures.answering)));
    printer.detail(format!("DNS stopped returning {} after {}", words(&dead), seconds(figures.names_fresh)));
    for host in &lab.hosts[1..] {
        let resolved = until("three addresses", TIMEOUT, async || resolve(host, REPLICAS).await).await?;
        printer.detail(format!("{}   {}", host.name, words(&resolved.addresses)));
    }
    run_command(&lab.hosts[1], printer, "service ps web").await
}

fn slots(tasks: &[Task]) -> String {
    tasks.iter().map(|task| task.slot.to_string()).collect::<Vec<_>>().join(", ")
}

/// Returns the addresses that belong to `tasks`. It identifies each address by fetching its page.
async fn addresses_of(host: &Host, addresses: &[Ipv4Addr], tasks: &[Task]) -> anyhow::Result<Vec<Ipv4Addr>> {
    let mut found = Vec::new();
    for address in addresses {
        let page = observe::page(host, *address).await?;
        if tasks.iter().any(|task| whoami::line(&page, "task") == Some(task.id.as_str())) {
            found.push(*address);
        }
    }
    ensure!(found.len() == tasks.len(), "cannot find the addresses of the tasks {tasks:?}");
    Ok(found)
}

/// Polls DNS and HTTP until the surviving nodes have replaced the lost tasks, and records the times.
async fn watch_recovery(
    lab: &Lab,
    started: Instant,
    lost: &[Task],
    dead: &[Ipv4Addr],
    figures: &mut Figures,
) -> anyhow::Result<()> {
    let (victim, survivors) = lab.hosts.split_first().context("the lab has no hosts")?;
    let missing: BTreeSet<String> = lost.iter().map(|task| task.slot.to_string()).collect();

    let mut fresh = None;
    let mut answering = BTreeMap::new();
    until("the remaining nodes replace the lost tasks", TIMEOUT, async || {
        let mut shown = BTreeSet::new();
        for host in survivors {
            shown.extend(dns::resolve(&host.namespace, SERVICE_NAME).await?.addresses);
        }
        if fresh.is_none() && !dead.iter().any(|address| shown.contains(address)) {
            fresh = Some(started.elapsed());
        }

        for address in shown.iter().filter(|address| !dead.contains(address)) {
            let Ok(page) = observe::page(&survivors[0], *address).await else { continue };
            let field = |name| whoami::line(&page, name).unwrap_or_default().to_owned();
            if field("node") != victim.name && missing.contains(&field("slot")) {
                answering.entry(field("slot")).or_insert_with(|| started.elapsed());
            }
        }
        ensure!(
            fresh.is_some() && answering.len() == missing.len(),
            "DNS returns {shown:?}, responding slots: {answering:?}"
        );
        Ok(())
    })
    .await?;

    figures.names_fresh = fresh.unwrap_or_default();
    figures.answering = answering.into_values().max().unwrap_or_default();
    Ok(())
}

async fn start_again(lab: &mut Lab, printer: &Printer) -> anyhow::Result<Duration> {
    printer.step("node1 restarts without --seed or --token, because it remembers the other members");
    let started = Instant::now();
    lab.hosts[0].start(None)?;
    wait_for_api(lab, 0).await?;
    for host in &lab.hosts {
        until("all nodes ready again", TIMEOUT, async || observe::check_ready(host, lab.hosts.len()).await).await?;
    }
    let rejoined = started.elapsed();
    printer.step(format!("every node sees three nodes ready again, after {}", seconds(rejoined)));

    let mut steady_since = None;
    until("exactly three stable tasks", TIMEOUT, async || {
        let seen = check_exactly_three(lab).await;
        if seen.is_err() {
            steady_since = None;
        }
        seen?;
        let since = *steady_since.get_or_insert_with(Instant::now);
        ensure!(since.elapsed() >= STEADY, "the tasks are not stable yet");
        Ok(())
    })
    .await?;

    printer.step(format!(
        "exactly three tasks run for {} s, according to every node and to the process list",
        STEADY.as_secs()
    ));
    run_command(&lab.hosts[0], printer, "node ls").await?;
    run_command(&lab.hosts[0], printer, "service ps web").await?;
    Ok(rejoined)
}

/// Checks that all nodes report the same three tasks, and that only these tasks have processes.
async fn check_exactly_three(lab: &Lab) -> anyhow::Result<()> {
    let processes: BTreeSet<String> = lab.process_filter().tasks().into_keys().collect();
    for host in &lab.hosts {
        let tasks = observe::expect_replicas(host, REPLICAS).await?;
        let named: BTreeSet<String> = tasks.into_iter().map(|task| task.id).collect();
        ensure!(named == processes, "{} reports {named:?}, but {processes:?} have processes", host.name);
    }
    Ok(())
}

/// Runs a `shoal` command on a host, and prints the command and its output.
async fn run_command(host: &Host, printer: &Printer, line: &str) -> anyhow::Result<()> {
    let output = observe::command(host, line).await?;
    printer.detail(format!("{}# shoal {line}", host.name));
    printer.detail(output);
    Ok(())
}

fn print(printer: &Printer, figures: &Figures) {
    let Figures { created, answering, names_fresh, rejoined, memory, traffic } = figures;
    let rss = memory.iter().map(|(rss, _)| *rss).max().unwrap_or(0);
    let pss = memory.iter().map(|(_, pss)| *pss).max().unwrap_or(0);
    let rate = traffic.iter().max().copied().unwrap_or(0);

    printer.step("figures");
    for (name, value) in [
        ("service create → 3 tasks running", seconds(*created)),
        ("SIGKILL → replacement answers", seconds(*answering)),
        ("SIGKILL → dead task removed from DNS", seconds(*names_fresh)),
        ("removed from DNS → replacement answers", seconds(answering.saturating_sub(*names_fresh))),
        ("restart → node ready again", seconds(*rejoined)),
        ("memory of an idle node (highest RSS)", mebibytes(rss)),
        ("memory of an idle node (highest PSS)", mebibytes(pss)),
        ("traffic of an idle node (highest)", format!("{:.2} KB/s", rate as f64 / 1e3)),
    ] {
        printer.detail(format!("{name:<44}{value:>12}"));
    }
    if cfg!(debug_assertions) {
        printer.detail("This is not an optimised build, so it is slower and larger than a release.");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_path_may_contain_spaces() {
        let line = load_command("/my files/image.tar".as_ref()).unwrap();
        assert_eq!(shlex::split(&line).unwrap(), ["image", "load", "/my files/image.tar"]);
    }
}
