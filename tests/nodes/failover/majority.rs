//! Tests the commands that could take the majority or the last manager from a cluster.

use std::path::Path;
use std::thread;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::Hosts;
use crate::support::shell::{IDLE, load_image, shell, wait_for_output};
use crate::support::{PROGRAM, until};

/// The last test ends the cluster.
const TESTS: &[(&str, harness::Test<Hosts>)] =
    named_by_function![drain_and_plan_name_what_the_lost_majority_stops, last_two_managers_do_not_both_leave];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.create_cluster_with(["manager", "worker"])?;
        load_image(&hosts, "first")?;
        Ok(hosts)
    })
}

fn drain_and_plan_name_what_the_lost_majority_stops(hosts: &mut Hosts) -> Result<()> {
    let create = "service create --name db --partition fenced --constraint node.hostname==node1";
    hosts.hosts[0].ok(&format!("{create} {IDLE}"))?;
    let planned = hosts.hosts[0].ok("plan --fail node2")?;
    ensure!(planned.contains("0 tasks would move"), "{planned}");

    hosts.hosts[2].signal(Signal::SIGTERM)?;
    until("the daemon exits", || hosts.hosts[2].exit_status().map(drop))?;

    let first = &hosts.hosts[0];
    wait_for_output(first, "shoal plan --fail node2", &["db.1: node1 → pending", "would not be a majority"])?;
    let refused = shell(first, "shoal node drain node2 </dev/null; echo status $?")?;
    ensure!(refused.contains("a shutdown of node2 stops db") && refused.contains("status 1"), "{refused}");
    let forced = first.ok("node drain --force node2")?;
    ensure!(forced.contains("stops db") && !forced.contains("safe to reboot"), "{forced}");

    hosts.hosts[2].up(&[])?;
    hosts.ready()?;
    wait_for_output(&hosts.hosts[0], "shoal node drain node2", &["safe to reboot.", "status 0"])?;
    hosts.hosts[0].ok("service rm db").map(drop)
}

fn last_two_managers_do_not_both_leave(hosts: &mut Hosts) -> Result<()> {
    hosts.agree()?;
    let managers = &hosts.hosts[..2];

    // Both requests wait in the sockets of the stopped daemons, which then handle them at the same instant.
    for manager in managers {
        manager.signal(Signal::SIGSTOP)?;
    }
    let request = "curl -s -X POST --unix-socket $SHOAL_SOCKET -w 'status %{http_code}' http://shoal/swarm/leave";
    let answers = thread::scope(|scope| {
        let requests: Vec<_> = managers.iter().map(|manager| scope.spawn(move || shell(manager, request))).collect();
        thread::sleep(std::time::Duration::from_millis(400));
        for manager in managers {
            manager.signal(Signal::SIGCONT)?;
        }
        requests.into_iter().map(|request| request.join().expect("the request panicked")).collect::<Result<Vec<_>>>()
    })?;

    ensure!(answers.iter().any(|answer| answer.contains("status 503") && answer.contains("manager")), "{answers:?}");
    Ok(())
}
