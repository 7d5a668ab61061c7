//! Runs every command that waits against every result that it can have, with and without a concurrent `scale`.
//!
//! A crash loop takes two minutes, so only the client's unit tests have it. `first_starts` has the overdue task.

mod case;

use std::sync::Mutex;
use std::thread;

use anyhow::{Result, ensure};

use self::case::{Case, Command, Outcome};
use crate::support::hosts::Hosts;
use crate::support::shell::{IDLE, shell};

/// The number of cases that start tasks at the same time.
const WORKERS: usize = 12;

fn cases() -> Vec<Case> {
    use Command::{Config, Create, Deploy, Job, Promote, Restart, Rollback, Run, Scale, Secret, StackRollback, Update};

    let all = &[Promote, Create, Update, Scale, Restart, Rollback, Job, Run, Secret, Config, Deploy, StackRollback];
    // A service that has never had a node has no canary to promote.
    let without_node = &all[1..];
    let table: [(Outcome, &[Command]); 10] = [
        (Outcome::Blocked, without_node),
        (Outcome::Unreachable, &[Create, Deploy]),
        (Outcome::Succeeded, all),
        (Outcome::Removed, without_node),
        (Outcome::Paused, &[Update, Restart, Rollback, Promote, Secret, Config, Deploy, StackRollback]),
        (Outcome::RolledBack, &[Update, Restart, Promote, Secret, Deploy]),
        (Outcome::GivenUp, &[Create, Scale, Job, Run, Deploy]),
        (Outcome::NeedsPromotion, &[Update, Scale, Restart, Secret, Deploy]),
        (Outcome::Replaced, &[Update, Restart, Deploy]),
        (Outcome::Superseded, &[Create, Update, Restart, Secret, Deploy]),
    ];

    let mut cases = Vec::new();
    for (outcome, commands) in table {
        for &command in commands {
            cases.push(Case { command, outcome, is_scaled: false });
            // If two commands set the number of replicas, the later one undoes a success of the earlier one.
            if command != Scale || !matches!(outcome, Outcome::Succeeded | Outcome::NeedsPromotion) {
                cases.push(Case { command, outcome, is_scaled: true });
            }
        }
    }
    cases
}

pub(crate) fn every_command_ends_with_every_result(hosts: &mut Hosts) -> Result<()> {
    let folder = case::prepare_folder(hosts)?;
    let nodes: Vec<_> = hosts.hosts.iter().map(|host| host.node.clone()).collect();
    let (slow, quick): (Vec<Case>, Vec<Case>) =
        cases().into_iter().partition(|case| matches!(case.outcome, Outcome::Blocked | Outcome::Unreachable));

    let failures = Mutex::new(Vec::new());
    let run = |case: Case, number: usize| {
        if let Err(error) = case.run(&nodes[number % nodes.len()], &folder) {
            failures.lock().expect("no case panics").push(format!("{case:?}: {error:#}"));
        }
    };

    // The slow cases only wait for 30 s, so all of them run at once.
    let queue = Mutex::new(quick.into_iter().enumerate());
    let next = || queue.lock().expect("no case panics").next();
    thread::scope(|scope| {
        for (number, case) in slow.into_iter().enumerate() {
            scope.spawn(move || run(case, number));
        }
        for _ in 0..WORKERS {
            scope.spawn(|| {
                while let Some((number, case)) = next() {
                    run(case, number);
                }
            });
        }
    });

    let failures = failures.into_inner()?;
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

pub(crate) fn global_update_names_a_paused_node(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    shell(first, "echo 1 | shoal config create everywhere -")?;
    first.ok(&format!("service create --name everywhere --mode global --config everywhere {IDLE}"))?;
    first.ok("node update --availability pause node2")?;

    let updated = shell(first, "shoal service update --env-add A=1 everywhere; echo status $?")?;
    let replaced = shell(first, "echo 2 | shoal config update everywhere -; echo status $?")?;
    first.ok("service rm everywhere")?;
    first.ok("config rm everywhere")?;
    first.ok("node update --availability active node2")?;

    ensure!(updated.contains("earlier version on some nodes: node2 is paused"), "{updated}");
    ensure!(updated.contains("--availability active node2") && updated.contains("status 1"), "{updated}");
    ensure!(replaced.contains("node2 is paused") && replaced.contains("status 1"), "{replaced}");
    Ok(())
}

pub(crate) fn global_service_without_a_node_does_not_converge(hosts: &mut Hosts) -> Result<()> {
    let create =
        format!("shoal service create --name typo --mode global --constraint node.labels.a==b --timeout 2s {IDLE}");
    let printed = shell(&hosts.hosts[0], &format!("{create}; echo status $?; shoal service rm typo"))?;
    ensure!(printed.contains("status 1") && !printed.contains("converged\n"), "{printed}");
    Ok(())
}
