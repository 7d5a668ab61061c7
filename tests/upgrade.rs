//! Upgrades from each released version: mixed clusters, rollbacks, and the state that the release stored.
//!
//! These tests need root and the released binaries, which `.ci/released` builds.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "support/hosts.rs"]
mod hosts;
#[path = "support/load.rs"]
mod load;
#[path = "upgrade/stored.rs"]
mod stored;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::{Context, Result, ensure};

use hosts::{Host, Hosts};
use load::Load;
use support::harness::{self, named_by_function};
use support::{PROGRAM, text, tools, until};

/// A released version.
struct Release {
    commit: &'static str,
    /// The newest format that the release reads.
    format: u64,
    binary: PathBuf,
}

/// The commit and the format of each released version.
const RELEASES: [(&str, u64); 2] = [("9c62f4a", 1), ("4bc2934", 5)];

type Test = fn(&Release) -> Result<()>;

const TESTS: &[(&str, Test)] = named_by_function![
    stored::stored_state_opens_completely,
    nodes_are_upgraded_and_go_back_in_every_order,
    a_machine_dies_in_the_middle_of_an_upgrade,
    nodes_are_upgraded_during_a_rollout_and_a_drain,
    nodes_are_upgraded_on_both_sides_of_a_split,
    after_a_binary_that_does_not_start_the_old_one_goes_on,
    a_node_whose_disk_is_full_is_upgraded_and_goes_back,
    a_release_that_is_too_old_for_the_data_changes_nothing,
    a_worker_of_the_release_is_told_why_it_gets_nothing,
];

/// The options of a service whose updates no request notices.
const SMOOTH: &str = "--update-order start-first --update-monitor 300ms --health-tcp 80 --health-start-interval 100ms \
                      --health-start-period 20s";
/// The image and the command of a page's container.
const PAGE: &str = "page:1 perl /app.pl";

fn main() -> ExitCode {
    let mut trials = Vec::new();
    for (commit, format) in RELEASES {
        for &(name, test) in TESTS {
            let run = move || test(&Release { commit, format, binary: released_binary(commit)? });
            trials.push(harness::trial(&format!("{commit}::{name}"), run));
        }
    }
    harness::run_trials(trials)
}

fn released_binary(commit: &str) -> Result<PathBuf> {
    let output = Command::new("../.ci/released").args(["--no-build", commit]).output().context(".ci/released")?;
    ensure!(output.status.success(), "{}", text(&output).trim());
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}

/// Starts three nodes with this binary, and on them the services `still`, which nobody changes, and `page`.
fn pages(program: &Path) -> Result<(Hosts, Vec<String>)> {
    let mut hosts = Hosts::make(program)?;
    hosts.found()?;
    let still = create_pages(&hosts)?;
    Ok((hosts, still))
}

/// Creates both services, and returns the tasks of `still`.
fn create_pages(hosts: &Hosts) -> Result<Vec<String>> {
    let archive = tools::perl_archive(&hosts.path("image"), "page:1", include_str!("support/page.pl"))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    // Or the loss of a node would move tasks of others, too.
    for options in ["--name still --rebalance off", "--name page"] {
        hosts.hosts[0].ok(&format!("service create --detach {options} --replicas 3 {SMOOTH} {PAGE}"))?;
    }
    hosts.settle("page", 3)?;
    hosts.settle("still", 3)
}

/// Ends the clients, and prints and judges what they met.
fn judge(load: Load, what: &str) -> Result<()> {
    let tally = load.end()?;
    println!(
        "     {what}: {} requests, {} failed, {} asked again, the longest gap {:.2} s",
        tally.requests,
        tally.failed.len(),
        tally.again.len(),
        tally.gap.as_secs_f64()
    );
    let kinds: BTreeSet<&String> = tally.again.iter().collect();
    kinds.iter().take(12).for_each(|kind| println!("       {kind}"));
    ensure!(tally.requests > 100 && tally.failed.is_empty(), "{:#?}", tally.failed);
    Ok(())
}

/// Every way from one mixture of releases to the next, once there and once back: so every order in which three nodes
/// can be upgraded, and go back. With each step an operator changes something, on an old node or a new one, with
/// either binary.
fn nodes_are_upgraded_and_go_back_in_every_order(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    let load = Load::start(hosts.hosts.iter().map(|host| &host.node), &["still", "page"]);
    let steps = steps();
    for (number, host) in steps.iter().enumerate() {
        let is_old = hosts.hosts[*host].program == released;
        hosts.hosts[*host].restart(if is_old { Path::new(PROGRAM) } else { released })?;
        if number == 0 {
            keep_the_way_back(&hosts.hosts[*host])?;
        }
        change(&hosts, number, released).with_context(|| format!("step {number}"))?;
        hosts.ready().with_context(|| format!("step {number}"))?;
        ensure!(hosts.settle("still", 3)? == still, "a container was restarted in step {number}");
    }
    hosts.agree()?;
    let restarted = hosts.ever("still")? - still.len();
    judge(load, &format!("{} restarts, {restarted} containers restarted", steps.len()))?;
    ensure!(restarted == 0, "{}", hosts.hosts[0].ok("service ps still")?);
    Ok(())
}

/// Tells the shoal, by its first node of today, that nodes may go back. Or the last upgrade would end that.
fn keep_the_way_back(host: &Host) -> Result<()> {
    host.ok("upgrade --hold").map(drop)
}

/// Which host changes its release in each step. The mixtures are the corners of a cube: each of its edges is gone once
/// there and once back.
fn steps() -> Vec<usize> {
    fn walk(at: usize, gone: &mut BTreeSet<[usize; 2]>, steps: &mut Vec<usize>) {
        for host in 0..3 {
            let next = at ^ (1 << host);
            if gone.insert([at.min(next), at.max(next)]) {
                steps.push(host);
                walk(next, gone, steps);
                steps.push(host);
            }
        }
    }
    let mut steps = Vec::new();
    walk(0, &mut BTreeSet::new(), &mut steps);
    steps
}

/// Changes something on one host, and waits until all know.
fn change(hosts: &Hosts, step: usize, released: &Path) -> Result<()> {
    let host = &hosts.hosts[step % 3];
    let program = if step.is_multiple_of(2) { released } else { Path::new(PROGRAM) };
    let (line, input, path, shown) = match step % 4 {
        0 => (
            format!("service update --detach --env-add STEP=s{step} page"),
            "",
            "/services/page",
            format!("\"STEP=s{step}\""),
        ),
        1 => (format!("secret create secret{step} -"), "s3cret", "/secrets", format!("\"secret{step}\"")),
        2 => {
            let replicas = 3 + step % 3;
            let shown = format!("\"Replicas\":{replicas}");
            (format!("service scale --detach page={replicas}"), "", "/services/page", shown)
        }
        _ => (format!("node update --label-add step=s{step} node2"), "", "/nodes", format!("\"step\":\"s{step}\"")),
    };
    host.by(program, &line, input)?;
    until(&format!("all see what `{line}` did"), || {
        for host in &hosts.hosts {
            let said = host.get(path)?.to_string();
            ensure!(said.contains(&shown), "{}: {said}", host.node.name);
        }
        Ok(())
    })
}

/// A host is lost with all that runs on it while releases are mixed, and comes back with today's binary.
fn a_machine_dies_in_the_middle_of_an_upgrade(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, _) = pages(released)?;
    hosts.hosts[0].restart(Path::new(PROGRAM))?;
    hosts.ready()?;
    let dead = hosts.hosts[2].id()?;
    let survivors = |host: &Host| -> Result<BTreeSet<String>> {
        let tasks = host.node.running("still")?;
        let others = tasks.iter().filter(|task| task["NodeID"] != *dead).filter_map(|task| task["ID"].as_str());
        Ok(others.map(str::to_owned).collect())
    };
    let before = survivors(&hosts.hosts[0])?;
    let load = Load::start(hosts.hosts[..2].iter().map(|host| &host.node), &["still", "page"]);
    hosts.hosts[2].die();
    until("its tasks run elsewhere", || {
        for host in &hosts.hosts[..2] {
            ensure!(survivors(host)?.len() == 3, "{} sees others", host.node.name);
        }
        Ok(())
    })?;
    hosts.hosts[1].restart(Path::new(PROGRAM))?;
    until("it still sees what outlived the other", || {
        let lost: Vec<_> = before.difference(&survivors(&hosts.hosts[1])?).cloned().collect();
        ensure!(lost.is_empty(), "{lost:?} ended: {}", hosts.hosts[1].ok("service ps --no-trunc still")?);
        Ok(())
    })?;
    hosts.hosts[2].program = PathBuf::from(PROGRAM);
    hosts.hosts[2].up(&[])?;
    hosts.agree()?;
    hosts.settle("still", 3)?;
    judge(load, "a host of three lost and back")
}

/// The daemons change while tasks move, one by one; what was asked for comes all the same.
fn nodes_are_upgraded_during_a_rollout_and_a_drain(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    let load = Load::start(hosts.hosts.iter().map(|host| &host.node), &["still", "page"]);
    hosts.hosts[0].ok("service update --detach --env-add COLOUR=blue page")?;
    for host in 0..3 {
        hosts.hosts[host].restart(Path::new(PROGRAM))?;
        keep_the_way_back(&hosts.hosts[host])?;
    }
    until("the rollout is completed", || {
        for host in &hosts.hosts {
            let service = host.get("/services/page")?;
            ensure!(service["UpdateStatus"]["State"] == "completed", "{}", service["UpdateStatus"]);
            ensure!(service["Spec"].to_string().contains("COLOUR=blue"), "{service}");
        }
        Ok(())
    })?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    hosts.hosts[0].ok("node update --availability drain node2")?;
    for host in [1, 0, 2] {
        hosts.hosts[host].restart(released)?;
    }
    let drained = hosts.hosts[1].id()?;
    until("node2 runs nothing", || {
        for service in ["still", "page"] {
            let tasks = hosts.hosts[0].node.running(service)?;
            ensure!(tasks.len() == 3 && tasks.iter().all(|task| task["NodeID"] != *drained), "{tasks:?}");
        }
        Ok(())
    })?;
    hosts.hosts[2].ok("node update --availability active node2")?;
    hosts.agree()?;
    hosts.settle("still", 3)?;
    judge(load, "a rollout, a drain")
}

/// Each side upgrades and takes commands; joined again, they have one truth.
fn nodes_are_upgraded_on_both_sides_of_a_split(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, _) = pages(released)?;
    hosts.cable(2, "down")?;
    until("both sides know", || {
        for (host, down) in [(0, 1), (2, 2)] {
            let said = hosts.hosts[host].get("/nodes")?.to_string();
            ensure!(said.matches("\"down\"").count() == down, "{said}");
        }
        Ok(())
    })?;
    for host in [0, 2] {
        hosts.hosts[host].restart(Path::new(PROGRAM))?;
        hosts.hosts[host].by(Path::new(PROGRAM), &format!("secret create side{host} -"), "s3cret")?;
    }
    hosts.hosts[1].ok("service scale --detach page=4")?;
    hosts.cable(2, "up")?;
    hosts.agree()?;
    hosts.settle("still", 3)?;
    hosts.settle("page", 4)?;
    for host in &hosts.hosts {
        let secrets = host.ok("secret ls")?;
        ensure!(secrets.contains("side0") && secrets.contains("side2"), "{}: {secrets}", host.node.name);
    }
    Ok(())
}

/// The file that was installed is no program: the old one goes on, as if nothing had been.
fn after_a_binary_that_does_not_start_the_old_one_goes_on(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    let broken = hosts.path("broken");
    fs::write(&broken, "no program")?;
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755))?;
    let refused = format!("{:#}", hosts.hosts[1].restart(&broken).expect_err("it is no program"));
    ensure!(refused.contains("Exec format error"), "{refused}");
    hosts.hosts[1].program = released.to_owned();
    hosts.hosts[1].up(&[])?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    Ok(())
}

/// Nobody kept the way back: once all nodes are upgraded, the release before refuses what they wrote, and today's goes
/// on with it.
fn a_release_that_is_too_old_for_the_data_changes_nothing(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    hosts.hosts.iter_mut().try_for_each(|host| host.restart(Path::new(PROGRAM)))?;
    until("the format has risen", || {
        for host in &hosts.hosts {
            let upgrade = host.get("/shoal/status")?["upgrade"].clone();
            ensure!(upgrade["in_force"] == upgrade["newest"] && upgrade["in_force"] != release.format, "{upgrade}");
        }
        Ok(())
    })?;
    let log = hosts.hosts[2].node.directory.join("data/state/log");
    let host = &mut hosts.hosts[2];
    host.end()?;
    let before = fs::read(&log)?;
    released.clone_into(&mut host.program);
    host.launch(&[])?;
    ensure!(!host.ended()?, "{}", host.said());
    let expected = if release.format == 1 { "only a newer shoal knows" } else { "needs a shoal that reads format" };
    ensure!(host.said().contains(expected), "release {}: {}", release.commit, host.said());
    ensure!(fs::read(&log)? == before, "the log has changed");
    host.program = PathBuf::from(PROGRAM);
    host.up(&[])?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    Ok(())
}

/// Something fills the disk of a node between its releases: it serves on with either.
fn a_node_whose_disk_is_full_is_upgraded_and_goes_back(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let mut hosts = Hosts::make(released)?;
    hosts.hosts[1].disk(256)?;
    hosts.found()?;
    let still = create_pages(&hosts)?;
    let filler = hosts.hosts[1].node.directory.join("data/filler");
    let mut file = fs::File::create(&filler)?;
    while file.write_all(&[0; 4096]).is_ok() {}
    for program in [Path::new(PROGRAM), released] {
        hosts.hosts[1].restart(program)?;
        hosts.hosts[1].by(program, "service scale --detach page=4", "")?;
        hosts.hosts[0].ok("service scale --detach page=3")?;
        hosts.ready()?;
        ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    }
    fs::remove_file(filler)?;
    hosts.hosts[1].restart(Path::new(PROGRAM))?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    Ok(())
}

/// Earlier releases let workers run commands everywhere, and ask for that.
fn a_worker_of_the_release_is_told_why_it_gets_nothing(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let mut hosts = Hosts::make(released)?;
    hosts.found_with(["manager", "worker"])?;
    hosts.hosts[0].restart(Path::new(PROGRAM))?;
    let archive = tools::archive(&hosts.path("image"), "tools:1", &serde_json::json!({}))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    hosts.hosts[0].ok("service create --name web --constraint node.hostname==node1 tools:1 sleep 1000")?;
    hosts.settle("web", 1)?;
    let said = text(&hosts.hosts[2].node.command("exec web.1 id -u")?);
    ensure!(said.contains("only managers reach the tasks of other nodes: run this on node1"), "{said}");
    ensure!(hosts.hosts[1].ok("exec web.1 id -u")? == "0\n");
    Ok(())
}
