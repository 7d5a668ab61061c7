//! The table of the cases in which checkers accept less than a promise says.
//!
//! The summary shows in how many runs each exception has applied, so that one which hides a fault stands out.

use std::cell::RefCell;
use std::collections::BTreeSet;

use shoal_cluster::Cluster;

use crate::node::Node;

/// Defines [`Exception`] and [`TABLE`] from one list, so that no exception can be missing from the table.
macro_rules! exceptions {
    ($($name:ident: $reason:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Exception {
            $($name,)*
        }

        /// Each exception, its checker and its reason.
        pub(crate) const TABLE: &[(Exception, &str)] = &[$((Exception::$name, $reason),)*];
    };
}

exceptions! {
    AgreementCollectedRemoval: "agreement: a node has collected a conflicting removal",
    AgreementShortHorizon: "agreement: conflicts are not compared under a horizon of seconds",
    CopiesLostDisk: "copies: another node has lost its disk since",
    DurabilityLostLog: "durability: the author had lost its log, and both writes are kept",
    DurabilityRevoked: "durability: the write was revoked, or replaced by a revoked write",
    DurabilitySecretUpdate: "durability: an updated secret or a restored object has overruled the write",
    ForecastApproximate: "forecast: the result depends on timing or on a second change",
    JobsConcurrent: "jobs: a second task started before the report of the first could spread",
    JobsFlawed: "jobs: the tasks cannot start or always fail",
    JobsGlobal: "jobs: the recorded completions of a global job are not compared",
    JobsRepeated: "jobs: a fault, a crash, another revision or a removal repeats a slot",
    KeptOldVolumes: "kept: a pinned slot follows the volumes of its previous revision",
    KeptOverLimit: "kept: the node is over its limit of replicas",
    KeptRebalanced: "kept: a share was held up, or a rollout has ended",
    KeptReservation: "kept: a slot with a reservation may make room",
    LivenessExtended: "liveness: a slot tries one node after another",
    LivenessLatecomer: "liveness: a node that joined too late to hold the format is upgraded",
    NamesUnconfirmed: "names: a node that came up has not confirmed its earlier report",
    ObjectsLost: "objects: the contents were lost with their only disk",
    ObjectsRevoked: "objects: a part or its author was revoked",
    OutsidersFault: "outsiders: a fault may hide a removal from the removed node",
    OverAfterSurvivor: "over: nodes that return at once may not know the finished slots",
    OverAfterIsolation: "over: a node that was cut off tries a slot again that it had given up",
    OverruledCollected: "overruled: a tombstone that may cover the write was collected",
    RebalancingPending: "rebalancing: a slot that had no node takes the first that it gets",
    RebalancingReservation: "rebalancing: a service with reservations may move more slots at once",
    RelayLostLog: "relay: a machine has lost its log",
    RemovedOldTombstone: "removed: the tombstone is older than the horizon, or was revoked",
    ReplicasFinished: "replicas: a slot may have completed or used all attempts",
    ReplicasFlawed: "replicas: the tasks cannot start or always fail",
    ReplicasHeldUp: "replicas: a rollout waits for room",
    ReplicasLeftBase: "replicas: an earlier, unfinished update has taken the slot off the base",
    ReplicasLostFiles: "replicas: the contents of a secret or config are lost",
    ReplicasOldVolumes: "replicas: a task stays with the volumes of its revision",
    ReplicasPassedOver: "replicas: a node does not update its tasks to a flawed revision",
    ReplicasPaused: "replicas: a rollout is paused",
    ReplicasQueued: "replicas: a slot waits behind slots that have no room",
    ReplicasTrapped: "replicas: only a broken host is eligible",
    RolloutsNoManager: "rollouts: no manager can write the verdict",
    SchedulesAfterFault: "schedules: a wrong clock or a fault may hide a missed tick",
    SchedulesNoManager: "schedules: no manager is up to start a run",
    SchedulesNoSlots: "schedules: a successful run may have had no slots",
    NoMajority: "several: a fenced service has no majority",
    NodeIsFull: "several: the tasks of pending slots really fill a node",
    ExcludedByUpdate: "several: a task outlasts an update that has excluded its node",
    NodeIsPaused: "several: a paused node keeps its tasks",
    ReleasedCore: "several: the node runs a released core, whose state cannot be read",
    StartFailures: "several: slots move because their tasks fail to start",
    StartFailuresStopFirst: "start_failures: a service that stops before it moves returns only after an hour",
    StrandedFinished: "stranded: a slot may have completed or used all attempts",
    StrandedIdleRoom: "stranded: a job holds the room of finished runners",
    StrandedTied: "stranded: a slot has volumes, a pin or exclusive needs",
    TombstonesNeeded: "tombstones: a removal covers a write that neither a manager nor its author knows, or is beside a revoked write",
    TrustLargeCluster: "trust: keys are not checked above 30 nodes",
    TrustLostRoot: "trust: the root key was lost with its only disk",
    TrustNoManager: "trust: no manager is up to renew certificates and withdraw keys",
    UpgradedDrift: "upgraded: the inputs of placement changed by themselves",
    UpgradedUnsettled: "upgraded: a service has an open rollout or start failures",
    VolumesLostClaim: "volumes: a claim was revoked",
    WatchNoSuccessor: "watch: the successor has no attempts left or no room",
    WatchRollback: "watch: a stop for an update has caused a rollback",
    WatchSuccessorExited: "watch: the successor has exited, and the stopping node may not know that",
}

thread_local! {
    /// The exceptions of the current run. A run stays on one thread, and most checkers cannot change its world.
    static APPLIED: RefCell<BTreeSet<Exception>> = RefCell::default();
}

impl Exception {
    /// Returns `condition`, and records the exception if the condition holds.
    pub(crate) fn when(self, condition: bool) -> bool {
        if condition {
            self.record();
        }
        condition
    }

    pub(crate) fn record(self) {
        APPLIED.with_borrow_mut(|applied| applied.insert(self));
    }
}

/// Returns a node's core for a check that reads its state. A released core is an exception to such a check.
pub(super) fn readable_core(node: &Node) -> Option<&Cluster> {
    if Exception::ReleasedCore.when(node.is_up() && node.core().is_none()) { None } else { node.core() }
}

/// Returns the exceptions that have applied on this thread since the last call.
pub(crate) fn take() -> BTreeSet<Exception> {
    APPLIED.take()
}
