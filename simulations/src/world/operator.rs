//! The everyday actions of an operator, which sequences and incidents share.

use std::time::Duration;

use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::{Command, CommandError, Receipt};

use super::World;

impl World {
    /// Starts a machine that is off, or that has not joined yet.
    pub(crate) fn boot(&mut self, node: usize) {
        if std::mem::take(&mut self.nodes[node].unplugged) || self.kept_out.remove(&node) {
            self.kill(node, Duration::ZERO);
        }
    }

    /// Does what `service inspect` does on node `at`.
    pub(crate) fn inspect(&mut self, at: usize, name: &str) -> Option<Service> {
        self.core(at)?.intent().services().find(|service| service.spec.name.as_str() == name).cloned()
    }

    /// Does what `node update --availability` does on node `at`. Returns the answer as [`Self::command`] does.
    pub(crate) fn set_availability(
        &mut self,
        at: usize,
        node: usize,
        availability: Availability,
    ) -> Option<Result<Receipt, CommandError>> {
        let id = self.nodes[node].id;
        let current = self.core(at).and_then(|core| core.intent().nodes().get(&id).cloned());
        let (version, spec) = current.map_or((0, NodeSpec::default()), |current| (current.index, current.spec));
        self.command(at, Command::UpdateNode { node: id, version, spec: NodeSpec { availability, ..spec } })
    }
}
