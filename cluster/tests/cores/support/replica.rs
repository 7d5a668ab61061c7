//! A test node that consists only of intent and a disk.

#![allow(unreachable_pub, reason = "part of a test")]

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::NodeId;
use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::range::Range;
use shoal_cluster::intent::{Entry, Intent, Learned};
use shoal_cluster::record::{Record, Restored};
use shoal_cluster::signer::HashSigner;

#[derive(Clone)]
pub struct Node {
    pub intent: Intent,
    disk: Restored,
}

impl Node {
    pub fn new(number: usize) -> Self {
        let actor = Actor { node: NodeId([number as u8 + 1; 32]), epoch: 1 };
        Self { intent: Intent::new(actor, HashSigner::manager()), disk: Restored::default() }
    }

    pub fn restart(&mut self) {
        let actor = self.intent.actor();
        self.intent = Intent::new(Actor { epoch: actor.epoch + 1, ..actor }, HashSigner::manager());
        self.disk.clone().fill(&mut self.intent);
    }

    pub fn write(&mut self, clock_ms: u64, key: Key, value: Option<Vec<u8>>) -> Entry {
        let entry = self.intent.write(clock_ms, key, value);
        self.disk.add(Record::Entry(entry.clone()));
        entry
    }

    pub fn learn(&mut self, entry: &Entry) {
        if self.intent.learn(entry.clone()) == Learned::New {
            self.disk.add(Record::Entry(entry.clone()));
        }
    }

    pub fn learn_range(&mut self, range: Range) -> bool {
        let actor = range.actor;
        let learned = self.intent.learn_range(range);
        let news = !learned.new.is_empty() || learned.upto.is_some();

        for entry in learned.new {
            self.disk.add(Record::Entry(entry));
        }
        if let Some(upto) = learned.upto {
            self.disk.add(Record::Vector(vec![(actor, upto)]));
        }
        news
    }

    /// Returns the ranges of writes that this node has and `other` lacks.
    pub fn ranges_for(&self, other: &Intent, bytes: usize) -> Vec<Range> {
        let vector = self.intent.vector();
        let ahead: BTreeMap<Actor, BTreeSet<u64>> =
            other.vector().pending().map(|(actor, ahead)| (actor, ahead.clone())).collect();
        let actors: BTreeSet<Actor> =
            vector.iter().map(|(actor, _)| actor).chain(vector.pending().map(|(actor, _)| actor)).collect();

        let nothing = BTreeSet::new();
        let range = |actor: &Actor| {
            let ahead = ahead.get(actor).unwrap_or(&nothing);
            self.intent.range(*actor, other.vector().counter(actor), ahead, bytes)
        };
        let mut ranges: Vec<Range> = actors.iter().filter_map(range).map(|(range, _)| range).collect();
        self.intent.restore_omitted(&mut ranges);
        ranges
    }
}
