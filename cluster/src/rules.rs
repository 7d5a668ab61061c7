//! The rule sets of the releases. See `docs/internals/protocol.md`.

/// The behaviour of one release, named after its format. Each rule set builds on the earlier ones.
///
/// A cluster follows the rules of its active format, so old and new releases agree during a rolling upgrade. Rules are
/// never encoded or hashed: messages, records and digests contain format numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rules {
    /// The first release. Managers share one key, and removed nodes can rejoin.
    #[default]
    V1 = 1,
    /// Adds the role log, per-node keys, lasting removals, shares, verbatim fields and address pools. Managers can
    /// record volumes on other nodes. Placement respects host ports, node conditions and the addresses of a node.
    V5 = 5,
    /// Adds scheduled jobs, volume drivers, image tags, shared host ports, HTTPS and monitoring. Running tasks stay on
    /// their nodes until they are rebalanced, and a writing task stops before its slot moves. Nodes report start
    /// failures, their stability and recovery snapshots.
    V15 = 15,
    /// Adds volume identities, reservations per revision, the merging of concurrent service updates and witnesses of
    /// revocations. Nodes report their standing and forget removed nodes. Anonymous volumes pin their slots.
    V16 = 16,
    /// Writable bind mounts pin their slots, and tasks that need their host are not rebalanced.
    V17 = 17,
    /// Tasks report how they ended, and whether they only stand in for a task on a silent node.
    V18 = 18,
}

impl Rules {
    /// Returns the rules of the first release that reads a format, or the newest rules if the format is unknown.
    ///
    /// The numbers between two releases appear only in encoded values, as the format that a field needs.
    pub const fn of(format: u16) -> Self {
        match format {
            0..=1 => Self::V1,
            2..=5 => Self::V5,
            6..=15 => Self::V15,
            16 => Self::V16,
            17 => Self::V17,
            18.. => Self::V18,
        }
    }

    /// Returns the format of the release that introduced these rules.
    pub const fn format(self) -> u16 {
        self as u16
    }
}
