//! A common interface for driving the current core and the previous release's core.

use std::net::SocketAddr;

use shoal_cluster::{
    Action, Cluster, Command, CommandError, Input, Instant, NodeId, Now, ObjectId, Receipt, TaskOrder,
};

use crate::released::Released;
use crate::workload::objects;

/// The core that a node runs.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "there is only one value per node")]
pub(crate) enum Daemon {
    Current(Cluster),
    Released(Box<dyn Released>),
}

impl Clone for Daemon {
    fn clone(&self) -> Self {
        Self::Current(self.current().expect("only worlds without released cores are cloned").clone())
    }
}

impl Daemon {
    /// Returns the core if the node runs the current version.
    pub(crate) fn current(&self) -> Option<&Cluster> {
        if let Self::Current(core) = self { Some(core) } else { None }
    }

    pub(crate) fn handle(&mut self, now: Now, input: Input) {
        match self {
            Self::Current(core) => core.handle(now, input),
            Self::Released(core) => core.handle(now, input),
        }
    }

    /// Applies an operator's command.
    pub(crate) fn apply(&mut self, now: Now, command: Command) -> Result<Receipt, CommandError> {
        match self {
            Self::Current(core) => core.apply(now, command),
            Self::Released(core) => core.apply(now, command),
        }
    }

    /// Returns the next action to carry out.
    pub(crate) fn poll(&mut self) -> Option<Action> {
        match self {
            Self::Current(core) => core.poll(),
            Self::Released(core) => core.poll(),
        }
    }

    /// Returns the time of the core's next timeout.
    pub(crate) fn poll_timeout(&self) -> Instant {
        match self {
            Self::Current(core) => core.poll_timeout(),
            Self::Released(core) => core.poll_timeout(),
        }
    }

    /// Returns the records that a restart needs.
    pub(crate) fn snapshot(&self) -> Vec<Vec<u8>> {
        match self {
            Self::Current(core) => core.snapshot(),
            Self::Released(core) => core.snapshot(),
        }
    }

    pub(crate) fn incarnation(&self) -> u64 {
        match self {
            Self::Current(core) => core.membership().own().incarnation,
            Self::Released(core) => core.incarnation(),
        }
    }

    /// Returns the epoch of the core's writes and reports.
    pub(crate) fn epoch(&self) -> u64 {
        match self {
            Self::Current(core) => core.membership().own().meta.epoch,
            Self::Released(core) => core.epoch(),
        }
    }

    /// Returns `true` if the node is about to leave the cluster.
    pub(crate) fn is_leaving(&self) -> bool {
        match self {
            Self::Current(core) => core.membership().own().meta.leaving,
            Self::Released(core) => core.is_leaving(),
        }
    }

    /// Returns the address that this core has for a member.
    pub(crate) fn address_of(&self, node: &NodeId) -> Option<SocketAddr> {
        match self {
            Self::Current(core) => core.membership().members().get(node).map(|member| member.meta.gossip),
            Self::Released(core) => core.address_of(node),
        }
    }

    /// Returns `true` if this core considers a member to be up.
    pub(crate) fn holds_up(&self, node: &NodeId) -> bool {
        match self {
            Self::Current(core) => core.membership().is_up(node),
            Self::Released(core) => core.up().contains_key(node),
        }
    }

    /// Returns `true` if this core has all contents of a secret or config.
    pub(crate) fn has_contents(&self, id: &ObjectId) -> bool {
        match self {
            Self::Current(core) => core.intent().encrypted().has(id),
            Self::Released(core) => core.has_bytes(id),
        }
    }

    /// Returns `true` if this core is missing the contents of a secret or config that the task needs.
    pub(crate) fn lacks_files(&self, order: &TaskOrder) -> bool {
        match self {
            Self::Current(core) => objects::lacks_files(core, &order.spec),
            Self::Released(core) => order.spec.container.files.iter().any(|file| !core.has_bytes(&file.id)),
        }
    }
}
