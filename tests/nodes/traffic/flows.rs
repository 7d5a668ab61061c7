//! Expands a case into flows, one for each node that the client can be on and each address or name that it can use.

use std::fmt;
use std::net::IpAddr;

use crate::traffic::cases::{Case, Client, Listen, Replicas, Target};
use crate::traffic::contract::{Reach, reach};

/// The node that accepts the commands. It runs servers only when the other nodes have no room.
pub(crate) const FAR: usize = 0;
/// The node that runs a task of every service, and that is drained or loses power.
pub(crate) const FIRST: usize = 1;
/// The node that runs the second replica, or the replacement of the only replica.
pub(crate) const SECOND: usize = 2;

/// The properties in which the services of a round differ.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Service {
    pub(crate) listen: Listen,
    pub(crate) replicas: Replicas,
    pub(crate) is_host_mode: bool,
}

impl Service {
    pub(crate) fn of(case: Case) -> Self {
        Self { listen: case.listen, replicas: case.replicas, is_host_mode: case.target == Target::HostPort }
    }

    /// Returns the published port. Each round has its own ports, so that no round sees the leftovers of another.
    pub(crate) fn port(self, round: u16) -> u16 {
        10_000 + round * 100 + self.listen as u16 * 10 + self.replicas as u16 * 2 + u16::from(self.is_host_mode)
    }

    pub(crate) fn name(self, round: u16) -> String {
        format!("web{}", self.port(round))
    }
}

/// A client process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Outside,
    Host(usize),
    /// A task on this node that shares a network with the servers.
    Shared(usize),
    /// A task on this node that shares no network with the servers.
    Separate(usize),
}

/// Writes the name under which the client reports to the test.
impl fmt::Display for Origin {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Outside => write!(formatter, "outside"),
            Self::Host(node) => write!(formatter, "host-node{}", node + 1),
            Self::Shared(node) => write!(formatter, "shared-node{}", node + 1),
            Self::Separate(node) => write!(formatter, "separate-node{}", node + 1),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// The published port at the address of this node.
    Node(usize),
    /// The published port at the loopback address of this node.
    Localhost(usize),
    /// `SERVICE`
    ServiceName,
    /// `tasks.SERVICE`
    AllTasks,
    /// `SLOT.SERVICE`
    Slot(usize),
    /// The address behind a name that the client must not resolve.
    Forbidden(IpAddr),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Flow {
    pub(crate) case: Case,
    pub(crate) origin: Origin,
    pub(crate) route: Route,
}

impl Flow {
    /// Returns the node whose published port the flow uses.
    pub(crate) fn entry(self) -> Option<usize> {
        match self.route {
            Route::Node(node) | Route::Localhost(node) => Some(node),
            _ => None,
        }
    }

    /// Returns `true` if the client connects to a task's own address. A service name gives a host such addresses.
    pub(crate) fn is_direct(self) -> bool {
        match self.route {
            Route::AllTasks | Route::Slot(_) => true,
            Route::ServiceName => self.case.client == Client::Host,
            Route::Node(_) | Route::Localhost(_) | Route::Forbidden(_) => false,
        }
    }

    /// Returns `true` if the flow only checks that a name does not resolve.
    pub(crate) fn is_lookup(self) -> bool {
        reach(self.case) != Reach::Task && !matches!(self.route, Route::Forbidden(_))
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "from {} to ", self.origin)?;
        match self.route {
            Route::Node(node) => write!(formatter, "node{}", node + 1),
            Route::Localhost(_) => write!(formatter, "localhost"),
            Route::ServiceName => write!(formatter, "SERVICE"),
            Route::AllTasks => write!(formatter, "tasks.SERVICE"),
            Route::Slot(slot) => write!(formatter, "{slot}.SERVICE"),
            Route::Forbidden(address) => write!(formatter, "{address}"),
        }
    }
}

/// Returns the flows of a case, except those to forbidden addresses, which are known only when the service runs.
pub(crate) fn flows(case: Case) -> Vec<Flow> {
    // A client must outlive the event. If the first node goes away, the client is next to the remaining tasks.
    let near = if case.event.removes_node() { SECOND } else { FIRST };
    let origins = match case.client {
        Client::Outside => vec![Origin::Outside],
        Client::Host => vec![Origin::Host(FAR), Origin::Host(near)],
        Client::SameNode => vec![Origin::Shared(near)],
        Client::OtherNode => vec![Origin::Shared(FAR)],
        Client::OtherNetwork => vec![Origin::Separate(FAR), Origin::Separate(near)],
    };

    let from = |origin| routes(case, origin).into_iter().map(move |route| Flow { case, origin, route });
    origins.into_iter().flat_map(from).collect()
}

fn routes(case: Case, origin: Origin) -> Vec<Route> {
    let mut routes = match case.target {
        Target::ServiceName => return vec![Route::ServiceName],
        Target::TaskName => return (1..=case.replicas.count()).map(Route::Slot).chain([Route::AllTasks]).collect(),
        Target::IngressPort => vec![Route::Node(FAR), Route::Node(FIRST)],
        Target::HostPort => vec![Route::Node(FIRST), Route::Node(SECOND)],
    };

    if case.target == Target::IngressPort && case.event.removes_node() {
        routes.push(Route::Node(SECOND));
    }
    if let Origin::Host(node) = origin {
        routes.push(Route::Localhost(node));
    }
    routes
}
