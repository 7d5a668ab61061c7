//! The queue of actions for the caller.

use alloc::collections::VecDeque;

use crate::gossip::message::Message;
use crate::id::NodeId;
use crate::intent::Entry;
use crate::io::{Action, Event};
use crate::record::{self, Record};

/// The actions that the caller has not polled yet, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outbox(VecDeque<Action>);

impl Outbox {
    pub(crate) fn poll(&mut self) -> Option<Action> {
        self.0.pop_front()
    }

    pub(crate) fn push(&mut self, action: Action) {
        self.0.push_back(action);
    }

    pub(crate) fn persist(&mut self, record: &Record) {
        self.push(Action::Persist(record.encode()));
    }

    /// Persists an entry as a [`Record::Entry`] without cloning it.
    pub(crate) fn persist_entry(&mut self, entry: &Entry) {
        self.push(Action::Persist(record::encode_entry(entry)));
    }

    pub(crate) fn send(&mut self, to: NodeId, message: &Message) {
        self.push(Action::Send { to, message: message.encode() });
    }

    pub(crate) fn notify(&mut self, event: Event) {
        self.push(Action::Notify(event));
    }

    /// Reports that a peer's message was dropped.
    pub(crate) fn dropped(&mut self, from: NodeId, reason: &'static str) {
        self.notify(Event::MessageDropped { from, reason });
    }
}
