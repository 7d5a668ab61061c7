//! The driver of each simulated node.
//!
//! Like the real driver, it passes an input to the core and carries out the resulting actions. It first makes all
//! records durable with one sync, and then carries out the other actions in order. A node may crash between any two
//! actions.

use std::time::Duration;

use shoal_cluster::intent::key::Kind;
use shoal_cluster::limits::MESSAGE_BYTES_MAX;
use shoal_cluster::record::Record;
use shoal_cluster::{Action, Cluster, Input, NodeId, wire};

use super::{Event, REMEMBERED, RETRY, World};
use crate::checkers::{outcomes, overruled, removed};
use crate::options::{Fault, Sabotage};

/// The message kinds that carry entries and reports: ranges, pushes, repairs and deltas.
const DELTA_KINDS: [u16; 4] = [4, 5, 7, 13];

/// With mixed versions, one in this many machines sends messages as a future release would.
const NEWER_OF: usize = 3;

impl World {
    pub(super) fn deliver(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        if !self.nodes[to].is_up() || !self.network.passes(from, to) || !self.handshake(from, to) {
            return;
        }

        self.trace.record(self.at_us, to, "deliver", &bytes);
        self.count("messages delivered");
        if self.network.connect(from, to) {
            self.input(to, Input::PeerConnected(self.nodes[from].id));
            if self.nodes[from].is_responsive(self.at_us) {
                self.input(from, Input::PeerConnected(self.nodes[to].id));
            }
        }

        if self.sabotaged(to, Sabotage::DropDeltas) && carries_deltas(&bytes) {
            return;
        }
        self.input(to, Input::Received { from: self.nodes[from].id, message: bytes });
    }

    pub(super) fn timer(&mut self, node: usize, run: u64) {
        if self.nodes[node].run == run && self.nodes[node].timer_us.is_some_and(|due| due <= self.at_us) {
            self.nodes[node].timer_us = None;
            self.input(node, Input::Timeout);
        }
    }

    /// Passes an input to a node's core, if the node is up, and carries out the resulting actions.
    pub(super) fn input(&mut self, node: usize, input: Input) {
        let now = self.nodes[node].now(self.at_us);
        if let Some(daemon) = self.nodes[node].daemon.as_mut() {
            daemon.handle(now, input);
            self.drain(node);
        }
    }

    /// Carries out a core's actions and queues its next timeout. Stops early if the node crashes.
    pub(super) fn drain(&mut self, node: usize) {
        loop {
            let Some(daemon) = self.nodes[node].daemon.as_mut() else { return };
            let mut records = Vec::new();
            let mut others = Vec::new();
            while let Some(action) = daemon.poll() {
                match action {
                    Action::Persist(record) => records.push(record),
                    Action::Send { .. } | Action::Task(_) | Action::Notify(_) => others.push(action),
                }
            }
            if records.is_empty() && others.is_empty() {
                break;
            }

            self.note_verdicts(node, &records);
            if !self.persist(node, records) {
                return;
            }
            for action in others {
                if self.crashes_now(node) {
                    return;
                }
                self.carry_out(node, action);
            }
        }

        if let Some(daemon) = &self.nodes[node].daemon {
            let incarnation = daemon.incarnation();
            self.nodes[node].sent_incarnation = incarnation;
        }
        if let Some(core) = self.nodes[node].core().filter(|core| core.intent().role_log().revoked().next().is_some()) {
            self.ledger.note_revoked(core);
        }

        if let Some((drift, core)) = self.watch.drift.as_mut().zip(self.nodes[node].core()) {
            drift.observe(core);
        }

        self.print_changes(node);
        self.update_certificate(node);
        self.compact(node);
        self.queue_timer(node);
        self.check_host_paths(node);
    }

    /// Records the verdicts that a node makes durable, if a rollout is watched.
    fn note_verdicts(&mut self, node: usize, records: &[Vec<u8>]) {
        let Some((id, ..)) = self.noted else { return };
        let verdict = |record: &Vec<u8>| match Record::decode(record) {
            Ok(Record::Entry(entry)) => entry.key.kind() == Some(Kind::Verdict),
            Ok(_) | Err(_) => false,
        };
        if records.iter().any(verdict) {
            self.note(node, id);
        }
    }

    /// Makes a batch durable. Returns `false` if the daemon crashed or stopped instead.
    fn persist(&mut self, node: usize, records: Vec<Vec<u8>>) -> bool {
        // This comes first, because a write that a crash tears can still reach the disk.
        let entries = removed::entries(&records);
        outcomes::written(self, node, &entries);

        for record in &records {
            self.trace.record(self.at_us, node, "persist", record);
            if self.crashes_now(node) {
                if self.options.has(Fault::TornWrite) {
                    self.count("writes torn by a crash");
                    self.nodes[node].disk.tear(records);
                }
                return false;
            }
        }

        overruled::note_collected(self, node, &records);
        if records.is_empty() || self.nodes[node].disk.append(self.at_us, records).is_ok() {
            self.watch.done.stored(&self.nodes[node], &entries);
            self.watch.witnessed.stored(self.at_us, &self.nodes[node], self.nodes[0].id, &entries);
            overruled::note_successors(self, &entries);
            removed::stored(self, node, entries);
            return true;
        }

        self.count("daemons stopped by their disk");
        self.stop_node(node, false);
        self.queue_at(RETRY, Event::Restart { node });
        false
    }

    /// Counts down to a scheduled crash. Returns `true` if the node has just crashed.
    fn crashes_now(&mut self, node: usize) -> bool {
        let Some((left, power)) = self.nodes[node].crash_in else { return false };
        if left > 1 {
            self.nodes[node].crash_in = Some((left - 1, power));
            return false;
        }
        self.stop_node(node, power);
        true
    }

    fn carry_out(&mut self, node: usize, action: Action) {
        match action {
            // `drain` has already persisted the whole batch.
            Action::Persist(_) => {}
            Action::Send { to, message } => self.send(node, to, message),
            Action::Task(command) => self.task(node, command),
            Action::Notify(event) => {
                self.trace.record(self.at_us, node, "notify", format!("{event:?}").as_bytes());
                if matches!(event, shoal_cluster::Event::NodeSuspect(_)) {
                    self.begin_host_check(node);
                }
                if let shoal_cluster::Event::NodeDown(id) = &event
                    && let Some(down) =
                        self.index.get(id).filter(|down| self.network.topology.expected_up.contains(down))
                {
                    let at_ms = self.at_us / 1_000;
                    self.ledger.violations.push(format!("node {node} falsely declared node {down} down at {at_ms} ms"));
                }
                if let shoal_cluster::Event::FormatRaised(format) = event {
                    self.note_raise(node, format);
                }
                if matches!(event, shoal_cluster::Event::BlockLost { .. }) {
                    self.count("IPv4 blocks lost to another node");
                }
            }
        }
    }

    fn send(&mut self, from: usize, to: NodeId, message: Vec<u8>) {
        assert!(message.len() <= MESSAGE_BYTES_MAX, "the core respects its own message size limit");
        let Some(&to) = self.index.get(&to) else { return };
        let is_newer = self.options.has(Fault::MixedVersions) && from.is_multiple_of(NEWER_OF);
        self.send_bytes(from, to, if is_newer { newer(&message) } else { message });
    }

    /// Sends bytes on behalf of a core or a hostile member.
    pub(super) fn send_bytes(&mut self, from: usize, to: usize, message: Vec<u8>) {
        if self.options.has(Fault::Hostile) && !self.healed {
            self.remember(from, to, &message);
        }
        if !self.network.connected(from, to) && !self.finds(from, to) {
            return self.count("messages to addresses that nobody has");
        }

        let late_us = self.lateness(from) + self.lateness(to);
        for copy in self.network.carry(from, to, message).into_iter().flatten() {
            let delay = Duration::from_micros(copy.delay_us + late_us);
            self.queue_at(delay, Event::Deliver { from, to, bytes: copy.bytes });
        }
    }

    /// Returns `true` unless `from` has an outdated address for `to`. A node can reach a peer that is not a known
    /// member through the contact address that it was given.
    fn finds(&self, from: usize, to: usize) -> bool {
        let known = self.nodes[from].daemon.as_ref().and_then(|daemon| daemon.address_of(&self.nodes[to].id));
        known.is_none_or(|address| address == self.nodes[to].address())
    }

    /// Keeps a random sample of messages for replay.
    fn remember(&mut self, from: usize, to: usize, message: &[u8]) {
        let place = self.delays.below(8 * REMEMBERED as u64) as usize;
        if self.remembered.len() < REMEMBERED {
            self.remembered.push((from, to, message.to_vec()));
        } else if let Some(kept) = self.remembered.get_mut(place) {
            *kept = (from, to, message.to_vec());
        }
    }

    /// Draws the extra delay of a slow node, in microseconds.
    fn lateness(&mut self, node: usize) -> u64 {
        let (until_us, most_us) = self.nodes[node].slow;
        if until_us > self.at_us { self.delays.below(most_us + 1) } else { 0 }
    }

    fn compact(&mut self, node: usize) {
        if self.nodes[node].disk.is_long() {
            self.compact_now(node);
        }
    }

    /// Replaces a node's log with a snapshot.
    pub(crate) fn compact_now(&mut self, node: usize) {
        let at_us = self.at_us;
        let node = &mut self.nodes[node];
        if let Some(daemon) = node.daemon.as_ref().filter(|_| node.disk.full_until_us <= at_us) {
            let snapshot = daemon.snapshot();
            node.disk.replace(snapshot);
        }
    }

    pub(super) fn queue_timer(&mut self, node: usize) {
        if self.options.sabotage == Some(Sabotage::NoTimeouts) && self.healed {
            return;
        }

        let Some(daemon) = self.nodes[node].daemon.as_ref() else { return };
        let due_us = self.nodes[node].clock.reached(daemon.poll_timeout()).max(self.at_us);
        if self.nodes[node].timer_us.is_none_or(|queued| due_us < queued) {
            self.nodes[node].timer_us = Some(due_us);
            let run = self.nodes[node].run;
            let late_us = self.lateness(node);
            self.queue_at(Duration::from_micros(due_us - self.at_us + late_us), Event::Timer { node, run });
        }
    }

    /// Returns a node's state, if the node is up.
    pub(crate) fn core(&mut self, node: usize) -> Option<&Cluster> {
        self.nodes[node].read(self.at_us)
    }
}

/// Returns `true` if a message carries replicated state. Used by [`Sabotage::DropDeltas`].
fn carries_deltas(bytes: &[u8]) -> bool {
    wire::open_envelope(bytes, MESSAGE_BYTES_MAX).is_ok_and(|envelope| DELTA_KINDS.contains(&envelope.kind))
}

/// Rewrites a message as a future release would send it, with the next wire version and an extra trailing field.
fn newer(message: &[u8]) -> Vec<u8> {
    let envelope = wire::open_envelope(message, MESSAGE_BYTES_MAX).expect("the core sends envelopes");
    wire::encode(&(envelope.version + 1, envelope.kind, [envelope.body, &[7]].concat()))
}
