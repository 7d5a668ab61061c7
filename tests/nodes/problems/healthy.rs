//! Checks that planned changes to healthy applications send no alert.

use anyhow::{Result, ensure};

use super::fixture::Fixture;

/// A third of the default delay, and less than the time that `slow` needs to start.
const DELAY: &str = "10s";

const APPLICATIONS: [(&str, &str); 7] = [
    ("web", "site --replicas 3 --publish 8001:80"),
    ("worker", "app --detach --env JOB=1 --env START_SECONDS=2 --restart-delay 12s"),
    ("agent", "app --detach --mode global"),
    ("media", "app --detach --publish 9000-9009:9000-9009/udp"),
    ("debugger", "app --detach --publish 8003:81 --label shoal.problems.ignore=port-not-listening"),
    ("backup", "job --schedule '* * * * *'"),
    ("cache", "checked container --restart always"),
];

const SLOW: &str = "app --detach --replicas 3 --publish 8002:80 --env START_SECONDS=13 --update-parallelism 2 \
                    --health-cmd 'test -e /tmp/ready' --health-interval 1s --health-start-period 2m";

const CHANGES: [(&str, &str); 5] = [
    ("slow", "update --env-add RELEASE=2"),
    ("web", "shoal service update --env-add RELEASE=2 web; shoal service rollback web"),
    ("cache", "for _ in 1 2 3 4; do shoal restart cache; done"),
    ("slow", "shoal service scale slow=4"),
    ("web", "shoal node drain node2"),
];

pub(super) fn planned_changes_send_no_alert(fixture: &mut Fixture) -> Result<()> {
    for (name, script) in APPLICATIONS {
        fixture.ok(name, 1, script)?;
    }
    fixture.add_receiver(DELAY)?;
    fixture.ok("slow", 1, SLOW)?;
    fixture.office.cluster.settle("slow", 3)?;

    // Only `agent` and `worker` have no health check, port or route.
    fixture.ok("agent", 1, "shoal status | grep -E '^Unchecked: agent(, worker)? [(]'")?;
    fixture.ok("agent", 1, "shoal why agent | grep -e 'running, not checked.*--health-cmd'")?;

    for (name, script) in CHANGES {
        fixture.ok(name, 1, script)?;
        fixture.ok("web", 1, "visit_often")?;
    }
    stop_drained_node(fixture)?;
    fixture.ok("web", 1, "shoal node update --availability active node2; visit_often")?;

    for host in 0..3 {
        fixture.office.cluster.hosts[host].end()?;
        fixture.office.start_again(host)?;
        fixture.office.cluster.ready()?;
    }
    fixture.ok("web", 1, "shoal status --check --wait 90")?;

    // A real problem proves that alerts work, and arrives after any false alert.
    fixture.ok("broken", 1, "app --detach --constraint node.hostname==none")?;
    fixture.receiver.expect("service-degraded broken", &["firing"])?;
    let requests = fixture.receiver.requests();
    ensure!(requests.len() == 1 + fixture.receiver.messages("service-degraded pinned").len(), "{requests:#?}");
    Ok(())
}

/// Planned maintenance sends no alert, but a service that needs the node does.
fn stop_drained_node(fixture: &mut Fixture) -> Result<()> {
    fixture.office.cluster.hosts[1].shut_down()?;
    fixture.office.shows(0, "status", "warning: Node node2 is stopped for maintenance [node-maintenance]")?;

    fixture.ok("pinned", 1, "app --detach --constraint node.hostname==node2")?;
    fixture.receiver.expect("service-degraded pinned", &["firing"])?;
    fixture.ok("pinned", 1, "shoal service rm pinned")?;

    fixture.office.start_again(1)?;
    fixture.office.cluster.ready().map(drop)
}
