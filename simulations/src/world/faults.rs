//! Carries out the steps of a script.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::TaskEvent;
use shoal_cluster::crdt::{Actor, Dot, Version};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::node::NodeIntent;
use shoal_cluster::record::Record;
use shoal_cluster::seed::Stream;
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::{Cluster, Command, Input, NodeId, TaskId, clock, wire};

use super::{Event, World};
use crate::checkers;
use crate::checkers::fenced::LEASE;
use crate::daemon::Daemon;
use crate::node::Node;
use crate::step::Step;
use crate::workload::{self, trust};

/// An entry kind that only a newer release would know.
pub(crate) const FUTURE_KIND: u16 = 900;
/// The number of message kinds, which are numbered from 1 (`docs/internals/protocol.md#wire`).
const MESSAGE_KINDS: u64 = 13;
/// The maximum length of a garbage message, in bytes.
const GARBAGE_MAX: u64 = 600;
/// How long a leaving node waits for other nodes to take over its tasks.
const HAND_OVER: Duration = Duration::from_secs(5);
/// How long a leaving node keeps running after it has announced that it leaves.
const GOODBYE: Duration = Duration::from_millis(500);

impl World {
    /// Carries out one step. The step does nothing if its target is gone or down.
    pub(crate) fn step(&mut self, step: &Step) {
        let nodes = self.options.nodes;
        let wrap = |node: usize| node % nodes;
        if step.may_hide_reports() {
            self.hidden_until_us = u64::MAX;
        }

        match *step {
            Step::Write { service, node, roll } => workload::write(self, service, wrap(node), roll),
            Step::Reserve { service, millicpus } => workload::reserve(self, service, millicpus),
            Step::Edit { service, node, roll } => workload::edits::edit(self, service, wrap(node), roll),
            Step::Object { object, node, roll } => workload::objects::write(self, object, wrap(node), roll),
            Step::Release { volume, node } => workload::volumes::release(self, volume, wrap(node)),
            Step::Want { node, at, roll } => workload::update_node(self, wrap(node), wrap(at), roll),
            Step::Leave { node, back_ms } => self.leave(wrap(node), back_ms),
            Step::Remove { node, at, back_ms } => self.remove(wrap(node).max(wrap(1)), self.manager(at), back_ms),
            Step::Role { node, at } => trust::change_role(self, wrap(node), self.manager(at)),
            Step::Rotate { at, distrust } => trust::rotate(self, self.manager(at), distrust),
            Step::Rewrite { object, at } => workload::objects::rewrite(self, object, self.manager(at)),
            Step::Split { ref side } => {
                self.network.split(side.iter().copied().map(wrap).collect());
                self.count("partitions");
            }
            Step::Halve => {
                self.network.split((0..self.nodes.len() / 2).collect());
                self.count("partitions");
            }
            Step::Cut { from, to } => {
                self.network.cut(wrap(from), wrap(to));
                self.count("directions cut");
            }
            Step::Sever { a, b } => {
                self.network.cut(wrap(a), wrap(b));
                self.network.cut(wrap(b), wrap(a));
                self.count("pairs severed");
            }
            Step::Nat { ref nodes, router } => {
                self.network.topology.add_router(&Vec::from_iter(nodes.iter().copied().map(wrap)), router);
            }
            Step::Remap { node } => self.network.topology.remap(wrap(node)),
            Step::Degrade { delay_ms, loss_permille } => self.network.degrade(delay_ms, loss_permille),
            Step::ExpectUp { ref nodes } => self.network.topology.expected_up.extend(nodes.iter().copied().map(wrap)),
            Step::Join => self.network.join(),
            Step::Crash { node, after, down_ms, power } => self.crash(wrap(node), after, down_ms, power),
            Step::Flap { node, times, every_ms } => self.flap(wrap(node), times, every_ms),
            Step::Roll { every_ms, down_ms } => self.roll(every_ms, down_ms),
            Step::Pause { node, ms } => self.pause(wrap(node), ms),
            Step::Slow { node, delay_ms, ms } => {
                self.nodes[wrap(node)].slow = (self.at_us + ms * 1_000, delay_ms * 1_000);
                self.count("nodes slowed");
            }
            Step::Storm { .. } => self.storm(),
            Step::LeaveAll { first, count, back_ms } => {
                for node in first..first + count {
                    self.leave(wrap(node), back_ms);
                }
            }
            // Skip the first node. With an empty disk it would create a new cluster.
            Step::LoseDisk { node, down_ms } => self.lose_disk(wrap(node).max(wrap(1)), down_ms),
            // Skip the first node, because all other nodes have its address as their contact.
            Step::Readdress { node, down_ms } => self.readdress(wrap(node).max(wrap(1)), down_ms),
            Step::FillDisk { node, ms } => {
                self.nodes[wrap(node)].disk.full_until_us = self.at_us + ms * 1_000;
                self.count("disks filled");
            }
            Step::FailSync { node } => self.nodes[wrap(node)].disk.sync_fails = true,
            Step::Drift { node, ppm } => self.drift(wrap(node), ppm),
            Step::SetClock { node, off_ms } => {
                self.nodes[wrap(node)].clock.set(off_ms);
                self.ledger.has_set_clock = true;
                self.count("wall clocks set");
            }
            Step::Exit { pick, code } => self.exit(pick, code),
            Step::SnapshotDisk { node } => self.nodes[wrap(node)].disk.save_image(),
            Step::RevertDisk { node, down_ms } => self.revert_disk(wrap(node), down_ms),
            Step::MoveVolume { volume, node, at } => workload::volumes::place(self, volume, wrap(node), at),
            Step::Unhealthy { pick } => self.fail_health_check(pick),
            Step::Hang { pick } => self.hang(pick),
            Step::Refuse { node, ms } => self.nodes[wrap(node)].refuses_until_us = self.at_us + ms * 1_000,
            Step::Install { node, released } => self.install(wrap(node), released),
            Step::Downgrade { node } => self.downgrade(wrap(node)),
            Step::Garbage { from, to, roll } => self.garble(wrap(from), wrap(to), roll),
            Step::Replay { pick } => self.replay(pick),
            Step::Poke { node, roll } => self.poke(wrap(node), roll),
        }
    }

    /// Cuts a machine's power until the world heals.
    pub(crate) fn unplug(&mut self, node: usize) {
        self.stop_node(node, true);
        self.nodes[node].unplugged = true;
    }

    /// Kills a daemon and restarts it after `down`. Its containers keep running.
    pub(crate) fn kill(&mut self, node: usize, down: Duration) {
        self.stop_node(node, false);
        self.queue_at(down, Event::Restart { node });
    }

    /// Disconnects a machine in a way that its daemon can see, or connects all machines again.
    pub(crate) fn set_link_down(&mut self, node: usize, is_down: bool) {
        if is_down {
            self.network.split([node].into());
        } else {
            self.network.join();
        }
        self.input(node, Input::LinkDown(is_down));
    }

    /// The checkers rely on the disk of the first node.
    fn revert_disk(&mut self, node: usize, down_ms: u64) {
        if node > 0
            && let Some(image) = self.nodes[node].disk.take_image()
        {
            self.lose_disk(node, down_ms);
            let machine = &mut self.nodes[node];
            machine.disk.revert(image, machine.begun);
            self.count("disks reverted");
        }
    }

    fn fail_health_check(&mut self, pick: u64) {
        if let Some((node, id)) = self.pick_container(pick)
            && self.nodes[node].is_responsive(self.at_us)
        {
            self.input(node, Input::Task(TaskEvent::Unhealthy(id)));
            self.queue_at(Duration::from_millis(20), Event::Ended { node, id, exit_code: Some(143), error: "" });
            self.count("containers that became unhealthy");
        }
    }

    fn lose_disk(&mut self, node: usize, down_ms: u64) {
        if let Err(what) = checkers::copies::check(self, node) {
            self.ledger.violations.push(format!("copies: node {node} {what}"));
        }

        workload::forget_unshared(self, node);
        self.stop_node(node, true);
        self.nodes[node].disk.lose();
        self.watch.removed.lost(node);
        self.nodes[node].lost_us = self.at_us;
        self.nodes[node].sent_incarnation = 0;
        self.ledger.has_lost_log = true;
        self.count("disks lost");

        self.queue_at(Duration::from_millis(down_ms), Event::Restart { node });
    }

    /// Removes a node. If there are fenced services, only a node with the majority does so, because the services could
    /// otherwise run twice.
    fn remove(&mut self, node: usize, at: usize, back_ms: u64) {
        let id = self.nodes[node].id;
        let is_responsive = self.nodes[at].is_responsive(self.at_us);
        let may = self.nodes[at].core().is_some_and(is_safe);
        if node != at && is_responsive && may && self.nodes[node].removed_at.is_none() {
            let command = Command::RemoveNode { node: id, force: true };
            let answer = trust::revoke(self, node, at, command);
            // If the daemon died before it responded, the operator checks whether the node is still listed.
            if answer.map_or_else(|| has_removed(&self.nodes[at], &id), |answer| answer.is_ok()) {
                self.count("nodes removed");
                self.nodes[node].removed_at = Some((at, self.at_us));
                self.queue_at(Duration::from_millis(back_ms), Event::RejoinAsNewNode { node });
            }
        }
    }

    /// Lets the machine of a removed node join as a new node with the same name.
    pub(super) fn rejoin_as_new_node(&mut self, node: usize) {
        let Some((at, since_us)) = self.nodes[node].removed_at.take() else { return };
        if let Err(what) = checkers::outsiders::check(self, node, since_us) {
            self.ledger.violations.push(format!("outsiders: node {node} {what}"));
        }

        workload::forget_unshared(self, node);
        self.stop_node(node, true);
        self.watch.removed.lost(node);
        self.nodes[node].lost_us = self.at_us;

        // The first node is everyone's contact, unless it is the node that was removed.
        let contact = &self.nodes[if node == 0 { at } else { 0 }];
        let contact = (contact.id, contact.address());
        self.index.remove(&self.nodes[node].id);
        self.nodes[node].renew(contact);
        // The cluster does not admit a release that cannot read the format in force.
        self.nodes[node].is_released &= self.may_downgrade();
        if self.nodes[node].is_released {
            self.latecomers.insert(self.nodes[node].id);
        }
        self.index.insert(self.nodes[node].id, node);
        self.ledger.has_lost_log = true;
        self.count("removed machines that joined again");
        self.queue_at(Duration::ZERO, Event::Restart { node });
    }

    /// Switches a machine off, and lets a new machine join through the first node in its place.
    pub(crate) fn replace_machine(&mut self, node: usize) {
        self.stop_node(node, true);
        let contact = (self.nodes[0].id, self.nodes[0].address());
        self.index.remove(&self.nodes[node].id);
        self.nodes[node].renew(contact);
        self.index.insert(self.nodes[node].id, node);
        self.queue_at(Duration::ZERO, Event::Restart { node });
    }

    fn readdress(&mut self, node: usize, down_ms: u64) {
        self.stop_node(node, true);
        self.nodes[node].readdress();
        self.count("nodes with another address");
        self.queue_at(Duration::from_millis(down_ms), Event::Restart { node });
    }

    fn drift(&mut self, node: usize, ppm: i64) {
        let at_us = self.at_us;
        self.nodes[node].clock.drift(at_us, ppm);
        self.nodes[node].timer_us = None;
        self.queue_timer(node);
        self.count("clocks that drift");
    }

    fn exit(&mut self, pick: u64, code: i32) {
        if let Some((node, id)) = self.pick_container(pick) {
            self.end_container(node, id, code);
        }
    }

    /// Makes a container exit by itself.
    pub(crate) fn end_container(&mut self, node: usize, id: TaskId, code: i32) {
        self.queue_at(Duration::ZERO, Event::Ended { node, id, exit_code: Some(code), error: "" });
        self.count("containers that exited by themselves");
    }

    fn hang(&mut self, pick: u64) {
        if let Some((node, id)) = self.pick_container(pick) {
            self.nodes[node].containers.hang(&id);
            self.count("containers that hang");
        }
    }

    fn garble(&mut self, from: usize, to: usize, roll: u64) {
        if from != to && self.nodes[from].is_up() {
            let forgery = if roll.is_multiple_of(2) { self.forge(from, roll >> 1) } else { None };
            self.send_bytes(from, to, forgery.unwrap_or_else(|| garbage(roll)));
            self.count("hostile messages");
        }
    }

    fn replay(&mut self, pick: u64) {
        let place = pick as usize % self.remembered.len().max(1);
        if let Some((from, to, bytes)) = self.remembered.get(place).cloned() {
            self.send_bytes(from, to, bytes);
            self.count("messages replayed");
        }
    }

    fn crash(&mut self, node: usize, after: u64, down_ms: u64, power: bool) {
        if !self.nodes[node].is_up() {
            return;
        }

        if after == 0 {
            self.stop_node(node, power);
        } else {
            self.nodes[node].crash_in = Some((after, power));
        }
        self.queue_at(Duration::from_millis(down_ms), Event::Restart { node });
    }

    fn flap(&mut self, node: usize, times: u64, every_ms: u64) {
        self.count("nodes that flap");
        for turn in 0..times {
            let at = Duration::from_millis(turn * every_ms);
            self.queue_at(at, Event::Stop { node, power: false });
            self.queue_at(at + Duration::from_millis(every_ms / 2), Event::Restart { node });
        }
    }

    fn roll(&mut self, every_ms: u64, down_ms: u64) {
        for node in 0..self.nodes.len() {
            let at = Duration::from_millis(node as u64 * every_ms);
            self.queue_at(at, Event::Stop { node, power: false });
            self.queue_at(at + Duration::from_millis(down_ms), Event::Restart { node });
        }
    }

    fn pause(&mut self, node: usize, ms: u64) {
        if self.nodes[node].is_up() && self.nodes[node].paused_until_us <= self.at_us {
            self.nodes[node].paused_until_us = self.at_us + ms * 1_000;
            self.queue_at(Duration::from_millis(ms), Event::Resume { node });
            if Duration::from_millis(ms) > LEASE {
                let Node { run, paused_until_us, .. } = self.nodes[node];
                self.queue_at(LEASE, Event::Lease { node, run, paused_until_us });
            }
            self.count("nodes paused");
        }
    }

    fn storm(&mut self) {
        for node in std::mem::take(&mut self.kept_out) {
            self.queue_at(Duration::ZERO, Event::Restart { node });
            self.count("nodes that joined in a storm");
        }
    }

    /// Makes a node hand over its tasks, and schedules its departure.
    fn leave(&mut self, node: usize, back_ms: u64) {
        if self.network.topology.expected_up.contains(&node) {
            return;
        }

        if self.nodes[node].is_responsive(self.at_us) && self.nodes.iter().filter(|node| node.is_up()).count() > 1 {
            let _answered = self.command(node, Command::HandOver);
            self.queue_at(HAND_OVER, Event::Leave { node, back_ms });
        }
    }

    /// Makes a node announce that it leaves. The machine and its containers stop shortly afterwards.
    pub(super) fn announce_leave(&mut self, node: usize, back_ms: u64) {
        if self.nodes[node].is_up() && !self.healed {
            // A paused node is stopped without an announcement.
            if self.nodes[node].is_responsive(self.at_us) {
                let _answered = self.command(node, Command::Leave);
                self.count("nodes that left");
            }
            self.queue_at(GOODBYE, Event::Stop { node, power: true });
            self.queue_at(GOODBYE + Duration::from_millis(back_ms), Event::Restart { node });
        }
    }

    /// Simulates a downgrade. The node's log gets an entry of a kind that the node does not know, and the node
    /// announces an older plan version.
    fn downgrade(&mut self, node: usize) {
        // Only managers may write entries of unknown kinds.
        if !self.nodes[node].is_up() || !self.is_manager(node) {
            return;
        }

        self.stop_node(node, false);
        let at_us = self.at_us;
        let machine = &mut self.nodes[node];
        machine.install(true);

        let actor = Actor { node: machine.id, epoch: machine.disk.starts() };
        let counter = 1 + last_counter(machine.disk.records(), actor);
        let wall_ms = machine.now(at_us).wall_ms;
        let entry = Entry {
            key: Key { kind: FUTURE_KIND, name: format!("node{node}-{counter}") },
            version: Version {
                dot: Dot::new(actor, counter),
                context: shoal_cluster::crdt::Context::default(),
                stamp: clock::Stamp { wall_ms, logical: 0 },
                value: Some(vec![1, 2, 3]),
                proof: AuthorProof::default(),
            },
        };

        let entry = entry.signed(&HashSigner::Manager);
        let written = machine.disk.append(at_us, vec![Record::Entry(entry).encode()]);
        // A write that failed to sync may still be on the disk.
        self.ledger.future_entries.1 += 1;
        if written.is_ok() {
            self.ledger.future_entries.0 += 1;
            self.count("nodes set back to an older binary");
        }
        self.queue_at(Duration::from_millis(100), Event::Restart { node });
    }

    /// Triggers an event that must be harmless at any moment.
    fn poke(&mut self, node: usize, roll: u64) {
        if !self.nodes[node].is_responsive(self.at_us) {
            return;
        }

        self.count("pokes");
        let peer = (roll >> 8) as usize % self.nodes.len();
        match roll % 5 {
            0 => self.input(node, Input::Timeout),
            1 => {
                for _ in 0..3 {
                    self.input(node, Input::Timeout);
                }
            }
            2 => self.compact_now(node),
            3 if peer != node && self.network.connected(node, peer) => {
                self.input(node, Input::PeerLost(self.nodes[peer].id));
                self.input(node, Input::PeerConnected(self.nodes[peer].id));
            }
            _ => {
                if let Some(Daemon::Current(core)) = &mut self.nodes[node].daemon {
                    core.views();
                }
            }
        }
    }

    fn pick_container(&self, pick: u64) -> Option<(usize, TaskId)> {
        let running: Vec<(usize, TaskId)> = self
            .nodes
            .iter()
            .enumerate()
            .flat_map(|(node, machine)| machine.containers.running().map(move |order| (node, order.id)))
            .collect();
        running.get(pick as usize % running.len().max(1)).copied()
    }
}

/// Returns `true` if removing a node on this core cannot make a fenced service run twice.
fn is_safe(core: &Cluster) -> bool {
    core.membership().has_majority() || !core.intent().services().any(|service| service.spec.is_fenced())
}

/// Returns `true` if a machine has stored its own removal of a node.
fn has_removed(machine: &Node, node: &NodeId) -> bool {
    let key = Key::node(node);
    let entries = checkers::removed::entries(machine.disk.records()).into_iter();
    let own = entries.filter(|entry| entry.key == key && entry.version.dot.actor.node == machine.id);

    let mut values = own.filter_map(|entry| entry.version.value);
    values.any(|value| wire::decode::<NodeIntent>(&value).is_ok_and(|node| node.removed))
}

/// Returns the highest write counter of an actor in a log.
fn last_counter(records: &[Vec<u8>], actor: Actor) -> u64 {
    let counters = records.iter().filter_map(|record| match Record::decode(record).ok()? {
        Record::Entry(entry) if entry.version.dot.actor == actor => Some(entry.version.dot.counter),
        Record::Vector(known) => known.into_iter().find(|(known, _)| *known == actor).map(|(_, counter)| counter),
        Record::Start(_)
        | Record::Entry(_)
        | Record::Member(_)
        | Record::Collected(_)
        | Record::Gone(_)
        | Record::Attempts(..)
        | Record::Absence(_)
        | Record::ConfirmedOff(_)
        | Record::StoppedSlots(_) => None,
    });
    counters.max().unwrap_or(0)
}

/// Returns bytes that no core would send: noise, noise in a valid envelope, or a message of an unknown kind.
fn garbage(roll: u64) -> Vec<u8> {
    let mut random = Stream::new(&[7; 32], &format!("garbage {roll}"));
    let length = random.below(GARBAGE_MAX) as usize;
    let noise: Vec<u8> = (0..length).map(|_| random.next() as u8).collect();
    match random.below(3) {
        0 => noise,
        1 => wire::encode(&(wire::WIRE_VERSION, 1 + random.below(MESSAGE_KINDS) as u16, noise)),
        _ => wire::encode(&(wire::WIRE_VERSION + 1, 70 + random.below(10) as u16, noise)),
    }
}

/// Returns the nodes that start only when a join storm lets them in.
pub(crate) fn kept_out<'a>(steps: impl Iterator<Item = &'a Step>, nodes: usize) -> BTreeSet<usize> {
    let first = steps.filter_map(|step| if let Step::Storm { first } = step { Some((*first).max(1)) } else { None });
    first.min().map_or_default(|first| (first..nodes).collect())
}
