//! Breaks many applications at the same time, in a cluster of two managers and a worker.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Result, ensure};

use super::case::Advice::{FixesAfter, Reveals};
use super::case::{Case, DEFAULTS};
use super::fixture::Fixture;

/// Removes all faults and replaces the tasks.
const RESTART: &str = "rm ./*; update --force";
/// Replaces the task without an update, which would fail because of the closed port.
const RESTART_ON_LOOPBACK: &str = "shoal service scale $NAME=0; touch loopback; shoal service scale --detach $NAME=1";
/// The number of cases that run at the same time. The dashboard shows only the first 20 problems.
const CONCURRENT: usize = 9;

/// The slowest cases come first.
const CASES: &[Case] = &[
    Case {
        name: "slow-crash",
        setup: "app --restart-delay 100ms",
        breakage: "touch slow-crash",
        code: "crash-loop",
        says: &["non-zero exit (1)"],
        seconds: 150,
        advice: Reveals { text: "panic: no database", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "hung-job",
        setup: "touch hang; job --schedule '* * * * *'",
        breakage: "shoal service run --detach $NAME || true",
        code: "job-missed",
        says: &["skipped"],
        seconds: 100,
        advice: Reveals { text: "Running", repair: "shoal service rm $NAME" },
        ..DEFAULTS
    },
    Case {
        name: "slow-job",
        setup: "job --schedule @yearly; shoal service run $NAME; shoal service run $NAME",
        breakage: "touch hang; shoal service run --detach $NAME",
        code: "job-slow",
        says: &["is still running after"],
        seconds: 150,
        advice: Reveals { text: "waiting for a lock", repair: "rm hang" },
        ..DEFAULTS
    },
    Case {
        name: "local-only",
        breakage: RESTART_ON_LOOPBACK,
        code: "port-not-listening",
        says: &["exposes port 80/tcp", "local-only.1 on node"],
        seconds: 75,
        advice: Reveals { text: "listening on 127.0.0.1", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "processes",
        setup: "app --limit-pids 8",
        breakage: "touch children",
        code: "process-limit",
        says: &["limit of 8 processes", "processes.1 on node"],
        seconds: 75,
        ..DEFAULTS
    },
    Case {
        name: "fast-crash",
        setup: "app --restart-delay 1s",
        breakage: "touch crash",
        code: "service-degraded",
        says: &["non-zero exit (1)"],
        advice: Reveals { text: "panic: no database", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "no-restart",
        setup: "app --restart-condition none",
        breakage: "touch crash",
        code: "service-degraded",
        says: &["non-zero exit (1)"],
        advice: Reveals { text: "panic: no database", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "quits",
        setup: "app --restart-delay 1s",
        breakage: "touch quit",
        code: "service-degraded",
        says: &["ended"],
        advice: Reveals { text: "nothing to do", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "unhealthy",
        setup: "checked app",
        breakage: "touch sick",
        code: "service-degraded",
        says: &["unhealthy"],
        advice: Reveals { text: "cache is cold", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "oom",
        setup: "app --limit-memory 36m",
        breakage: "touch memory",
        code: "out-of-memory",
        says: &["36 MiB"],
        ..DEFAULTS
    },
    Case {
        name: "oom-child",
        setup: "app --limit-memory 36m",
        breakage: "touch child-memory",
        code: "out-of-memory",
        says: &["36 MiB"],
        ..DEFAULTS
    },
    Case {
        name: "no-program",
        setup: "app --update-failure-action continue --restart-delay 1s",
        breakage: "update --entrypoint /missing",
        code: "service-degraded",
        says: &["/missing", "service inspect"],
        seconds: 60,
        advice: Reveals { text: "/missing", repair: "shoal service rollback $NAME" },
        ..DEFAULTS
    },
    Case {
        name: "no-user",
        setup: "app --restart-delay 1s --update-order start-first",
        breakage: "update --user nobody-here",
        code: "update-paused",
        says: &["nobody-here"],
        seconds: 60,
        ..DEFAULTS
    },
    Case {
        name: "bad-release",
        breakage: "update --env-add FAULT=crash",
        code: "service-degraded",
        says: &["non-zero exit (1)", "is paused"],
        ..DEFAULTS
    },
    Case {
        name: "rolled-back",
        setup: "app --update-failure-action rollback",
        breakage: "update --env-add FAULT=crash",
        code: "update-rolled-back",
        says: &["non-zero exit (1)"],
        advice: Reveals { text: "panic: no database", repair: "update --env-add FAULT=none" },
        ..DEFAULTS
    },
    Case {
        name: "idle-canary",
        setup: "site --replicas 2 --label shoal.canary=1 --label shoal.canary.for=10s \
                --label shoal.canary.max-error-rate=5%",
        breakage: "update --env-add RELEASE=2",
        code: "canary-inconclusive",
        says: &["100 successful requests"],
        seconds: 60,
        ..DEFAULTS
    },
    Case {
        name: "constraint",
        breakage: "update --constraint-add node.labels.disk==ssd --replicas 2",
        code: "service-degraded",
        says: &["node.labels.disk"],
        ..DEFAULTS
    },
    Case {
        name: "much-memory",
        breakage: "update --reserve-memory 9000g",
        code: "placement-blocked",
        says: &["of memory, and the largest node has"],
        ..DEFAULTS
    },
    Case {
        name: "many-cpus",
        breakage: "update --reserve-cpu 4000 --replicas 2",
        code: "service-degraded",
        says: &["4000 CPUs"],
        ..DEFAULTS
    },
    Case {
        name: "one-per-node",
        setup: "app --replicas-max-per-node 1",
        breakage: "update --replicas 4",
        code: "service-degraded",
        says: &["max replicas"],
        ..DEFAULTS
    },
    Case {
        name: "agent",
        setup: "app --mode global",
        breakage: "update --constraint-add node.labels.gpu==yes",
        code: "placement-blocked",
        says: &["node.labels.gpu"],
        ..DEFAULTS
    },
    Case {
        name: "unplaced-job",
        setup: "job --schedule @yearly",
        breakage: "update --constraint-add node.labels.tape==yes; shoal service run --detach $NAME",
        code: "placement-blocked",
        says: &["node.labels.tape"],
        ..DEFAULTS
    },
    Case {
        name: "retried-job",
        setup: "job --schedule @yearly",
        breakage: "touch crash; shoal service run --detach $NAME",
        code: "job-failed",
        says: &["non-zero exit (1)"],
        advice: Reveals { text: "panic: no database", repair: "rm crash" },
        ..DEFAULTS
    },
    Case {
        name: "failed-job",
        setup: "job --schedule @yearly --restart-condition none",
        breakage: "touch crash; shoal service run --detach $NAME",
        code: "job-failed",
        says: &["non-zero exit (1)"],
        advice: FixesAfter("rm crash"),
        ..DEFAULTS
    },
    Case {
        name: "wrong-target",
        setup: "app --publish 8001:80",
        breakage: "update --publish-rm 80 --publish-add 8001:81",
        code: "port-not-listening",
        says: &["port 81/tcp", "listens on 80/tcp"],
        seconds: 75,
        advice: Reveals { text: "listening on 0.0.0.0", repair: "update --publish-rm 81 --publish-add 8001:80" },
        finally: "retry fetch $FIRST:8001",
        ..DEFAULTS
    },
    Case {
        name: "wrong-route",
        setup: "site",
        breakage: "update --label-add shoal.https=$NAME.shoal.test:8081",
        code: "port-not-listening",
        says: &["port 8081/tcp", "listens on 80/tcp"],
        seconds: 75,
        advice: Reveals { text: "listening on 0.0.0.0", repair: "update --label-add shoal.https=$NAME.shoal.test:80" },
        finally: "retry visit",
        ..DEFAULTS
    },
    Case {
        name: "loopback",
        setup: "app --publish 8002:80",
        breakage: RESTART_ON_LOOPBACK,
        code: "port-not-listening",
        says: &["listens on no port"],
        seconds: 75,
        advice: Reveals { text: "listening on 127.0.0.1", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "deaf",
        setup: "app --publish 8003:80",
        breakage: "touch deaf",
        code: "port-not-listening",
        says: &["listens on no port"],
        seconds: 75,
        advice: Reveals { text: "the listener has died", repair: RESTART },
        ..DEFAULTS
    },
    Case {
        name: "errors",
        setup: "site",
        breakage: "touch errors; visit_often",
        code: "route-failing",
        says: &["errors.shoal.test"],
        advice: Reveals { text: "error: no database", repair: "rm errors; visit_often; visit_often" },
        ..DEFAULTS
    },
    Case {
        name: "drops",
        setup: "site",
        breakage: "touch drop; visit_often",
        code: "route-failing",
        says: &["drops.shoal.test"],
        advice: Reveals { text: "dropped a request", repair: "rm drop; visit_often; visit_often" },
        ..DEFAULTS
    },
    Case {
        name: "restarts",
        node: 3,
        setup: "container --restart always",
        breakage: "touch crash",
        code: "container-restarting",
        subject: Some("node3/restarts"),
        says: &["code 1"],
        advice: Reveals { text: "panic: no database", repair: "rm crash; shoal restart $NAME" },
        ..DEFAULTS
    },
    Case {
        name: "gives-up",
        node: 2,
        setup: "container --restart on-failure:1",
        breakage: "touch crash",
        code: "container-restarting",
        subject: Some("node2/gives-up"),
        says: &["given up"],
        advice: Reveals { text: "panic: no database", repair: "rm crash; shoal start $NAME" },
        ..DEFAULTS
    },
    Case {
        name: "sick",
        node: 2,
        setup: "checked container",
        breakage: "touch sick",
        code: "container-unhealthy",
        subject: Some("node2/sick"),
        says: &["code 1"],
        advice: Reveals { text: "cache is cold", repair: "rm sick" },
        ..DEFAULTS
    },
];

pub(super) fn each_breakage_is_explained(fixture: &mut Fixture) -> Result<()> {
    let fixture = &*fixture;
    fixture.office.ok(0, &["node", "demote", "node2"])?;
    fixture.add_receiver("2s")?;

    let next = AtomicUsize::new(0);
    let failures: Vec<String> = thread::scope(|scope| {
        let threads: Vec<_> = (0..CONCURRENT).map(|_| scope.spawn(|| run_remaining(fixture, &next))).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a case does not panic")).collect()
    });

    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    fixture.ok("all", 1, "shoal status --check --wait 90").map(drop)
}

/// Takes cases from the table until none is left, and returns the failures.
fn run_remaining(fixture: &Fixture, next: &AtomicUsize) -> Vec<String> {
    let mut failures = Vec::new();
    while let Some(case) = CASES.get(next.fetch_add(1, Ordering::Relaxed)) {
        if let Err(error) = case.run(fixture) {
            failures.push(format!("{}: {error:#}", case.name));
        }
    }
    failures
}
