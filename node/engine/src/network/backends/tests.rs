//! Checks the tasks and address families behind a published port.

use std::sync::Arc;

use shoal_cluster::TaskId;
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::service::network::Port as PortSpec;
use shoal_cluster::reports::listening::Listener;

use super::*;

pub(in crate::network) const PORT: Outside = (Protocol::Tcp, 8080);
const OLD_REVISION: u64 = 1;
pub(in crate::network) const NEW_REVISION: u64 = 2;

fn port(published: u16, target: u16) -> PortSpec {
    PortSpec { name: String::new(), protocol: Protocol::Tcp, target, published, mode: PublishMode::Ingress }
}

/// Returns views with one service and no tasks. An update has changed its target port from 80 to 8000.
pub(in crate::network) fn views() -> Views {
    let mut views = crate::testing::views();
    let mut service = views.services[0].clone();
    service.spec.endpoint.ports = vec![port(8080, 80)];
    let spec = service.spec.clone();
    service.history = vec![Kept {
        version: 1,
        revision: OLD_REVISION,
        author: service.author,
        written_ms: 0,
        ended: Ended::Completed,
        spec,
    }];
    service.spec.endpoint.ports = vec![port(8080, 8000)];
    service.revision = NEW_REVISION;

    let claim = Claim { service: service.id, target: 8000, mode: PublishMode::Ingress, address: None, since_ms: 0 };
    views.ports = [(PORT, vec![claim])].into();
    views.services = vec![service].into();
    views.settled = true;
    remove_tasks(&mut views);
    views
}

pub(in crate::network) fn remove_tasks(views: &mut Views) {
    views.tasks.to_mut().clear();
    Arc::make_mut(&mut views.names).services.clear();
}

/// Adds a ready task on the first node, which listens on `port` in `families`.
pub(in crate::network) fn add_task(views: &mut Views, revision: u64, port: u16, families: Families) {
    let host = 2 + views.tasks.len() as u8;
    let node = views.members[0].id;
    let addresses = views.blocks[&node].host(host);
    let service = &views.services[0];

    let example = crate::testing::views().tasks.to_mut().remove(0).report;
    let id = TaskId([host; 16]);
    let report = TaskReport { id, service: service.id, revision, addresses, state: TaskState::Running, ..example };
    Arc::make_mut(&mut views.names).services.entry(service.spec.name.folded().to_owned()).or_default().push(addresses);
    Arc::make_mut(&mut views.listening)
        .insert(id, [Listener { protocol: Protocol::Tcp, port, families }].into_iter().collect());
    views.tasks.to_mut().push(TaskView { node, report, reachable: true, desired: true });
}

fn follow(tracker: &mut PortTracker, views: &Views, now: Instant) -> Option<ForwardedPort> {
    tracker.follow(&views.members[0].id, views, now).remove(&PORT).map(|port| port.forwarded)
}

fn target_ports(views: &Views) -> Vec<u16> {
    let port = follow(&mut PortTracker::default(), views, Instant::now()).unwrap();
    port.backends.iter().map(|backend| backend.port).collect()
}

#[test]
fn each_task_has_the_target_port_of_its_revision() {
    let mut views = views();
    add_task(&mut views, OLD_REVISION, 80, Families::V4);
    add_task(&mut views, NEW_REVISION, 8000, Families::V4);
    assert_eq!(target_ports(&views), [80, 8000]);
}

#[test]
fn allow_list_does_not_apply_to_a_loopback_port() {
    let mut views = views();
    views.services[0].spec.labels.insert("shoal.allow".to_owned(), "192.0.2.0/24".to_owned());
    for (address, applies) in [("", true), ("192.0.2.1", true), ("127.0.0.1", false)] {
        views.ports.get_mut(&PORT).unwrap()[0].address = address.parse().ok();
        let port = follow(&mut PortTracker::default(), &views, Instant::now()).unwrap();
        assert_eq!(port.allowed.is_some(), applies);
    }
}

#[test]
fn new_port_skips_old_tasks_that_do_not_listen() {
    let mut views = views();
    views.services[0].history[0].spec.endpoint.ports = vec![port(9090, 80)];
    add_task(&mut views, OLD_REVISION, 80, Families::V4);
    assert_eq!(target_ports(&views), [0; 0]);

    add_task(&mut views, OLD_REVISION, 8000, Families::V4);
    assert_eq!(target_ports(&views), [8000]);
}

#[test]
fn replacement_inherits_the_address_families() {
    let mut tracker = PortTracker::default();
    let mut views = views();
    let now = Instant::now();
    add_task(&mut views, OLD_REVISION, 80, Families::V6);
    assert_eq!(follow(&mut tracker, &views, now).unwrap().open, Families::V6);

    remove_tasks(&mut views);
    assert_eq!(follow(&mut tracker, &views, now).unwrap().open, Families::V6);
    add_task(&mut views, NEW_REVISION, 8000, Families::NONE);
    assert_eq!(follow(&mut tracker, &views, now).unwrap().backends[0].families, Families::V6);
}

#[test]
fn port_waits_briefly_for_a_replacement() {
    for (mode, in_the_end) in [(PublishMode::Ingress, Some(Families::NONE)), (PublishMode::Host, None)] {
        let mut tracker = PortTracker::default();
        let mut views = views();
        views.ports.entry(PORT).or_default()[0].mode = mode;
        let now = Instant::now();
        add_task(&mut views, NEW_REVISION, 8000, Families::BOTH);
        follow(&mut tracker, &views, now);

        remove_tasks(&mut views);
        assert_eq!(follow(&mut tracker, &views, now).map(|port| port.open), Some(Families::BOTH));
        assert_eq!(tracker.next_change(), Some(now + WAIT_FOR_TASK));
        assert_eq!(follow(&mut tracker, &views, now + WAIT_FOR_TASK).map(|port| port.open), in_the_end);
    }
}

#[test]
fn host_port_opens_before_its_task_is_ready() {
    let mut views = views();
    views.ports.entry(PORT).or_default()[0].mode = PublishMode::Host;
    add_task(&mut views, NEW_REVISION, 8000, Families::NONE);
    views.tasks[0].report.state = TaskState::Starting;
    Arc::make_mut(&mut views.names).services.clear();

    let port = follow(&mut PortTracker::default(), &views, Instant::now()).unwrap();
    assert!(port.open.v4 && !port.backends[0].is_ready());
}
