//! Steps are the plain values that describe everything that happens to a world.
//!
//! A run consists of its options and its steps, so it can be saved, replayed and shrunk. Node indexes are taken modulo
//! the number of nodes, so a script fits a world of any size. A `roll` seeds the random details of a step, and a
//! `pick` selects one of the candidates, modulo their number.

use serde::{Deserialize, Serialize};

use crate::nat::Router;

/// A step and its time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timed {
    /// Milliseconds from the start of the fault phase.
    pub at_ms: u64,
    #[serde(flatten)]
    pub step: Step,
}

/// A command or a fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case", rename_all_fields = "kebab-case", deny_unknown_fields)]
pub enum Step {
    /// An operator creates, updates, rolls back or removes a service. `node` is used only for shared services.
    Write { service: u64, node: usize, roll: u64 },
    /// An operator changes the CPU reservation of a service that is not shared.
    Reserve { service: u64, millicpus: u32 },
    /// A client on `node` writes a change based on its last read of a shared service, and then reads the service
    /// again.
    Edit { service: u64, node: usize, roll: u64 },
    /// An operator creates or removes a network, secret or config. `node` is used only for shared objects.
    Object { object: u64, node: usize, roll: u64 },
    /// An operator on `node` releases a volume.
    Release { volume: u64, node: usize },
    /// An operator on node `at` changes the availability or the labels of `node`.
    Want { node: usize, at: usize, roll: u64 },
    /// A node leaves gracefully and restarts `back_ms` later.
    Leave { node: usize, back_ms: u64 },
    /// An operator on node `at` removes `node`, which may be up. After `back_ms`, the machine joins as a new node with
    /// the same name and an empty disk.
    Remove { node: usize, at: usize, back_ms: u64 },
    /// An operator on node `at` promotes or demotes `node`.
    Role { node: usize, at: usize },
    /// An operator on node `at` rotates the root. With `distrust`, the old root is rejected at once if all nodes
    /// agree.
    Rotate { at: usize, distrust: bool },
    /// An operator on node `at` replaces the contents of a secret or config.
    Rewrite { object: u64, at: usize },
    /// The network is partitioned between `side` and all other nodes.
    Split { side: Vec<usize> },
    /// The network is partitioned between the lower and the upper half of the nodes.
    Halve,
    /// All messages from one node to another are dropped.
    Cut { from: usize, to: usize },
    /// Two nodes cannot reach each other, while other nodes reach both.
    Sever { a: usize, b: usize },
    /// The nodes move into one LAN behind a router. A second router in front of the same nodes makes a double NAT.
    Nat { nodes: Vec<usize>, router: Router },
    /// The router in front of a node gets another public address, or its mappings time out.
    Remap { node: usize },
    /// Every link gets this one-way delay and this loss.
    Degrade { delay_ms: u32, loss_permille: u64 },
    /// The run fails if one of these nodes is declared down during the rest of the fault phase. Operators do not shut
    /// these nodes down, because others may depend on them as relays.
    ExpectUp { nodes: Vec<usize> },
    /// All partitions and broken links are repaired.
    Join,
    /// A daemon crashes after `after` more actions and restarts after `down_ms`. With `power`, its containers die too.
    Crash { node: usize, after: u64, down_ms: u64, power: bool },
    /// A daemon crashes and restarts `times` times, once per `every_ms`.
    Flap { node: usize, times: u64, every_ms: u64 },
    /// All daemons restart, one per `every_ms`. Each is down for `down_ms`.
    Roll { every_ms: u64, down_ms: u64 },
    /// A daemon freezes for `ms`.
    Pause { node: usize, ms: u64 },
    /// For `ms`, a node's messages and timers are delayed by up to `delay_ms`.
    Slow { node: usize, delay_ms: u64, ms: u64 },
    /// All nodes from index `first` on join at once. They have not started before this step.
    Storm { first: usize },
    /// `count` nodes from index `first` on leave at once and restart `back_ms` later.
    LeaveAll { first: usize, count: usize, back_ms: u64 },
    /// A machine loses power and restarts with an empty log.
    LoseDisk { node: usize, down_ms: u64 },
    /// The hypervisor takes a snapshot of a disk.
    SnapshotDisk { node: usize },
    /// A machine loses power and restarts from the snapshot of its disk.
    RevertDisk { node: usize, down_ms: u64 },
    /// An operator on node `at` moves a volume to `node`.
    MoveVolume { volume: u64, node: usize, at: usize },
    /// The health check of a running container fails.
    Unhealthy { pick: u64 },
    /// A machine loses power and restarts with a different address.
    Readdress { node: usize, down_ms: u64 },
    /// A disk is full for `ms`.
    FillDisk { node: usize, ms: u64 },
    /// The next sync of a disk fails.
    FailSync { node: usize },
    /// Both clocks of a node drift by `ppm` parts per million.
    Drift { node: usize, ppm: i64 },
    /// A wall clock is set `off_ms` away from the true time.
    SetClock { node: usize, off_ms: i64 },
    /// A running container exits by itself.
    Exit { pick: u64, code: i32 },
    /// A running container will ignore the stop signal.
    Hang { pick: u64 },
    /// A machine fails to start containers for `ms`.
    Refuse { node: usize, ms: u64 },
    /// A node switches to the released or the current core. Its containers keep running.
    Install { node: usize, released: bool },
    /// A node restarts as if it had been downgraded: its log contains an entry of an unknown kind.
    Downgrade { node: usize },
    /// A member sends random bytes or a forged message.
    Garbage { from: usize, to: usize, roll: u64 },
    /// An earlier message is delivered again.
    Replay { pick: u64 },
    /// A harmless event, such as a spurious timeout, happens at a random time.
    Poke { node: usize, roll: u64 },
}

impl Step {
    /// Returns `true` if this step can make a node miss or forget the report of another node's task.
    pub fn may_hide_reports(&self) -> bool {
        match self {
            Self::Remove { .. }
            | Self::Role { .. }
            | Self::Rotate { .. }
            | Self::Split { .. }
            | Self::Halve
            | Self::Cut { .. }
            | Self::Sever { .. }
            | Self::Nat { .. }
            | Self::Remap { .. }
            | Self::Degrade { .. }
            | Self::Crash { .. }
            | Self::Flap { .. }
            | Self::Roll { .. }
            | Self::Pause { .. }
            | Self::Slow { .. }
            | Self::Storm { .. }
            | Self::LeaveAll { .. }
            | Self::LoseDisk { .. }
            | Self::RevertDisk { .. }
            | Self::Readdress { .. }
            | Self::FillDisk { .. }
            | Self::FailSync { .. }
            | Self::Install { .. }
            | Self::Downgrade { .. } => true,
            Self::Write { .. }
            | Self::Reserve { .. }
            | Self::Edit { .. }
            | Self::Object { .. }
            | Self::Rewrite { .. }
            | Self::Release { .. }
            | Self::Want { .. }
            | Self::Leave { .. }
            | Self::Join
            | Self::ExpectUp { .. }
            | Self::Drift { .. }
            | Self::SetClock { .. }
            | Self::Exit { .. }
            | Self::Hang { .. }
            | Self::SnapshotDisk { .. }
            | Self::MoveVolume { .. }
            | Self::Unhealthy { .. }
            | Self::Refuse { .. }
            | Self::Garbage { .. }
            | Self::Replay { .. }
            | Self::Poke { .. } => false,
        }
    }
}
