//! The table of the cases in which checkers accept less than a promise says.
//!
//! The summary shows in how many runs each exception has applied, so that one which hides a fault stands out.

use std::cell::RefCell;
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exception {
    AgreementShortHorizon,
    AgreementCollectedRemoval,
    AvailableNotPlain,
    AvailableNoSuccessor,
    AvailableRelease,
    CopiesLostDisk,
    DurabilityRevoked,
    DurabilitySecretUpdate,
    DurabilityLostLog,
    ForecastApproximate,
    ForecastOfJoin,
    JobsRepeated,
    KeptReservation,
    KeptRebalanced,
    KeptOverLimit,
    ObjectsLost,
    ObjectsRevoked,
    OverruledCollected,
    RebalancingReservation,
    RemovedOldTombstone,
    ReplicasFlawed,
    ReplicasPaused,
    ReplicasTrapped,
    ReplicasOldVolumes,
    ReplicasNoMajority,
    RolloutsNoSlots,
    RolloutsNoManager,
    RolloutsRelease,
    SchedulesNoManager,
    NodeIsFull,
    StartFailures,
    StrandedIdleRoom,
    StrandedTied,
    TombstonesNeeded,
    TrustLargeCluster,
    TrustLostRoot,
    UpgradedDrift,
    UpgradedStuckMove,
    VolumesLostClaim,
    WritersAfterFault,
    LivenessExtended,
}

/// Each exception, its checker and its reason.
pub(crate) const TABLE: [(Exception, &str); 41] = [
    (Exception::AgreementShortHorizon, "agreement: conflicts are not compared under a horizon of seconds"),
    (Exception::AgreementCollectedRemoval, "agreement: a node has collected a conflicting removal"),
    (Exception::AvailableNotPlain, "available: a job, or a global, fenced or rolling service"),
    (Exception::AvailableNoSuccessor, "available: the successor is flawed, has no attempts left or has no room"),
    (Exception::AvailableRelease, "available: a released core stops a task"),
    (Exception::CopiesLostDisk, "copies: another node has lost its disk since"),
    (Exception::DurabilityRevoked, "durability: the write was revoked, or replaced by a revoked write"),
    (Exception::DurabilitySecretUpdate, "durability: an update of a secret is in a reported conflict with the write"),
    (Exception::DurabilityLostLog, "durability: the author had lost its log, and both writes are kept"),
    (Exception::ForecastApproximate, "forecast: the result depends on timing or on a second change"),
    (Exception::ForecastOfJoin, "forecast: a join has another result than its forecast"),
    (Exception::JobsRepeated, "jobs: a fault, a crash, another revision or a removal repeats a slot"),
    (Exception::KeptReservation, "kept: a slot with a reservation may make room"),
    (Exception::KeptRebalanced, "kept: a share was held up, or a rollout has ended"),
    (Exception::KeptOverLimit, "kept: the node is over its limit of replicas"),
    (Exception::ObjectsLost, "objects: the contents were lost with their only disk"),
    (Exception::ObjectsRevoked, "objects: a part or its author was revoked"),
    (Exception::OverruledCollected, "overruled: a tombstone that may cover the write was collected"),
    (Exception::RebalancingReservation, "rebalancing: a service with reservations may move more slots at once"),
    (Exception::RemovedOldTombstone, "removed: the tombstone is older than the horizon, or was revoked"),
    (Exception::ReplicasFlawed, "replicas: the tasks cannot start, or have no attempts left"),
    (Exception::ReplicasPaused, "replicas: a rollout is paused"),
    (Exception::ReplicasTrapped, "replicas: only a broken host is eligible"),
    (Exception::ReplicasOldVolumes, "replicas: a task stays with the volumes of its revision"),
    (Exception::ReplicasNoMajority, "replicas: a fenced service has no majority"),
    (Exception::RolloutsNoSlots, "rollouts: no slot is assigned"),
    (Exception::RolloutsNoManager, "rollouts: no manager can write the verdict"),
    (Exception::RolloutsRelease, "rollouts: a bug in a released core stalls an update"),
    (Exception::SchedulesNoManager, "schedules: no manager is up to start a run"),
    (Exception::NodeIsFull, "several: the tasks of pending slots really fill a node"),
    (Exception::StartFailures, "several: slots move because their tasks fail to start"),
    (Exception::StrandedIdleRoom, "stranded: a job holds the room of finished runners"),
    (Exception::StrandedTied, "stranded: a slot is bound to its volumes"),
    (
        Exception::TombstonesNeeded,
        "tombstones: a removal covers a write that no node knows, or is beside a revoked write",
    ),
    (Exception::TrustLargeCluster, "trust: keys are not checked above 30 nodes"),
    (Exception::TrustLostRoot, "trust: the root key was lost with its only disk"),
    (Exception::UpgradedDrift, "upgraded: the inputs of placement changed by themselves"),
    (Exception::UpgradedStuckMove, "upgraded: an earlier format left a move unfinished"),
    (Exception::VolumesLostClaim, "volumes: a claim was revoked"),
    (Exception::WritersAfterFault, "writers: an unplanned fault may hide a writer"),
    (Exception::LivenessExtended, "liveness: a slot tries one node after another"),
];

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

/// Returns the exceptions that have applied on this thread since the last call.
pub(crate) fn take() -> BTreeSet<Exception> {
    APPLIED.take()
}
