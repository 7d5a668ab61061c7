//! Mutations are deliberate bugs that the simulator must catch.
//!
//! At most one mutation is enabled at a time, for the whole process, and the core checks for it with [`on`]. Only the
//! simulator's own build has the `mutations` feature. Without it, [`on`] is always `false` and costs nothing. See
//! `docs/internals/testing.md#mutations`.

/// Declares the mutations in their groups, so that the simulator tests every mutation.
macro_rules! mutations {
    (
        checkers { $($(#[$checked_doc:meta])* $checked:ident,)* }
        sequences { $($(#[$sequence_doc:meta])* $sequence:ident,)* }
        incidents { $($(#[$incident_doc:meta])* $incident:ident,)* }
    ) => {
        /// One deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Mutation {
            $($(#[$checked_doc])* $checked,)*
            $($(#[$sequence_doc])* $sequence,)*
            $($(#[$incident_doc])* $incident,)*
        }

        impl Mutation {
            /// The mutations that the checkers of random runs must catch.
            pub const OF_CHECKERS: &[Self] = &[$(Self::$checked),*];
            /// The mutations that only the explorer of sequences must catch.
            pub const OF_SEQUENCES: &[Self] = &[$(Self::$sequence),*];
            /// The mutations that the model of incidents must catch.
            pub const OF_INCIDENTS: &[Self] = &[$(Self::$incident),*];
        }
    };
}

mutations! {
    checkers {
        /// Every fifth pushed entry is marked as known and then dropped.
        DroppedDelta,
        /// Every fourth write of a node reuses the previous dot.
        ReusedDot,
        /// The version vector advances over gaps.
        VectorOverHole,
        /// Nodes never send their version vectors, so anti-entropy repairs nothing.
        NoAntiEntropy,
        /// A plan depends on the node that computes it.
        PlanByOwner,
        /// Some changes do not lead to a new plan.
        StalePlan,
        /// A compacted log has no tombstones.
        TombstoneCollectedEarly,
        /// A suspected node does not refute the suspicion.
        MissingRefutation,
        /// Suspicions never time out.
        LostSuspicionTimer,
        /// A node's incarnation is not persisted.
        IncarnationNotPersisted,
        /// Members that are down are never pinged again.
        NoRedial,
        /// A restarted node keeps its first epoch.
        EpochReused,
        /// Writes are acknowledged without being persisted.
        AcknowledgeBeforeDurable,
        /// A task that has moved keeps running on its old node.
        DoublePlacement,
        /// A task that has moved stops on its old node before it runs on the new node.
        BreakBeforeMake,
        /// The third slot of a service is never started.
        LostSlot,
        /// DNS returns tasks on nodes that are down.
        NamesOfTheDead,
        /// All nodes have the same IPv6 block.
        SharedBlock,
        /// If two services claim the same port, the later claim wins.
        PortStolen,
        /// Drained nodes get tasks.
        DrainIgnored,
        /// Placement constraints are ignored.
        ConstraintsIgnored,
        /// Resource reservations are ignored, so every task fits on every node.
        RoomIgnored,
        /// A node acknowledges the writes of other nodes without persisting them.
        StoredNowhere,
        /// A node assumes that every member that is up has stored its writes.
        CopiesOverstated,
        /// Tombstones are collected before all members know them.
        CollectedUnheard,
        /// Tombstones are never collected.
        NeverCollected,
        /// A forecast ignores that a node is lost or drained.
        ForecastOfNothing,
        /// An update changes all slots at once.
        ParallelismIgnored,
        /// A rollback changes all slots at once.
        RollbackParallelismIgnored,
        /// A node does not merge the verdicts of other nodes.
        VerdictNotJoined,
        /// An updated task is considered stable as soon as it runs.
        MonitorIgnored,
        /// Failures of updated tasks are forgotten.
        FailuresForgotten,
        /// In a start-first update, the old task stops before the new task has run for long enough.
        StartFirstIgnored,
        /// An updated plan gets a new digest but keeps the previous assignments.
        AssignmentsKept,
        /// A node that comes up is assumed to run the tasks that it reported before.
        StaleReportBelieved,
        /// Two managers that start the same tick of a scheduled job write different runs.
        TickRepeated,
        /// Completions of jobs are not recorded.
        CompletionsForgotten,
        /// A member that was slow once is considered slow for the full ten minutes.
        SlowForLong,
        /// Fenced services are treated like all other services.
        FenceIgnored,
        /// Slots are rebalanced even if their services do not allow it.
        RebalanceForced,
        /// A node ignores the restart history and restarts slots that other nodes have given up or completed.
        AttemptsForgotten,
        /// Entries of unknown kinds are marked as known but not stored.
        UnknownDropped,
        /// A node that sees all other members down rejects commands.
        LoneNodeRefuses,
        /// A node that sees all other members down resolves no names.
        LoneNodeSilent,
        /// Tasks keep their addresses when their node has lost its block to another.
        LostBlockKept,
        /// A node accepts writes without checking their signatures.
        SignaturesIgnored,
        /// Only the latest of several concurrent writes is kept.
        RivalDropped,
        /// The plan ignores the locations of volumes.
        VolumesUnplanned,
        /// A node starts tasks whose volumes are on another node.
        VolumesElsewhere,
        /// A node creates volumes without claiming them.
        VolumesUnclaimed,
        /// A member's address is never updated.
        AddressKept,
        /// A message from a newer release is rejected if it has an additional field.
        NewerRefused,
        /// The format is raised although some members run the previous release.
        RaisedTooEarly,
        /// Removed nodes remain members.
        RemovalIgnored,
        /// A client can overwrite a version that it has not read if that version has the same write count.
        OverwrittenUnread,
        /// Writes that a manager makes after its revocation are accepted.
        CutIgnored,
        /// Workers get keys only for their current tasks.
        StandbyForgotten,
        /// Certificates are never renewed.
        NeverRenewed,
        /// Placement ignores where tasks run, so a failure also moves the tasks of other nodes.
        LocationsIgnored,
        /// Rebalancing ignores the update parallelism.
        RebalancedAtOnce,
        /// Placement ignores the tasks that keep running in pending slots.
        StrandedIgnored,
        /// An update completes although a replica has no node.
        BlockedSlotsIgnored,
        /// A first version counts as working without proof.
        FirstVersionTrusted,
    }
    sequences {
        /// A service that writes to a volume moves like a stateless one, so its old and new tasks overlap.
        WritersOverlap,
        /// A task that has moved stops as soon as its successor is reported as running.
        HandedOverAtOnce,
        /// A task does not wait for the tasks of removed services on the same data.
        RemovedWritersIgnored,
    }
    incidents {
        /// The latest claim of a volume wins, even over an established volume.
        LaterClaimWins,
        /// A changed anonymous volume does not tie its slot.
        AnonymousDataMoved,
        /// The home of a host path does not tie its slot.
        HomesIgnored,
        /// The latest of several concurrent versions of a service wins as a whole.
        LaterServiceWins,
        /// A job's slot starts while its previous task is stopping on another node.
        StoppingJobIgnored,
        /// A job's task is replaced as soon as its daemon is down.
        JobReplacedAtOnce,
        /// A schedule continues from the time of a clock that was in the past.
        PastClockTrusted,
        /// Removing a manager discards all its writes that the removing manager lacks.
        NoWitnesses,
        /// A running task counts with a raised reservation that fits nowhere.
        NewestReservationCounts,
        /// A command may take the room of running tasks.
        RoomTaken,
        /// A node that boots alone acts as if it had seen the others fail.
        DiskTrusted,
        /// A node whose link is down acts as if it had seen the others fail.
        LinkIgnored,
        /// An isolated worker starts all replicas.
        WorkerTakesOver,
        /// A minority takes over jobs and writers to shares.
        MinorityTakesAll,
        /// Only the node that has finished a slot stores that.
        FinishedSlotsNotStored,
        /// The failover delay has no effect.
        FailoverDelayIgnored,
        /// The blocks, reports and keys of removed nodes are kept forever.
        RemovedNodesKept,
        /// A late failure rolls back a version that has worked.
        WorkedVersionRolledBack,
    }
}

#[cfg(feature = "mutations")]
mod switch {
    use core::sync::atomic::{AtomicU8, Ordering};

    /// No mutation has this number.
    const NONE: u8 = u8::MAX;

    static ACTIVE: AtomicU8 = AtomicU8::new(NONE);

    /// Enables one mutation for the whole process, or disables all with `None`.
    pub fn set(mutation: Option<super::Mutation>) {
        ACTIVE.store(mutation.map_or(NONE, |mutation| mutation as u8), Ordering::SeqCst);
    }

    pub(super) fn active() -> u8 {
        ACTIVE.load(Ordering::Relaxed)
    }
}

#[cfg(feature = "mutations")]
pub use switch::set;

/// Returns `true` if this mutation is enabled.
#[cfg(feature = "mutations")]
pub(crate) fn on(mutation: Mutation) -> bool {
    switch::active() == mutation as u8
}

/// Always returns `false`, because this build has no mutations.
#[cfg(not(feature = "mutations"))]
pub(crate) const fn on(_: Mutation) -> bool {
    false
}
