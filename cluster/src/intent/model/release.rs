//! Records who has deployed a stack, what the deployment was to change, and how far it has come.
//!
//! See `docs/internals/rollouts.md#the-history-of-a-stack`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::deployment::{Deployment, Position};
use super::object::ObjectName;
use super::service::Service;
use super::table::{Row, Table};
use crate::hash;
use crate::intent::Intent;
use crate::intent::key::Kind;
use crate::name::Name;
use crate::wire::extension::Extensible;

/// The first format in which deployments are recorded.
pub const FORMAT_WITH_RELEASES: u16 = 19;

/// One entry in the history of a stack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    pub stack: ObjectName,
    /// Its sequence is the number that users see.
    pub position: Position,
    pub author: String,
    pub plan: ReleasePlan,
    pub stage: Stage,
    /// Whether the previous deployment had not reached its end.
    pub continues: bool,
    /// A hash of the name and the revision of each service of the stack, once the deployment has made all its writes.
    pub revisions: BTreeSet<u64>,
}

/// What a client says about a deployment before its first write.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasePlan {
    /// The Git commit of the files, or an empty string.
    pub commit: String,
    /// One line for each object that changes. No line has the value of a variable.
    pub changes: Vec<String>,
    /// The services whose tasks must exit before the deployment continues.
    pub awaited: BTreeSet<Name>,
}

/// How far a deployment has come. A stage is only ever replaced by a later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Some writes are missing. If the client has gone, they never follow.
    Started,
    /// All writes are made, and the cluster carries them out without the client.
    Written,
    Succeeded,
    Failed,
    /// A stack rollback has undone the deployment.
    Undone,
}

/// A report of the client that deploys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ReleaseEvent {
    Started(ReleasePlan),
    Written,
    Succeeded,
    Failed,
}

impl Release {
    /// Returns `true` if a service still has the tasks that it had after the deployment's last write.
    pub fn is_run_by(&self, service: &Service) -> bool {
        self.stage != Stage::Undone && self.revisions.contains(&revision_hash(service))
    }
}

pub(crate) fn revision_hash(service: &Service) -> u64 {
    hash::rank64("release", &[service.spec.name.as_str().as_bytes(), &service.revision.to_le_bytes()])
}

impl Extensible for Release {}

impl Row for Release {
    const KIND: Kind = Kind::Release;

    fn name(&self) -> String {
        format!("{}.{:016x}", self.stack, self.position.id)
    }

    fn precedence(&self) -> u64 {
        self.stage as u64
    }
}

impl Table<Release> {
    /// Returns the history of a stack, newest first.
    pub fn of_stack(&self, stack: &ObjectName) -> Vec<&Release> {
        let mut releases: Vec<&Release> = self.iter().filter(|release| release.stack == *stack).collect();
        releases.sort_by_key(|release| core::cmp::Reverse(release.position));
        releases
    }

    /// Returns the unfinished deployments that a deployment continues, newest first.
    pub fn continued_by(&self, deployment: &Deployment) -> Vec<Deployment> {
        let history = self.of_stack(&deployment.stack);
        let pairs = history.windows(2).skip_while(|pair| pair[0].position.id != deployment.id);
        let earlier = pairs.take_while(|pair| pair[0].continues).map(|pair| pair[1].position.id);
        earlier.map(|id| Deployment { stack: deployment.stack.clone(), id }).collect()
    }
}

impl Intent {
    /// Returns the last deployments of all stacks.
    pub fn releases(&self) -> &Table<Release> {
        &self.served.releases
    }
}
