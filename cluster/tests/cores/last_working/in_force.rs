//! Tests that an automatic rollback leaves nothing of the failed update in force, whichever field it has changed.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::constraint::{Constraint, Spread};
use shoal_cluster::intent::model::history::Ended;
use shoal_cluster::intent::model::object::{NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::network::{Attachment, Endpoint, EndpointMode, Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::{PlacementSpec, REBALANCE_LABEL, ServiceSpec, TaskSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder, Verdict};
use shoal_cluster::{Command, NewObject, ObjectId, Views};

use super::fail_release;
use crate::support::releases::{MINUTE, set_release};
use crate::support::{World, spec};

/// What an automatic rollback does with a setting. See `docs/internals/rollouts.md#the-last-version-that-worked`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Restored,
    Kept,
}

/// Offers a change of each field, and makes the changes that `picks` accepts. A new field does not compile until it
/// has a change here.
fn change(spec: &mut ServiceSpec, mut picks: impl FnMut(Fate) -> bool) {
    // No update can change the name or the mode, and the client's spelling is no setting.
    let ServiceSpec {
        name: _,
        mode: _,
        verbatim: _,
        labels,
        replicas,
        reserved,
        placement,
        networks,
        endpoint,
        update,
        rollback,
        task,
    } = spec;
    let PlacementSpec { constraints, spread, replicas_per_node_max, platforms } = placement;
    let Endpoint { mode, ports } = endpoint;
    let TaskSpec {
        image,
        command,
        args,
        env,
        labels: task_labels,
        workdir,
        user,
        hostname,
        read_only,
        stop_signal,
        stop_grace_ms,
        container,
        health,
        limits,
        restart,
        force_update,
    } = task;

    let new_labels = [(HTTPS_LABEL, "app.test:81,new.test:81"), (REBALANCE_LABEL, "off")];
    let restored: [&mut dyn FnMut(); _] = [
        &mut || labels.extend(new_labels.map(|(key, value)| (key.to_owned(), value.to_owned()))),
        &mut || constraints.push(Constraint::parse("node.hostname==node-0").unwrap()),
        &mut || spread.push(Spread::parse("node.labels.zone").unwrap()),
        &mut || platforms.push((String::new(), String::new())),
        &mut || networks.push(Attachment::new(network(), Vec::new())),
        &mut || *mode = EndpointMode::DnsRr,
        &mut || ports.push(port(8080)),
        &mut || image.reference = "web:2".into(),
        &mut || command.push("serve".into()),
        &mut || args.push("--fast".into()),
        &mut || env.push("MODE=fast".into()),
        &mut || task_labels.extend([("tier".into(), "front".into())]),
        &mut || *workdir = Some("/srv".into()),
        &mut || *user = Some("web".into()),
        &mut || *hostname = Some("front".into()),
        &mut || *read_only = true,
        &mut || *stop_signal = Some("SIGINT".into()),
        &mut || *stop_grace_ms += 1,
        &mut || container.tty = true,
        &mut || *health = Some(no_health_check()),
        &mut || limits.memory_bytes = Some(1 << 30),
        &mut || restart.delay_ms += 1,
        &mut || *force_update += 1,
    ];
    for change in restored {
        if picks(Fate::Restored) {
            change();
        }
    }

    // Published ports need a virtual address.
    if *mode == EndpointMode::DnsRr {
        ports.clear();
    }

    let kept: [&mut dyn FnMut(); _] = [
        &mut || *replicas = 2,
        &mut || reserved.memory_bytes = 1 << 20,
        &mut || *replicas_per_node_max = 5,
        &mut || update.delay_ms += 1,
        &mut || rollback.delay_ms += 1,
    ];
    for change in kept {
        if picks(Fate::Kept) {
            change();
        }
    }
}

fn network() -> ObjectName {
    ObjectName::new("back").unwrap()
}

fn no_health_check() -> HealthCheck {
    HealthCheck {
        test: HealthTest::None,
        interval_ms: None,
        timeout_ms: None,
        start_period_ms: None,
        start_interval_ms: None,
        retries: None,
    }
}

fn port(published: u16) -> Port {
    Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode: PublishMode::Ingress }
}

/// Returns a node that runs release 1. Its task outlives a failed update, so that even its address must stay the same.
/// It publishes no port, because a rollback does not reopen a port that the update has closed.
fn running() -> World {
    let mut world = World::settled(1);
    world.run(MINUTE);
    let new = NewObject { id: ObjectId([2; 16]), name: network(), labels: BTreeMap::new() };
    world.apply(0, Command::CreateNetwork { new, spec: NetworkSpec::default() }).unwrap();

    let mut web = spec("web", 1);
    set_release(&mut web, 1);
    web.labels.insert(HTTPS_LABEL.into(), "app.test:80".into());
    web.update.failure_action = FailureAction::Rollback;
    web.update.order = UpdateOrder::StartFirst;
    world.apply(0, Command::CreateService(web)).unwrap();
    world.run(MINUTE);
    world
}

/// Fails an update with the changes that `picks` accepts, and compares the views before and after it.
fn assert_restored(picks: impl Fn(usize, Fate) -> bool, what: &str) {
    let mut world = running();
    let before = world.views(0).clone();

    let mut failed = before.services[0].spec.clone();
    let mut expected = failed.clone();
    set_release(&mut failed, 2);
    let mut positions = 0..;
    change(&mut failed, |fate| picks(positions.next().unwrap(), fate));
    let mut positions = 0..;
    change(&mut expected, |fate| picks(positions.next().unwrap(), fate) && fate == Fate::Kept);

    world.update(0, |spec| spec.clone_from(&failed));
    fail_release(&mut world, 2);
    assert_eq!(world.verdict(0), Verdict::RollbackCompleted, "{what}");

    let after = world.views(0).clone();
    let service = &after.services[0];
    assert_eq!((&service.spec, service.revision), (&expected, before.services[0].revision), "{what}");
    assert_eq!((&service.history[0].spec, service.history[0].ended), (&failed, Ended::RolledBack), "{what}");
    assert_eq!(after.virtual_addresses(), before.virtual_addresses(), "{what}");

    if expected != before.services[0].spec {
        return;
    }

    // Only these views record that the update has happened. Any other view, even a future one, must be as it was.
    let comparable = Views {
        services: before.services.clone(),
        rollouts: before.rollouts.clone(),
        tasks: before.tasks.clone(),
        agreement: before.agreement.clone(),
        ..after
    };
    assert_eq!(comparable, before, "{what}");
}

#[test]
fn rollback_restores_all_views_whichever_field_has_changed() {
    let mut count = 0;
    change(&mut spec("web", 1), |_| {
        count += 1;
        false
    });

    for position in 0..count {
        assert_restored(|other, _| other == position, &format!("change {position}"));
    }
    assert_restored(|_, fate| fate == Fate::Restored, "all restored settings");
    assert_restored(|_, _| true, "all changes");
}
