//! Steps: everything that is done to a world, as plain values. A run is its options and its steps, so that it can be
//! written down, replayed, and made smaller.
//!
//! Numbers of nodes are taken modulo the number of nodes there are, so that a plan fits a world of any size.

use serde::{Deserialize, Serialize};

/// One step and when it is done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    /// Milliseconds from the start of the safety phase.
    pub at_ms: u64,
    /// The step.
    #[serde(flatten)]
    pub step: Step,
}

/// A step, which changes something in a world.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum Step {
    /// An operator writes or removes a service; `roll` decides what.
    Write {
        /// Which service.
        service: u64,
        /// At which node, for services that everybody writes.
        node: usize,
        /// Decides between create, update, scale and remove, and with which values.
        roll: u64,
    },
    /// A client writes a service as it had read it the last time, changed, and reads it anew.
    Edit {
        /// Which service; the next one that everybody writes.
        service: u64,
        /// At which node.
        node: usize,
        /// Decides on the change.
        roll: u64,
    },
    /// An operator makes a network, secret or config, or removes it; `roll` decides its id and bytes.
    Object {
        /// The object.
        object: u64,
        /// At which node, for objects that everybody writes.
        node: usize,
        /// Decides what is made.
        roll: u64,
    },
    /// An operator gives a volume up.
    Release {
        /// The volume.
        volume: u64,
        /// At which node.
        node: usize,
    },
    /// An operator writes the spec of a node; `roll` decides between availabilities and labels.
    Want {
        /// The node.
        node: usize,
        /// At which node it is written.
        at: usize,
        /// Decides on the spec.
        roll: u64,
    },
    /// An operator lets a node leave, and brings it back.
    Leave {
        /// The node.
        node: usize,
        /// When it starts again.
        back_ms: u64,
    },
    /// An operator removes a node, up or not. Its machine joins anew, under its name.
    Remove {
        /// The node.
        node: usize,
        /// At which node, if that sees the majority.
        at: usize,
        /// When its machine starts with an empty disk.
        back_ms: u64,
    },
    /// An operator promotes a worker, or demotes a manager.
    Role {
        /// The node.
        node: usize,
        /// At which node.
        at: usize,
    },
    /// An operator rotates the root.
    Rotate {
        /// At which node.
        at: usize,
        /// Whether the old one ends at once, if nothing keeps nodes apart.
        distrust: bool,
    },
    /// An operator gives a secret or config other bytes.
    Rewrite {
        /// The object.
        object: u64,
        /// At which node.
        at: usize,
    },
    /// The network is split: these on one side, the others on the other.
    Split {
        /// One side.
        side: Vec<usize>,
    },
    /// The network is split in halves: the lower numbers, and the others.
    Halve,
    /// Nothing gets from one node to another.
    Cut {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
    },
    /// Two nodes cannot reach each other, while others reach both.
    Sever {
        /// One node.
        a: usize,
        /// The other node.
        b: usize,
    },
    /// What was split, cut and severed is joined.
    Join,
    /// A node goes down, at once or after some of its next actions, and starts again.
    Crash {
        /// The node.
        node: usize,
        /// After how many actions.
        after: u64,
        /// When it starts again.
        down_ms: u64,
        /// Whether the machine loses its power, its containers included.
        power: bool,
    },
    /// A node goes down and comes back several times.
    Flap {
        /// The node.
        node: usize,
        /// How often.
        times: u64,
        /// Time between two starts.
        every_ms: u64,
    },
    /// All nodes are restarted one after the other.
    Roll {
        /// Time between two of them.
        every_ms: u64,
        /// How long each is down.
        down_ms: u64,
    },
    /// A daemon is paused.
    Pause {
        /// The node.
        node: usize,
        /// How long.
        ms: u64,
    },
    /// A node sends, receives and wakes late.
    Slow {
        /// The node.
        node: usize,
        /// The longest delay.
        delay_ms: u64,
        /// How long.
        ms: u64,
    },
    /// Nodes that were kept out until now all join.
    Storm {
        /// The first of them; all after it join too.
        first: usize,
    },
    /// Nodes leave at one moment and come back.
    LeaveAll {
        /// The first of them.
        first: usize,
        /// How many nodes.
        count: usize,
        /// When they start again.
        back_ms: u64,
    },
    /// A machine loses its power and comes back with an empty log.
    LoseDisk {
        /// The node.
        node: usize,
        /// When it starts again.
        down_ms: u64,
    },
    /// A machine loses its power and comes back with another address.
    Readdress {
        /// The node.
        node: usize,
        /// When it starts again.
        down_ms: u64,
    },
    /// A disk takes no more records for a while.
    FillDisk {
        /// The node.
        node: usize,
        /// How long.
        ms: u64,
    },
    /// The next write of a disk cannot be made durable.
    FailSync {
        /// The node.
        node: usize,
    },
    /// Both clocks of a node run fast, or slow.
    Drift {
        /// The node.
        node: usize,
        /// By how much, in millionths.
        ppm: i64,
    },
    /// A wall clock is set to a wrong time.
    SetClock {
        /// The node.
        node: usize,
        /// How far from the true time.
        off_ms: i64,
    },
    /// A running container exits by itself.
    Exit {
        /// Which, modulo their number.
        pick: u64,
        /// With which code.
        code: i32,
    },
    /// A running container will not end before it is killed.
    Hang {
        /// Which, modulo their number.
        pick: u64,
    },
    /// A machine can start no containers.
    Refuse {
        /// The node.
        node: usize,
        /// How long.
        ms: u64,
    },
    /// The binary of a node is replaced, by the released one or by today's. Its containers live on.
    Install {
        /// Whose.
        node: usize,
        /// Whether by the released one.
        released: bool,
    },
    /// A node is set back to an older binary: its log holds an entry of a kind that it does not know.
    Downgrade {
        /// The node.
        node: usize,
    },
    /// A member sends random bytes, in an envelope or not.
    Garbage {
        /// The sender.
        from: usize,
        /// The receiver.
        to: usize,
        /// Decides the bytes.
        roll: u64,
    },
    /// A message that was sent before arrives again.
    Replay {
        /// Which, modulo the number of those remembered.
        pick: u64,
    },
    /// Something harmless happens at a bad moment.
    Poke {
        /// The node.
        node: usize,
        /// Decides what happens.
        roll: u64,
    },
}

impl Step {
    /// Returns `true` if after this a node may not learn of another's task, or forget it.
    pub fn hides_news(&self) -> bool {
        match self {
            Self::Remove { .. }
            | Self::Role { .. }
            | Self::Rotate { .. }
            | Self::Split { .. }
            | Self::Halve
            | Self::Cut { .. }
            | Self::Sever { .. }
            | Self::Crash { .. }
            | Self::Flap { .. }
            | Self::Roll { .. }
            | Self::Pause { .. }
            | Self::Slow { .. }
            | Self::Storm { .. }
            | Self::LeaveAll { .. }
            | Self::LoseDisk { .. }
            | Self::Readdress { .. }
            | Self::FillDisk { .. }
            | Self::FailSync { .. }
            | Self::Install { .. }
            | Self::Downgrade { .. } => true,
            Self::Write { .. }
            | Self::Edit { .. }
            | Self::Object { .. }
            | Self::Rewrite { .. }
            | Self::Release { .. }
            | Self::Want { .. }
            | Self::Leave { .. }
            | Self::Join
            | Self::Drift { .. }
            | Self::SetClock { .. }
            | Self::Exit { .. }
            | Self::Hang { .. }
            | Self::Refuse { .. }
            | Self::Garbage { .. }
            | Self::Replay { .. }
            | Self::Poke { .. } => false,
        }
    }
}
