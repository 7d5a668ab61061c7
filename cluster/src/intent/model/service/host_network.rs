//! The pre-defined network `host`, whose tasks share the network namespace of their node.
//!
//! Unlike other networks, it is part of the task spec, because a running container cannot change its namespace.

use alloc::string::ToString;

use super::network::PublishMode;
use super::{Service, ServiceSpec, SpecError};
use crate::hash;
use crate::id::ObjectId;

/// The name of the network.
pub const NAME: &str = "host";

/// Returns the id of the network, which is the same in all clusters.
pub fn id() -> ObjectId {
    ObjectId(hash::id128("network", &[NAME.as_bytes()]))
}

impl Service {
    /// Returns `true` if the tasks of a revision use the host network. An unknown revision counts as the newest.
    pub fn is_on_host_network(&self, revision: u64) -> bool {
        self.spec_of(revision).unwrap_or(&self.spec).task.container.host_network
    }
}

/// Rejects the options that need a network namespace of the task's own.
pub(super) fn check(spec: &ServiceSpec) -> Result<(), SpecError> {
    if !spec.task.container.host_network {
        return Ok(());
    }

    let reason = if !spec.networks.is_empty() {
        "a container that shares the host's network namespace cannot be connected to any other network: remove \
         either the network host or the other networks"
    } else if spec.endpoint.ports.iter().any(|port| port.mode == PublishMode::Ingress) {
        "a container on the host network cannot be connected to the ingress network: remove the published ports, \
         because its tasks listen directly on the ports of their nodes"
    } else if spec.endpoint.ports.iter().any(|port| port.address().is_some()) {
        "a port on the host network cannot be limited to an address: remove the port, and configure the program \
         to listen on that address"
    } else {
        return Ok(());
    };
    Err(SpecError::Option { what: "network", reason: reason.to_string() })
}
