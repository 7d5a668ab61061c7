//! Tests which tasks move when a node is drained, loses power or returns.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::lab::{PAGE, places};
use crate::support::shell::{IDLE, load_image_with_volume, shell};
use crate::support::{Lab, until};

const SERVICES: usize = 9;
const REPLICAS: usize = 2;
const TASKS: usize = SERVICES * REPLICAS;
const DELAY: Duration = Duration::from_secs(6);
/// Longer than a move that should not happen would take to begin.
const QUIET: Duration = Duration::from_secs(3);

/// The name of the node of each running task, by task ID.
type Tasks = BTreeMap<String, String>;

/// Two nodes spread these services evenly, so the third node gets a task back only if it asks for one. The number that
/// it gets depends on the hashes of random IDs.
pub(crate) fn only_the_tasks_of_a_lost_node_move(hosts: &mut Hosts) -> Result<()> {
    let names: Vec<String> = (0..SERVICES).map(|number| format!("stays{number}")).collect();
    for name in &names {
        hosts.hosts[0].ok(&format!("service create --detach --name {name} --replicas {REPLICAS} {IDLE}"))?;
    }
    let names = names.join(" ");

    let first = settled(hosts, &names, |on_third| on_third > 0)?;
    hosts.hosts[0].ok("node update --availability drain node3")?;
    let drained = settled(hosts, &names, |on_third| on_third == 0)?;
    check_kept(&first, &drained)?;

    hosts.hosts[0].ok("node update --availability active node3")?;
    let active = settled(hosts, &names, |on_third| on_third > 0)?;
    check_kept(&active, &drained)?;

    hosts.hosts[2].die();
    let lost = settled(hosts, &names, |on_third| on_third == 0)?;
    check_kept(&active, &lost)?;

    let started = Instant::now();
    hosts.hosts[2].up(&["--rebalance-delay", &format!("{}s", DELAY.as_secs())])?;
    until("a task moves", || {
        ensure!(running(hosts, &names)? != lost);
        Ok(())
    })?;
    ensure!(started.elapsed() >= DELAY, "a task moved after {:?}", started.elapsed());
    let returned = settled(hosts, &names, |on_third| on_third > 0)?;
    check_kept(&returned, &lost)?;

    hosts.hosts[0].ok(&format!("service rm {names}")).map(drop)
}

pub(crate) fn tasks_with_volumes_of_their_image_stay(hosts: &mut Hosts) -> Result<()> {
    load_image_with_volume(hosts, "store:1", "first")?;
    let first = &hosts.hosts[0];
    first.ok("node update --availability drain node3")?;
    // The commands watch the tasks for long enough that their nodes notice the writes.
    let options = "--replicas 6 --init --update-monitor 3s store:1";
    shell(first, &format!("shoal service create --name store {options} sh -c 'touch /data/row; exec sleep 10000'"))?;
    first.ok(&format!("service create --name plain {options} sleep 10000"))?;
    let before = running(hosts, "store")?;

    first.ok("node update --availability active node3")?;
    until("the service with untouched volumes is rebalanced", || {
        ensure!(running(hosts, "plain")?.values().filter(|node| *node == "node3").count() == 2);
        Ok(())
    })?;
    thread::sleep(QUIET);
    ensure!(before.len() == 6 && running(hosts, "store")? == before, "a task has lost its volume");

    first.ok("service rm store plain")?;
    for host in &hosts.hosts {
        until("the changed volumes are pruned", || {
            shell(host, "shoal volume prune && ! ls data/volumes | grep ^store")
        })?;
    }
    Ok(())
}

/// Checks that every task in `these` is also in `others`, unless it runs on the third node.
fn check_kept(these: &Tasks, others: &Tasks) -> Result<()> {
    let is_kept = |(id, node): (&String, &String)| node == "node3" || others.contains_key(id);
    ensure!(these.iter().all(is_kept), "tasks of the other nodes have changed: {these:?} and {others:?}");
    Ok(())
}

/// Waits until all tasks run, the number on the third node is as expected, and nothing moves any more.
fn settled(hosts: &Hosts, names: &str, is_expected: fn(usize) -> bool) -> Result<Tasks> {
    until("the tasks have settled", || {
        let tasks = running(hosts, names)?;
        let on_third = tasks.values().filter(|node| *node == "node3").count();
        ensure!(tasks.len() == TASKS && is_expected(on_third), "{tasks:?}");

        thread::sleep(QUIET);
        ensure!(running(hosts, names)? == tasks, "the tasks still move");

        // On a busy machine, the new task of a move can take longer than `QUIET` to start.
        let wanted = hosts.hosts[0].ok(&format!("service ps --quiet --filter desired-state=running {names}"))?;
        ensure!(wanted.lines().count() == TASKS, "a task is starting: {wanted}");
        Ok(tasks)
    })
}

fn running(hosts: &Hosts, names: &str) -> Result<Tasks> {
    let format = "{{.ID}},{{.Node}},{{.CurrentState}}";
    let listed = hosts.hosts[0].ok(&format!("service ps --filter desired-state=running --format {format} {names}"))?;

    let tasks = listed.lines().filter_map(|line| line.split_once(",Running")?.0.split_once(','));
    Ok(tasks.map(|(id, node)| (id.to_owned(), node.to_owned())).collect())
}

pub(crate) fn rebalance_off_keeps_placement(lab: &mut Lab) -> Result<()> {
    lab.ok("node update --availability drain node3")?;
    let printed = lab.fails("service create --label shoal.rebalance=never page:1")?;
    ensure!(printed.contains("expected on or off"), "{printed}");

    lab.ok(&format!("service create --name still --replicas 4 --rebalance off --update-monitor 500ms {PAGE}"))?;
    let before = places(lab, "still")?;
    lab.ok("node update --availability active node3")?;
    lab.settle("web", 3)?;

    // Neither a reactivated node nor an update moves tasks. New tasks go to the node with the fewest tasks.
    lab.ok("service update --force still")?;
    ensure!(places(lab, "still")? == before, "{before:?} became {:?}", places(lab, "still")?);

    let why = lab.ok("why still.1")?;
    ensure!(why.contains("its service is not rebalanced"), "{why}");
    lab.ok("service scale still=6")?;
    let scaled = places(lab, "still")?;
    ensure!(scaled[..4] == before[..], "{before:?} became {scaled:?}");
    ensure!(scaled[4].1 == scaled[5].1 && before.iter().all(|(_, node)| *node != scaled[4].1), "{scaled:?}");

    lab.ok("service scale still=4")?;
    lab.ok("service update --rebalance on still")?;
    until("the tasks are spread over all three nodes", || {
        let mut nodes: Vec<String> = places(lab, "still")?.into_iter().map(|(_, node)| node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        ensure!(nodes.len() == 3, "{nodes:?}");
        Ok(())
    })?;

    lab.ok("service rm still")?;
    lab.settle("web", 3)
}
