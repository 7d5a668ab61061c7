//! Upgrades: mixed clusters and rollbacks with the previous release, and the state that each release stored.
//!
//! These tests need root. The mixed clusters also need a released binary, which `.ci/released` builds.

mod data;
mod guard;
mod standalone;
mod stored;
mod tunnel;

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use shoal_cluster::wire::extension::FORMAT;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::{Host, Hosts};
use crate::support::load::Load;
use crate::support::suites::Suite;
use crate::support::{PROGRAM, skip, text, tools, until};

/// A line of `releases.txt`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Listing {
    /// The release's name, which is a prefix of its commit.
    pub(crate) commit: &'static str,
    /// The newest format that the release reads.
    pub(crate) format: u64,
}

impl Listing {
    /// Returns `true` if no format has been added since this release.
    pub(crate) fn has_current_format(self) -> bool {
        self.format == u64::from(FORMAT)
    }
}

/// A released version with its binary.
struct Release {
    listing: Listing,
    binary: PathBuf,
}

type Test = fn(&Release) -> Result<()>;

/// The tests of clusters in which the previous release runs next to the current binary.
const MIXED: &[(&str, Test)] = named_by_function![
    rolling_upgrade_restarts_no_task_and_loses_no_request,
    tunnel::quic_only_node_works_with_previous_release,
    upgrade_and_downgrade_in_every_order,
    node_failure_during_upgrade,
    upgrade_during_rollout_and_drain,
    upgrade_during_partition,
    old_binary_resumes_after_failed_upgrade,
    upgrade_and_downgrade_with_full_disk,
    standalone::containers_keep_running,
];

/// Options that let a service update without failing requests.
const SMOOTH: &str = "--update-order start-first --update-monitor 300ms --health-tcp 80 --health-start-interval 100ms \
                      --health-start-period 20s";
/// The image and the command of a page's container.
const PAGE: &str = "page:1 perl /app.pl";
/// The variable that enables the suite `upgrade/record`, for one commit or for `all`.
const RECORD: &str = "SHOAL_RECORD";

/// Returns the releases, oldest first.
pub(crate) fn releases() -> Vec<Listing> {
    let mut releases = Vec::new();
    for line in include_str!("../../releases.txt").lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        releases.push(Listing { commit: words[1], format: words[2].parse().expect("a format is a number") });
    }
    releases
}

/// Returns the suites for mixed clusters with the previous release, the stored data of all releases, and the guard.
pub(crate) fn suites() -> Vec<Suite> {
    let releases = releases();
    let previous = *releases.last().expect("there is a release");

    let mut mixed: Vec<_> = MIXED.iter().map(|&(name, test)| trial(previous, name, test)).collect();
    if previous.has_current_format() {
        mixed.push(trial(previous, "downgrade_needs_no_hold", downgrade_needs_no_hold));
    } else {
        mixed.push(trial(previous, "old_release_rejects_newer_data", old_release_rejects_newer_data));
    }
    let guarded = guard::TESTS.iter().map(|&(name, test)| trial(stored::HELD_BY, &format!("guard::{name}"), test));
    let mut suites = vec![
        Suite::new(&format!("upgrade/{}", previous.commit), mixed),
        Suite::new("upgrade/stored", stored::tests()),
        // On a busy machine, a restart can take so long that the other nodes replace its tasks.
        Suite::new("upgrade/guard", guarded.collect()).alone(),
    ];

    let to_record = std::env::var(RECORD).unwrap_or_default();
    let selected = releases.into_iter().filter(|release| to_record == release.commit || to_record == "all");
    let recordings: Vec<_> = selected.flat_map(stored::recordings).collect();
    if !recordings.is_empty() {
        suites.push(Suite::new("upgrade/record", recordings));
    }
    suites
}

/// Wraps a test that runs the binary of a release. `scripts/test` installs the release that the name starts with.
fn trial(listing: Listing, name: &str, test: Test) -> harness::Trial {
    let commit = listing.commit;
    harness::trial(&format!("{commit}::{name}"), move || test(&Release { listing, binary: released_binary(commit)? }))
}

pub(crate) fn released_binary(commit: &str) -> Result<PathBuf> {
    let output =
        Command::new("../.ci/released").args(["--for-tests", "--no-build", commit]).output().context(".ci/released")?;
    if !output.status.success() {
        return skip(text(&output).trim());
    }
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}

/// Starts three nodes with this binary and two services. Tests update `page` and never change `still`.
fn pages(program: &Path) -> Result<(Hosts, Vec<String>)> {
    let mut hosts = Hosts::create(program)?;
    hosts.create_cluster()?;
    let still = create_pages(&hosts)?;
    Ok((hosts, still))
}

/// Creates both services, and returns the tasks of `still`.
fn create_pages(hosts: &Hosts) -> Result<Vec<String>> {
    let archive = tools::perl_archive(&hosts.path("image"), "page:1", include_str!("support/page.pl"))?;
    hosts.hosts[0].ok(&format!("image load {}", archive.display()))?;
    // Without `--rebalance off`, a node failure would also move tasks of `still` on the other nodes.
    for options in ["--name still --rebalance off", "--name page"] {
        hosts.hosts[0].ok(&format!("service create --detach {options} --replicas 3 {SMOOTH} {PAGE}"))?;
    }
    hosts.settle("page", 3)?;
    hosts.settle("still", 3)
}

/// Stops the clients, prints their results, and checks that no request failed.
fn check_load(load: Load, what: &str) -> Result<()> {
    let results = load.end()?;
    println!(
        "     {what}: {} requests, {} failed, {} retried, longest gap {:.2} s",
        results.requests,
        results.failed.len(),
        results.again.len(),
        results.gap.as_secs_f64()
    );

    let kinds: BTreeSet<&String> = results.again.iter().collect();
    for kind in kinds.iter().take(12) {
        println!("       {kind}");
    }
    ensure!(results.requests > 100 && results.failed.is_empty(), "{:#?}", results.failed);
    Ok(())
}

/// Waits until all nodes use a format.
fn wait_for_format(hosts: &Hosts, format: u64) -> Result<()> {
    until(&format!("all nodes use format {format}"), || {
        for host in &hosts.hosts {
            let upgrade = &host.get("/shoal/status")?["upgrade"];
            ensure!(upgrade["in_force"] == format, "{}: {upgrade}", host.node.name);
        }
        Ok(())
    })
}

/// Upgrades the nodes one by one under load, until the cluster follows the rules of the current format.
fn rolling_upgrade_restarts_no_task_and_loses_no_request(release: &Release) -> Result<()> {
    let mut hosts = Hosts::create(&release.binary)?;
    hosts.separate_disks()?;
    hosts.create_cluster()?;
    let with_data = data::create(&hosts)?;
    let still = create_pages(&hosts)?;
    let page = hosts.settle("page", 3)?;
    let load = Load::start(hosts.hosts.iter().map(|host| &host.node), &["still", "page"]);

    // The count of tasks at the end shows that this command has written nothing.
    let refused = text(&hosts.hosts[0].node.command("service scale still=5")?);
    ensure!(refused.contains("node node1 runs an earlier release"), "{refused}");

    for index in 0..hosts.hosts.len() {
        wait_for_format(&hosts, release.listing.format)?;
        hosts.hosts[index].restart(Path::new(PROGRAM))?;
        hosts.ready()?;
    }
    wait_for_format(&hosts, FORMAT.into())?;
    hosts.agree()?;

    // The new task shows that the nodes have acted on a plan in the new format, while the clients were running.
    hosts.hosts[0].ok("service scale --detach page=4")?;
    ensure!(hosts.settle("page", 4)?[..3] == page, "{}", hosts.hosts[0].ok("service ps page")?);
    ensure!(hosts.settle("still", 3)? == still, "{}", hosts.hosts[0].ok("service ps still")?);
    ensure!(hosts.task_count("still")? == 3 && hosts.task_count("page")? == 4, "another task was started");
    data::check_claims(&hosts, &with_data)?;
    check_load(load, "an upgrade of three nodes")?;

    data::check_later_tasks(&mut hosts, &with_data)
}

/// Covers every order in which three nodes can be upgraded and downgraded. After each step, the test makes a change
/// on an old or a new node, with either binary as the client.
fn upgrade_and_downgrade_in_every_order(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    let load = Load::start(hosts.hosts.iter().map(|host| &host.node), &["still", "page"]);
    let steps = steps();

    for (number, host) in steps.iter().enumerate() {
        let is_old = hosts.hosts[*host].program == released;
        hosts.hosts[*host].restart(if is_old { Path::new(PROGRAM) } else { released })?;
        if number == 0 {
            hold_format(&hosts.hosts[*host])?;
        }
        change(&hosts, number, released).with_context(|| format!("step {number}"))?;
        hosts.ready().with_context(|| format!("step {number}"))?;
        ensure!(hosts.settle("still", 3)? == still, "a container was restarted in step {number}");
    }

    hosts.agree()?;
    let restarted = hosts.task_count("still")? - still.len();
    check_load(load, &format!("{} restarts, {restarted} containers restarted", steps.len()))?;
    ensure!(restarted == 0, "{}", hosts.hosts[0].ok("service ps still")?);
    Ok(())
}

/// Holds the current format, so that nodes can still be downgraded after the last node is upgraded.
fn hold_format(host: &Host) -> Result<()> {
    host.ok("upgrade --hold")?;
    Ok(())
}

/// Returns the host that switches versions in each step. The combinations of versions are the corners of a cube, and
/// the steps traverse each edge once in each direction.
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

/// Makes a change on one host, and waits until all nodes show it.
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

    host.run_with(program, &line, input)?;
    until(&format!("all nodes show the result of `{line}`"), || {
        for host in &hosts.hosts {
            let printed = host.get(path)?.to_string();
            ensure!(printed.contains(&shown), "{}: {printed}", host.node.name);
        }
        Ok(())
    })
}

/// A host fails while versions are mixed, and comes back with the current binary.
fn node_failure_during_upgrade(release: &Release) -> Result<()> {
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
    until("the dead node's tasks run elsewhere", || {
        for host in &hosts.hosts[..2] {
            ensure!(survivors(host)?.len() == 3, "{} sees others", host.node.name);
        }
        Ok(())
    })?;

    hosts.hosts[1].restart(Path::new(PROGRAM))?;
    until("the upgraded node sees the surviving tasks", || {
        let lost: Vec<_> = before.difference(&survivors(&hosts.hosts[1])?).cloned().collect();
        ensure!(lost.is_empty(), "{lost:?} ended: {}", hosts.hosts[1].ok("service ps --no-trunc still")?);
        Ok(())
    })?;

    hosts.hosts[2].program = PathBuf::from(PROGRAM);
    hosts.hosts[2].up(&[])?;
    hosts.agree()?;
    hosts.settle("still", 3)?;
    check_load(load, "one of three hosts failed and returned")
}

/// A rollout and a drain complete although the daemons switch versions while tasks move.
fn upgrade_during_rollout_and_drain(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    let load = Load::start(hosts.hosts.iter().map(|host| &host.node), &["still", "page"]);
    hosts.hosts[0].ok("service update --detach --env-add COLOUR=blue page")?;

    for host in &mut hosts.hosts[..3] {
        host.restart(Path::new(PROGRAM))?;
        hold_format(host)?;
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
    check_load(load, "a rollout, a drain")
}

/// Each side of a partition upgrades and accepts commands. The sides converge after the partition heals.
fn upgrade_during_partition(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, _) = pages(released)?;
    hosts.set_link(2, "down")?;
    until("both sides detect the partition", || {
        for (host, down) in [(0, 1), (2, 2)] {
            let printed = hosts.hosts[host].get("/nodes")?.to_string();
            ensure!(printed.matches("\"down\"").count() == down, "{printed}");
        }
        Ok(())
    })?;

    for host in [0, 2] {
        hosts.hosts[host].restart(Path::new(PROGRAM))?;
        hosts.hosts[host].run_with(Path::new(PROGRAM), &format!("secret create side{host} -"), "s3cret")?;
    }

    hosts.hosts[1].ok("service scale --detach page=4")?;
    hosts.set_link(2, "up")?;
    hosts.agree()?;
    hosts.settle("still", 3)?;
    hosts.settle("page", 4)?;

    for host in &hosts.hosts {
        let secrets = host.ok("secret ls")?;
        ensure!(secrets.contains("side0") && secrets.contains("side2"), "{}: {secrets}", host.node.name);
    }
    Ok(())
}

/// The new binary is not a valid executable. The old binary starts again without restarting any container.
fn old_binary_resumes_after_failed_upgrade(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    let broken = hosts.path("broken");
    fs::write(&broken, "no program")?;
    fs::set_permissions(&broken, fs::Permissions::from_mode(0o755))?;
    let refused = format!("{:#}", hosts.hosts[1].restart(&broken).expect_err("the file is not an executable"));
    ensure!(refused.contains("Exec format error"), "{refused}");

    hosts.hosts[1].program = released.to_owned();
    hosts.hosts[1].up(&[])?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    Ok(())
}

/// Without `upgrade --hold`, the format is raised once all nodes are upgraded. The old release then rejects the data
/// without changing it, and the current binary can still use it.
fn old_release_rejects_newer_data(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    for host in &mut hosts.hosts {
        host.restart(Path::new(PROGRAM))?;
    }
    wait_for_format(&hosts, FORMAT.into())?;

    let log = hosts.hosts[2].node.directory.join("data/state/log");
    let host = &mut hosts.hosts[2];
    host.end()?;
    let before = fs::read(&log)?;
    released.clone_into(&mut host.program);
    host.launch(&[])?;
    ensure!(!host.ended()?, "{}", host.log());

    ensure!(host.log().contains("this release supports only formats up to"), "{}", host.log());
    ensure!(fs::read(&log)? == before, "the log has changed");

    host.program = PathBuf::from(PROGRAM);
    host.up(&[])?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    Ok(())
}

/// A release with the current format opens the data of a cluster in which all nodes were upgraded.
fn downgrade_needs_no_hold(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let (mut hosts, still) = pages(released)?;
    for (program, replicas) in [(Path::new(PROGRAM), 4), (released, 2)] {
        for host in &mut hosts.hosts {
            host.restart(program)?;
        }
        hosts.agree()?;
        hosts.hosts[0].ok(&format!("service scale --detach page={replicas}"))?;
        hosts.settle("page", replicas)?;
        ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    }
    Ok(())
}

/// A node with a full disk keeps serving with either version.
fn upgrade_and_downgrade_with_full_disk(release: &Release) -> Result<()> {
    let released = release.binary.as_path();
    let mut hosts = Hosts::create(released)?;
    hosts.hosts[1].disk(256)?;
    hosts.create_cluster()?;
    let still = create_pages(&hosts)?;
    let filler = hosts.hosts[1].node.directory.join("data/filler");
    let mut file = fs::File::create(&filler)?;
    while file.write_all(&[0; 4096]).is_ok() {}

    for program in [Path::new(PROGRAM), released] {
        hosts.hosts[1].restart(program)?;
        hosts.hosts[1].run_with(program, "service scale --detach page=4", "")?;
        hosts.hosts[0].ok("service scale --detach page=3")?;
        hosts.ready()?;
        ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    }

    fs::remove_file(filler)?;
    hosts.hosts[1].restart(Path::new(PROGRAM))?;
    ensure!(hosts.settle("still", 3)? == still, "a container was restarted");
    Ok(())
}
