//! Mutations: deliberate bugs, one at a time, each of which the simulator must catch.
//!
//! Input: which one is on, for the whole process. Output: [`on`], asked at one line of the core for each. Without the
//! feature `mutations`, which no build but the simulator's own has, [`on`] is constantly false and costs nothing. See
//! `docs/testing.md#mutations`.

/// One deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Mutation {
    /// Every fifth pushed entry is counted as known and dropped.
    DroppedDelta = 1,
    /// Every fourth write of a node has the dot of the one before.
    ReusedDot,
    /// The version vector advances over holes.
    VectorOverHole,
    /// No node sends what it knows, so that none learns what another lacks.
    NoAntiEntropy,
    /// A plan depends on the node that computes it.
    PlanByOwner,
    /// Some changes do not lead to a new plan.
    StalePlan,
    /// A compacted log has no tombstones.
    TombstoneCollectedEarly,
    /// A suspected node does not refute.
    MissingRefutation,
    /// Suspicions have no end.
    LostSuspicionTimer,
    /// A node's incarnation is not made durable.
    IncarnationNotPersisted,
    /// Members that are down are never pinged again.
    NoRedial,
    /// A restarted node keeps its first epoch.
    EpochReused,
    /// Writes are acknowledged that were not made durable.
    AcknowledgeBeforeDurable,
    /// A task that moved runs on at its old node.
    DoublePlacement,
    /// A task that moved ends at its old node before it runs at the new one.
    BreakBeforeMake,
    /// A task that moved ends as soon as its successor is reported to run.
    HandedOverAtOnce,
    /// Third slots are never started.
    LostSlot,
    /// DNS names tasks of nodes that are down.
    NamesOfTheDead,
    /// All nodes have the same IPv6 block.
    SharedBlock,
    /// Of two services that want one port, the later has it.
    PortStolen,
    /// Drained nodes get tasks.
    DrainIgnored,
    /// Every node may run everything.
    ConstraintsIgnored,
    /// Reservations are ignored: everything fits everywhere.
    RoomIgnored,
    /// A node acknowledges others' writes that are not on its disk.
    StoredNowhere,
    /// A node counts every member that is up as having stored its writes.
    CopiesOverstated,
    /// Tombstones are forgotten before all members know them.
    CollectedUnheard,
    /// Tombstones are never forgotten.
    NeverCollected,
    /// A forecast ignores that a node is lost or drained.
    ForecastOfNothing,
    /// All slots move at once to another revision.
    ParallelismIgnored,
    /// All slots move back at once.
    RollbackParallelismIgnored,
    /// A node does not merge verdicts of others.
    VerdictNotJoined,
    /// A moved task counts as stable as soon as it runs.
    MonitorIgnored,
    /// Failures of moved tasks are forgotten.
    FailuresForgotten,
    /// The first task of a slot that moves start-first ends before the new one has run for long enough.
    StartFirstIgnored,
    /// An updated plan keeps the assignments of the one before, with a new digest.
    AssignmentsKept,
    /// A node that comes up is believed to run what it reported before.
    StaleReportBelieved,
    /// Completions of jobs are not recorded.
    CompletionsForgotten,
    /// A member that was slow once counts as slow for ten minutes.
    SlowForLong,
    /// Fenced services run like all others.
    FenceIgnored,
    /// Slots are rebalanced whether their services allow it or not.
    RebalanceForced,
    /// A node starts what others gave up or finished, as if there had been no attempts.
    AttemptsForgotten,
    /// Entries of kinds that a node does not know are counted as known and not kept.
    UnknownDropped,
    /// A node that holds all others down refuses commands.
    LoneNodeRefuses,
    /// A node that holds all others down answers no names.
    LoneNodeSilent,
    /// Tasks keep their addresses when their node has lost its block to another.
    LostBlockKept,
    /// A node accepts writes whoever signed them.
    SignaturesIgnored,
    /// Of concurrent writes only the latest is kept.
    RivalDropped,
    /// The plan ignores where the volumes of services are.
    VolumesUnplanned,
    /// A node starts tasks whose volumes are on another.
    VolumesElsewhere,
    /// A node creates volumes without claiming them.
    VolumesUnclaimed,
    /// Members keep the address at which they were known first.
    AddressKept,
    /// What a newer binary says is refused if it has a field more.
    NewerRefused,
    /// A node writes what members of the last release cannot read.
    FormatIgnored,
    /// Removed nodes go on as members.
    RemovalIgnored,
    /// A client may write over what it has not read, if that was written as often.
    OverwrittenUnread,
    /// What a manager writes after its revocation counts.
    CutIgnored,
    /// Workers get keys only for what they run now.
    StandbyForgotten,
    /// No certificate is issued twice.
    NeverRenewed,
    /// A service that writes to a volume moves like a stateless one, so its old and new tasks overlap.
    WritersOverlap,
}

impl Mutation {
    /// All of them that must be caught.
    pub const ALL: [Self; 59] = [
        Self::DroppedDelta,
        Self::ReusedDot,
        Self::VectorOverHole,
        Self::NoAntiEntropy,
        Self::PlanByOwner,
        Self::StalePlan,
        Self::TombstoneCollectedEarly,
        Self::MissingRefutation,
        Self::LostSuspicionTimer,
        Self::IncarnationNotPersisted,
        Self::NoRedial,
        Self::EpochReused,
        Self::AcknowledgeBeforeDurable,
        Self::DoublePlacement,
        Self::BreakBeforeMake,
        Self::HandedOverAtOnce,
        Self::LostSlot,
        Self::NamesOfTheDead,
        Self::SharedBlock,
        Self::PortStolen,
        Self::DrainIgnored,
        Self::ConstraintsIgnored,
        Self::RoomIgnored,
        Self::StoredNowhere,
        Self::CopiesOverstated,
        Self::CollectedUnheard,
        Self::NeverCollected,
        Self::ForecastOfNothing,
        Self::ParallelismIgnored,
        Self::RollbackParallelismIgnored,
        Self::VerdictNotJoined,
        Self::MonitorIgnored,
        Self::FailuresForgotten,
        Self::StartFirstIgnored,
        Self::AssignmentsKept,
        Self::StaleReportBelieved,
        Self::CompletionsForgotten,
        Self::SlowForLong,
        Self::FenceIgnored,
        Self::RebalanceForced,
        Self::AttemptsForgotten,
        Self::UnknownDropped,
        Self::LoneNodeRefuses,
        Self::LoneNodeSilent,
        Self::LostBlockKept,
        Self::SignaturesIgnored,
        Self::RivalDropped,
        Self::VolumesUnplanned,
        Self::VolumesElsewhere,
        Self::VolumesUnclaimed,
        Self::AddressKept,
        Self::NewerRefused,
        Self::FormatIgnored,
        Self::RemovalIgnored,
        Self::OverwrittenUnread,
        Self::CutIgnored,
        Self::StandbyForgotten,
        Self::NeverRenewed,
        Self::WritersOverlap,
    ];
}

#[cfg(feature = "mutations")]
mod switch {
    use core::sync::atomic::{AtomicU8, Ordering};

    static ACTIVE: AtomicU8 = AtomicU8::new(0);

    /// Switches one mutation on, or all off, for the whole process.
    pub fn set(mutation: Option<super::Mutation>) {
        ACTIVE.store(mutation.map_or(0, |mutation| mutation as u8), Ordering::SeqCst);
    }

    pub(super) fn active() -> u8 {
        ACTIVE.load(Ordering::Relaxed)
    }
}

#[cfg(feature = "mutations")]
pub use switch::set;

/// Returns `true` if this mutation is on.
#[cfg(feature = "mutations")]
pub(crate) fn on(mutation: Mutation) -> bool {
    switch::active() == mutation as u8
}

/// Returns `true` if this mutation is on: no.
#[cfg(not(feature = "mutations"))]
pub(crate) const fn on(_: Mutation) -> bool {
    false
}
