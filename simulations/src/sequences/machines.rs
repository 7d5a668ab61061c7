//! A model of the machines: which of them run, which reach each other, and what each can know.

use std::hash::{Hash, Hasher};

use super::nodes::{NODES_MAX, Nodes};
use super::requests::Requests;
use super::sequence::Layout;

/// How long a machine may still act on a situation that has ended, in microseconds.
const LAG_US: u64 = 15_000_000;
/// How long a machine needs to notice that another has come or gone.
pub(super) const NOTICE_US: u64 = 1_500_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Power {
    /// The machine has not joined yet.
    Absent,
    On,
    ShuttingDown,
    Off,
}

/// How the previous daemon of a machine has ended. Each way loses other state, which no command may show.
#[derive(Clone, Copy, Debug, Hash)]
pub(super) enum Ending {
    Killed,
    ShutDown,
    PowerCut,
}

/// Orders the requests of two machines. After a partition, the majority's outcomes take precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    commands: u32,
    outcomes_with_majority: u32,
    outcomes: u32,
}

#[derive(Clone, Debug)]
struct Machine {
    state: State,
    requests: Requests,
    version: Version,
    /// The requests that the machine had before, and until when it may act on them.
    earlier: Option<(Requests, u64)>,
    booted_us: u64,
    /// From when and until when the machine is paused or restarts its daemon.
    silent_since_us: u64,
    silent_until_us: u64,
    /// Until when the machine may stop fenced tasks, and writers to a share.
    lacks_majority_until_us: u64,
    outnumbered_until_us: u64,
}

#[derive(Clone, Copy, Debug, Hash)]
struct State {
    power: Power,
    ending: Option<Ending>,
    is_manager: bool,
    /// Whether the machine counts towards the majority. A new machine does so once it has reached a majority.
    counts: bool,
    /// Whether the machine has had a majority since its daemon started.
    had_majority: bool,
    /// The missing machines whose shutdown this daemon has seen.
    announced: Nodes,
    /// The machines that were off when the operator ran `failover now` here, and have not booted since.
    confirmed: Nodes,
    /// Whether the current daemon has received that command.
    is_confirmation_recent: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Machines {
    machines: Vec<Machine>,
    /// The machines on one side of the partition.
    pub(super) cut_off: Nodes,
    /// Whether a machine has booted behind a partition after `failover now`.
    pub(super) is_confirmation_false: bool,
    /// When a machine last booted, stopped, fell silent, was cut off or was connected.
    pub(super) changed_us: u64,
}

impl Machines {
    pub(super) fn new(layout: Layout) -> Self {
        let machine = |node| Machine {
            state: State {
                power: if node < layout.nodes() { Power::On } else { Power::Absent },
                ending: None,
                is_manager: node < NODES_MAX - layout.workers(),
                counts: node < layout.nodes(),
                had_majority: false,
                announced: Nodes::NONE,
                confirmed: Nodes::NONE,
                is_confirmation_recent: false,
            },
            requests: Requests::new(),
            version: Version::default(),
            booted_us: 0,
            earlier: None,
            silent_since_us: 0,
            silent_until_us: 0,
            lacks_majority_until_us: 0,
            outnumbered_until_us: 0,
        };

        let machines = (0..NODES_MAX).map(machine).collect();
        Self { machines, cut_off: Nodes::NONE, is_confirmation_false: false, changed_us: 0 }
    }

    fn select(&self, holds: impl Fn(&State) -> bool) -> Nodes {
        (0..NODES_MAX).filter(|node| holds(&self.machines[*node].state)).collect()
    }

    pub(super) fn with_power(&self, power: Power) -> Nodes {
        self.select(|state| state.power == power)
    }

    pub(super) fn running(&self) -> Nodes {
        self.with_power(Power::On) | self.with_power(Power::ShuttingDown)
    }

    pub(super) fn managers(&self) -> Nodes {
        self.select(|state| state.is_manager)
    }

    pub(super) fn counting(&self) -> Nodes {
        self.select(|state| state.counts)
    }

    pub(super) fn is_silent(&self, node: usize, now_us: u64) -> bool {
        now_us < self.machines[node].silent_until_us
    }

    /// Returns `true` if a machine has booted after another machine last fell silent.
    pub(super) fn has_booted_since_silence_of(&self, node: usize, other: usize) -> bool {
        self.machines[node].booted_us >= self.machines[other].silent_since_us
    }

    pub(super) fn has_just_booted(&self, node: usize, now_us: u64) -> bool {
        now_us < self.machines[node].booted_us + NOTICE_US
    }

    /// Returns the machines that are on and answer at once.
    pub(super) fn responsive(&self, now_us: u64) -> Nodes {
        self.with_power(Power::On).iter().filter(|node| !self.is_silent(*node, now_us)).collect()
    }

    /// Returns the running machines that a machine reaches. A short silence does not change that.
    pub(super) fn side(&self, node: usize) -> Nodes {
        if self.cut_off.contains(node) { self.running() & self.cut_off } else { self.running() - self.cut_off }
    }

    pub(super) fn sides(&self) -> impl Iterator<Item = Nodes> + use<> {
        [self.running() & self.cut_off, self.running() - self.cut_off].into_iter().filter(|side| !side.is_empty())
    }

    /// Returns the members of the cluster, as far as a machine knows.
    pub(super) fn members(&self, node: usize) -> Nodes {
        self.select(|state| state.power != Power::Absent) - self.requests(node).removed
    }

    pub(super) fn missing(&self, node: usize) -> Nodes {
        self.members(node) - self.side(node)
    }

    /// Returns `true` if a machine reaches more than half of the members, or half if it has seen the rest shut down.
    pub(super) fn has_majority(&self, node: usize) -> bool {
        let reached = (self.side(node) & self.counting()).len();
        let missing = self.missing(node) & self.counting();
        reached > missing.len() || (reached == missing.len() && self.machines[node].state.announced.includes(missing))
    }

    /// Returns `true` if the operator has told a machine's side that all missing members are off.
    pub(super) fn is_confirmed(&self, node: usize) -> bool {
        !self.confirming(node).is_empty()
    }

    /// Like [`Self::is_confirmed`], but the daemon that received the command must still be running.
    pub(super) fn is_confirmed_recently(&self, node: usize) -> bool {
        !(self.confirming(node) & self.select(|state| state.is_confirmation_recent)).is_empty()
    }

    fn confirming(&self, node: usize) -> Nodes {
        let missing = self.missing(node);
        self.side(node) & self.select(|state| !missing.is_empty() && state.confirmed.includes(missing))
    }

    pub(super) fn had_majority(&self, node: usize) -> bool {
        self.machines[node].state.had_majority
    }

    /// Returns `true` if the missing members could start a fenced task, or could a moment ago.
    pub(super) fn lacked_majority(&self, node: usize, now_us: u64) -> bool {
        now_us < self.machines[node].lacks_majority_until_us
    }

    /// Returns `true` if the missing members could start a writer to a share, or could a moment ago.
    pub(super) fn was_outnumbered(&self, node: usize, now_us: u64) -> bool {
        now_us < self.machines[node].outnumbered_until_us
    }

    pub(super) fn requests(&self, node: usize) -> &Requests {
        &self.machines[node].requests
    }

    /// Returns the requests on which a machine may act now. News needs a moment to arrive.
    pub(super) fn recent_requests(&self, node: usize, now_us: u64) -> impl Iterator<Item = &Requests> {
        let machine = &self.machines[node];
        let earlier = machine.earlier.iter().filter(move |(_, until_us)| now_us < *until_us);
        earlier.map(|(requests, _)| requests).chain([&machine.requests])
    }

    /// Records a command that a manager has accepted.
    pub(super) fn request(&mut self, node: usize, now_us: u64, change: impl FnOnce(&mut Requests)) {
        let machine = &mut self.machines[node];
        machine.earlier = Some((machine.requests.clone(), now_us + LAG_US));
        change(&mut machine.requests);
        machine.version = Version { commands: machine.version.commands + 1, ..Version::default() };
        self.advance(now_us);
    }

    /// Records the outcome of earlier commands on a manager's side.
    pub(super) fn conclude(&mut self, node: usize, change: impl FnOnce(&mut Requests)) {
        let Machine { mut requests, mut version, .. } = self.machines[node].clone();
        change(&mut requests);
        version.outcomes_with_majority += u32::from(self.has_majority(node));
        version.outcomes += 1;
        for other in self.side(node).iter() {
            self.machines[other].requests = requests.clone();
            self.machines[other].version = version;
        }
    }

    /// Lets the machines learn what their neighbours know. Call this before and after each change.
    pub(super) fn advance(&mut self, now_us: u64) {
        for node in self.running().iter() {
            let side = self.side(node);
            let newest = side.iter().max_by_key(|other| self.machines[*other].version).unwrap_or(node);
            if self.machines[newest].version > self.machines[node].version {
                let Machine { requests, version, .. } = self.machines[newest].clone();
                let machine = &mut self.machines[node];
                machine.earlier = Some((std::mem::replace(&mut machine.requests, requests), now_us + LAG_US));
                machine.version = version;
            }

            if side.iter().any(|other| self.has_majority(other)) {
                self.machines[node].state.counts = true;
            }

            let has_majority = self.has_majority(node);
            let is_outnumbered = self.missing(node).len() > (side & self.counting()).len() && !self.is_confirmed(node);
            let machine = &mut self.machines[node];
            machine.state.announced = machine.state.announced - side;
            if !has_majority {
                machine.lacks_majority_until_us = now_us + LAG_US;
            }
            if is_outnumbered && !has_majority {
                machine.outnumbered_until_us = now_us + LAG_US;
            }
        }
    }

    /// Records which daemons have a majority in a quiet cluster. A daemon can miss a brief majority.
    pub(super) fn note_majorities(&mut self) {
        for node in self.running().iter() {
            self.machines[node].state.had_majority |= self.has_majority(node);
        }
    }

    /// Records the power of a machine, if it has changed.
    pub(super) fn set_power(&mut self, node: usize, power: Power, now_us: u64) {
        let before = std::mem::replace(&mut self.machines[node].state.power, power);
        if before == power || power == Power::ShuttingDown {
            return;
        }

        self.changed_us = now_us;
        if power == Power::On {
            self.machines[node].booted_us = now_us;
            self.boot(node);
        } else if before == Power::ShuttingDown {
            self.end_daemon(node, Ending::ShutDown);
            for witness in (self.side(node) & self.responsive(now_us) & self.counting()).iter() {
                let state = &mut self.machines[witness].state;
                state.announced = state.announced | Nodes::one(node);
            }
        }
    }

    /// Switches a machine off without an announcement, even if it was shutting down.
    pub(super) fn cut_power(&mut self, node: usize, now_us: u64) {
        self.machines[node].state.power = Power::Off;
        self.end_daemon(node, Ending::PowerCut);
        self.changed_us = now_us;
    }

    fn boot(&mut self, node: usize) {
        let side = self.side(node);
        for (other, machine) in self.machines.iter_mut().enumerate() {
            self.is_confirmation_false |= machine.state.confirmed.contains(node) && !side.contains(other);
            machine.state.confirmed = machine.state.confirmed - Nodes::one(node);
        }
    }

    /// Forgets what only a machine's daemon knew for certain.
    pub(super) fn end_daemon(&mut self, node: usize, ending: Ending) {
        let state = &mut self.machines[node].state;
        state.ending = Some(ending);
        state.had_majority = false;
        state.announced = Nodes::NONE;
        state.is_confirmation_recent = false;
    }

    pub(super) fn silence(&mut self, node: usize, now_us: u64, until_us: u64) {
        self.machines[node].silent_since_us = now_us;
        // Overlapping pauses of two machines add up, and can last longer than the lease of a fenced task.
        let side = self.side(node);
        if side.len() == 2 && (side - Nodes::one(node)).iter().all(|other| self.is_silent(other, now_us)) {
            for member in side.iter() {
                self.machines[member].lacks_majority_until_us = until_us + LAG_US;
            }
        }

        self.machines[node].silent_until_us = until_us;
        self.changed_us = until_us;
    }

    /// Records `failover now`.
    pub(super) fn confirm(&mut self, node: usize) {
        let missing = self.missing(node);
        let state = &mut self.machines[node].state;
        state.confirmed = missing;
        state.is_confirmation_recent = true;
    }
}

/// Leaves out the times, which no longer matter in a quiet cluster.
impl Hash for Machines {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        (self.cut_off, self.is_confirmation_false).hash(hasher);
        for machine in &self.machines {
            (machine.state, &machine.requests).hash(hasher);
        }
    }
}
