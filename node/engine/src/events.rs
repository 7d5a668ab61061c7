//! Keeps the events of this node for `docker events`, and passes new events to subscribers.

pub mod journal;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_api::timestamp::since_epoch;
use shoal_sys::supervisor;
use tokio::sync::broadcast;

use self::journal::Journal;
use crate::retention::{ExpiryClock, Retention};

/// Number of past events kept in memory. Older events are read from the journal.
const EVENTS_MAX: usize = 1_024;

/// The type of object that an event refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Container,
    Image,
    Service,
    Node,
    Network,
    Secret,
    Config,
    Volume,
}

impl Kind {
    pub fn word(self) -> &'static str {
        match self {
            Self::Container => "container",
            Self::Image => "image",
            Self::Service => "service",
            Self::Node => "node",
            Self::Network => "network",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Volume => "volume",
        }
    }

    fn scope(self) -> &'static str {
        match self {
            Self::Container | Self::Image | Self::Volume => "local",
            Self::Service | Self::Node | Self::Network | Self::Secret | Self::Config => "swarm",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub kind: Kind,
    pub scope: &'static str,
    pub action: String,
    pub id: String,
    pub attributes: BTreeMap<String, String>,
    /// Time since the Unix epoch.
    pub at: Duration,
}

impl Event {
    pub fn new(kind: Kind, action: &str, id: String, attributes: BTreeMap<String, String>) -> Self {
        Self { kind, scope: kind.scope(), action: action.to_owned(), id, attributes, at: since_epoch() }
    }
}

/// The recent events and the channel for new events.
#[derive(Debug)]
pub struct Events {
    past: Mutex<VecDeque<Arc<Event>>>,
    live: broadcast::Sender<Arc<Event>>,
    journal: Option<Arc<Journal>>,
}

impl Default for Events {
    fn default() -> Self {
        Self { past: Mutex::default(), live: broadcast::Sender::new(EVENTS_MAX), journal: None }
    }
}

impl Events {
    /// Starts to store all events in a directory.
    pub fn stored_in(directory: PathBuf, retention: Retention) -> Self {
        let journal = Arc::new(Journal::new(directory, retention));
        let events = Self { journal: Some(Arc::clone(&journal)), ..Self::default() };
        supervisor::spawn("event-journal", journal.record(events.live.subscribe()));
        events
    }

    /// Lets stored events expire by this clock. Until then, only their size is limited.
    pub fn expire_by(&self, clock: ExpiryClock) {
        if let Some(journal) = &self.journal {
            *journal.clock.lock() = Some(clock);
        }
    }

    /// Returns the stored events from `since` up to, but excluding, `until`. The iterator blocks.
    ///
    /// Most events are about containers, so it is much faster to leave those out.
    pub fn stored(
        &self,
        since: Duration,
        until: Duration,
        with_containers: bool,
    ) -> impl Iterator<Item = Event> + use<> {
        self.journal.clone().into_iter().flat_map(move |journal| journal.read(since, until, with_containers))
    }

    /// Returns the number of subscribers other than the journal.
    pub fn listeners(&self) -> usize {
        self.live.receiver_count().saturating_sub(self.journal.is_some().into())
    }

    pub fn publish(&self, event: Event) {
        let event = Arc::new(event);
        let mut past = self.past.lock();
        if past.len() == EVENTS_MAX {
            past.pop_front();
        }
        past.push_back(Arc::clone(&event));
        // Sending under the lock gives each subscriber every event exactly once. It fails if there are no subscribers.
        let _ = self.live.send(event);
    }

    /// Publishes an event about an object that exists only on this node.
    pub fn local(&self, kind: Kind, action: &str, id: &str, attributes: BTreeMap<String, String>) {
        self.publish(Event { scope: "local", ..Event::new(kind, action, id.to_owned(), attributes) });
    }

    /// Publishes an image event.
    pub fn image(&self, action: &'static str, name: &str) {
        let attributes = BTreeMap::from([("name".to_owned(), name.to_owned())]);
        self.publish(Event::new(Kind::Image, action, name.to_owned(), attributes));
    }

    /// Returns the events in memory from `since` on, and a receiver for future events.
    pub fn subscribe(&self, since: Option<Duration>) -> (Vec<Arc<Event>>, broadcast::Receiver<Arc<Event>>) {
        let past = self.past.lock();
        let wanted = |event: &&Arc<Event>| since.is_some_and(|since| event.at >= since);
        (past.iter().filter(wanted).cloned().collect(), self.live.subscribe())
    }
}
