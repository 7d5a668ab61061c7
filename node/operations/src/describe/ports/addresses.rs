//! Finds the published ports whose host address is on none of the nodes that would open them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use shoal_cluster::intent::model::service::network::{Port, PublishMode};
use shoal_cluster::intent::model::service::{Service, ServiceSpec};
use shoal_cluster::limits::HOST_ADDRESSES_MAX;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{NodeId, Views};

use crate::describe::names::node_name;

/// The reason why a new port might be open on no node.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    #[error("cannot publish a port on the link-local address {0}: use another address of the node")]
    LinkLocal(IpAddr),
    #[error(
        "cannot publish a port on {0}, because no node has reported this address: use an address that `ip address` \
         shows on a node, or start the node or the VPN that has it"
    )]
    OnNoNode(IpAddr),
    #[error(
        "cannot publish a port on {address} with mode=host, because the tasks may run only on nodes that lack this \
         address: remove mode=host, or limit the service to that node with the constraint node.hostname=={owner}"
    )]
    NotWithTasks { address: IpAddr, owner: String },
}

/// The reason why a port of a service is open on no node at the moment.
#[derive(Debug, PartialEq, Eq)]
pub enum Outage {
    OnNoNode,
    /// The last report of this node had the address.
    NodeDown(NodeId),
    /// The port is in host mode, and this node has the address but runs no task.
    NotWithTasks(NodeId),
}

/// Returns `true` if the last report of a node rules out that it has an address. A full list may be incomplete.
fn lacks(views: &Views, node: &NodeId, address: IpAddr) -> bool {
    let reported = views.host_addresses.get(node);
    reported.is_some_and(|reported| reported.len() < HOST_ADDRESSES_MAX && !reported.contains(&address))
}

/// Returns a node that has reported an address, or may have left it out. It prefers a node that is up.
fn owner(views: &Views, address: IpAddr) -> Option<NodeId> {
    let reports = views.host_addresses.iter();
    let candidates = reports.filter(|(node, _)| !views.removed.contains_key(node) && !lacks(views, node, address));
    candidates.max_by_key(|(node, reported)| (views.is_up(node), reported.contains(&address))).map(|(node, _)| *node)
}

/// Returns each address that only some nodes have, and whether it belongs to a port in host mode.
fn limits<'a>(ports: impl IntoIterator<Item = &'a Port>) -> BTreeSet<(IpAddr, bool)> {
    let limits = ports.into_iter().filter_map(|port| Some((port.address()?, port.mode == PublishMode::Host)));
    limits.filter(|(address, _)| !address.is_loopback()).collect()
}

/// Checks that a node will open the ports that `spec` adds or changes. A node that is down counts, because it may
/// return.
pub fn check(views: &Views, spec: &ServiceSpec, added: &[&Port]) -> Result<(), AddressError> {
    for (address, is_host_mode) in limits(added.iter().copied()) {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        if is_link_local {
            return Err(AddressError::LinkLocal(address));
        }

        let owner = owner(views, address).ok_or(AddressError::OnNoNode(address))?;
        if is_host_mode && may_miss(views, spec, address) {
            return Err(AddressError::NotWithTasks { address, owner: node_name(views, &owner) });
        }
    }
    Ok(())
}

/// Returns `true` if placement could put all tasks of a service with a host-mode port on nodes without an address.
///
/// Placement ignores addresses, because a VPN that reconnects must not move tasks.
fn may_miss(views: &Views, spec: &ServiceSpec, address: IpAddr) -> bool {
    let eligible: Vec<_> = views.inputs.nodes.iter().filter(|node| node.suits(spec)).collect();
    let lacking = eligible.iter().filter(|node| lacks(views, &node.id, address)).count();

    // Each task needs a node of its own.
    let tasks = if spec.mode.is_global() { eligible.len() } else { eligible.len().min(spec.runners() as usize) };
    lacking >= tasks.max(1)
}

/// Returns an address of a service's ports at which no client reaches the service, although its tasks run.
pub(crate) fn outage(views: &Views, service: &Service) -> Option<(IpAddr, Outage)> {
    let tasks = views.tasks_of(&service.id).iter();
    let running = tasks.filter(|task| task.reachable && task.report.state == TaskState::Running);

    for (address, is_host_mode) in limits(&service.spec.endpoint.ports) {
        let openers: Vec<NodeId> = if is_host_mode {
            running.clone().map(|task| task.node).collect()
        } else {
            views.members.iter().map(|member| member.id).filter(|node| views.is_up(node)).collect()
        };
        if running.clone().next().is_none() || openers.iter().any(|node| !lacks(views, node, address)) {
            continue;
        }

        let outage = match owner(views, address) {
            None => Outage::OnNoNode,
            Some(node) if views.is_up(&node) => Outage::NotWithTasks(node),
            Some(node) => Outage::NodeDown(node),
        };
        return Some((address, outage));
    }
    None
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::intent::model::constraint::Constraint;
    use shoal_cluster::intent::model::service::Mode;
    use shoal_cluster::intent::model::service::network::Protocol;
    use shoal_cluster::plan::placement::Inputs;
    use shoal_engine::testing::cluster::{node, node_input};

    use super::*;

    fn address(host: u8) -> IpAddr {
        [192, 0, 2, host].into()
    }

    /// Returns views in which node N has the address 192.0.2.N, and node 3 is down. `web` has this port.
    fn publishing(address: IpAddr, mode: PublishMode) -> Views {
        let mut views = shoal_engine::testing::views();
        views.host_addresses = (1..=3).map(|host| (node(host), vec![self::address(host)])).collect();
        views.inputs = Arc::new(Inputs::new(Vec::new(), vec![node_input(1, "node-a"), node_input(2, "node-b")]));

        let port = Port { name: format!("@{address}"), protocol: Protocol::Tcp, target: 80, published: 80, mode };
        views.services[1].spec.endpoint.ports = vec![port];
        views
    }

    fn check_web(views: &Views) -> Result<(), AddressError> {
        let spec = &views.services[1].spec;
        check(views, spec, &Vec::from_iter(&spec.endpoint.ports))
    }

    #[test]
    fn new_port_needs_a_node_with_its_address() {
        for known in [address(2), address(3), [127, 0, 0, 9].into()] {
            assert_eq!(check_web(&publishing(known, PublishMode::Ingress)), Ok(()), "{known}");
        }
        let link_local = [169, 254, 0, 1].into();
        assert_eq!(check_web(&publishing(link_local, PublishMode::Ingress)), Err(AddressError::LinkLocal(link_local)));

        let mut views = publishing(address(9), PublishMode::Ingress);
        views.host_addresses.remove(&node(3));
        assert_eq!(check_web(&views), Err(AddressError::OnNoNode(address(9))));

        views.host_addresses.insert(node(1), (100..).take(HOST_ADDRESSES_MAX).map(address).collect());
        assert_eq!(check_web(&views), Ok(()), "a full list may be incomplete");
    }

    #[test]
    fn host_mode_needs_a_task_on_a_node_with_the_address() {
        let check = |change: fn(&mut ServiceSpec)| {
            let mut views = publishing(address(2), PublishMode::Host);
            views.services[1].spec.replicas = 1;
            change(&mut views.services[1].spec);
            check_web(&views)
        };

        assert_eq!(check(|_| {}), Err(AddressError::NotWithTasks { address: address(2), owner: "node-b".to_owned() }));
        assert_eq!(check(|spec| spec.replicas = 2), Ok(()));
        assert_eq!(check(|spec| spec.mode = Mode::Global), Ok(()));
        assert_eq!(
            check(|spec| spec.placement.constraints.push(Constraint::parse("node.hostname==node-b").unwrap())),
            Ok(())
        );
    }

    #[test]
    fn outage_needs_evidence() {
        let of_web = |views: &Views| outage(views, &views.services[1]).map(|(_, outage)| outage);
        for (host, expected) in [(2, None), (3, Some(Outage::NodeDown(node(3)))), (9, Some(Outage::OnNoNode))] {
            let mut views = publishing(address(host), PublishMode::Ingress);
            assert_eq!(of_web(&views), expected);

            views.host_addresses.remove(&node(1));
            assert_eq!(of_web(&views), None, "node-a has not reported its addresses");
        }

        let mut views = publishing(address(2), PublishMode::Host);
        assert_eq!(of_web(&views), None);
        views.tasks[2].report.state = TaskState::Failed;
        assert_eq!(of_web(&views), Some(Outage::NotWithTasks(node(2))));
    }
}
