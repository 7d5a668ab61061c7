//! The response to `GET /shoal/requests`, which reads the access and error logs of the HTTPS proxies.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use crate::lists::Tail;
use crate::search::Search;

/// The maximum number of paths and of tasks that have their own counts.
const GROUPS_MAX: usize = 200;
/// Paths that only differ after this many bytes are counted together.
const NAME_BYTES_MAX: usize = 200;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestEntries {
    #[serde(flatten)]
    pub tail: Tail<RequestEntry>,
    /// The counts of all entries that match, if the request has asked for them.
    pub counts: Option<Counts>,
    /// The nodes that have responded but lack some entries, each with the reason.
    pub incomplete: BTreeMap<String, String>,
    /// The value of the parameter `after` that returns only the entries that are written after this response.
    pub cursor: String,
    /// Whether a selected service logs all its requests, and not only its errors and slow requests.
    pub has_access_log: bool,
}

/// One request, or a failure outside of any request. Values that are not known are empty or zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestEntry {
    /// The end of the response, in milliseconds since the Unix epoch on the node's clock.
    pub time_ms: u64,
    /// The name of the node whose proxy handled the request.
    pub node: String,
    pub service: String,
    /// The client's IP address.
    pub client: String,
    /// The user who passed basic authentication.
    pub user: String,
    pub method: String,
    pub host: String,
    /// The path with the query.
    pub path: String,
    pub protocol: String,
    /// The HTTP status, or 499 if the client left before the response.
    pub status: u16,
    /// The size of the response body after compression.
    pub bytes: u64,
    pub duration_ms: u64,
    /// The address and port of the last task that was tried.
    pub task: String,
    /// The name of that task and of its node, such as `web.2@node1`. The proxy of release 0.3.0 does not log it.
    pub task_name: String,
    pub referer: String,
    pub user_agent: String,
    /// The reason why the request failed.
    pub error: String,
    /// Whether the entry is in the error log, which its status does not always show.
    pub is_failure: bool,
    /// Whether the client has waited for the response's headers for a second or longer.
    pub is_slow: bool,
}

/// The numbers of entries in total, by path and by task. An entry may count only in the total.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    pub total: Tally,
    /// The keys are host names with paths, without queries.
    pub paths: BTreeMap<String, Tally>,
    pub tasks: BTreeMap<String, Tally>,
}

/// The fields are in order of importance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    pub errors: u64,
    pub slow: u64,
    pub requests: u64,
}

/// The worst paths or tasks. With the rest, they add up to the total.
#[derive(Debug, PartialEq, Eq)]
pub struct Ranking<'a> {
    pub worst: Vec<(&'a str, Tally)>,
    pub rest: Option<Tally>,
}

impl RequestEntries {
    /// Returns each node whose entries may be missing, with the reason.
    pub fn gaps(&self) -> impl Iterator<Item = (&String, &String)> {
        self.tail.unanswered.iter().chain(&self.incomplete)
    }

    /// Adds entries of another node or of a later response, and keeps the newest `limit` of them.
    pub fn add(&mut self, entries: Vec<RequestEntry>, counts: Option<Counts>, limit: usize) {
        self.tail.entries.extend(entries);
        self.tail.entries.sort_by_key(|entry| entry.time_ms);
        self.tail.keep_last(limit);
        if let Some(counts) = counts {
            self.counts.get_or_insert_default().merge(counts);
        }
    }
}

impl RequestEntry {
    /// Returns the name of the task, or its address if the name was not logged.
    pub fn shown_task(&self) -> &str {
        if self.task_name.is_empty() { &self.task } else { &self.task_name }
    }

    /// Returns `true` if a task or the proxy has failed. A client that has left or was rejected is no error.
    pub fn is_error(&self) -> bool {
        self.is_failure || self.status >= 500
    }

    pub fn matches(&self, search: &Search) -> bool {
        let Self { service, client, user, method, host, path, task, task_name, referer, user_agent, error, .. } = self;
        let address = format!("{host}{path}");
        let status = self.status.to_string();
        let fields = [service, client, user, method, &address, &status, task, task_name, referer, user_agent, error];
        search.matches(fields.map(String::as_str))
    }
}

impl Counts {
    pub fn count(&mut self, entry: &RequestEntry) {
        let tally = Tally { errors: entry.is_error().into(), slow: entry.is_slow.into(), requests: 1 };
        self.total += tally;

        let path = entry.path.split_once('?').map_or(&*entry.path, |(path, _)| path);
        let address = format!("{}{path}", entry.host);
        for (groups, name) in [(&mut self.paths, &*address), (&mut self.tasks, entry.shown_task())] {
            *groups.entry(name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned()).or_default() += tally;
        }
    }

    fn merge(&mut self, other: Self) {
        self.total += other.total;
        for (groups, others) in [(&mut self.paths, other.paths), (&mut self.tasks, other.tasks)] {
            for (name, tally) in others {
                *groups.entry(name).or_default() += tally;
            }
        }
        self.keep_worst();
    }

    /// Limits the number of paths and tasks. The total still includes all of them.
    pub fn keep_worst(&mut self) {
        for groups in [&mut self.paths, &mut self.tasks] {
            let worst = Ranking::new(groups, self.total, GROUPS_MAX).worst;
            *groups = worst.into_iter().map(|(name, tally)| (name.to_owned(), tally)).collect();
        }
    }

    /// Returns the rankings of the paths and of the tasks, each with its noun. An empty name stands for none.
    pub fn rankings(&self, limit: usize) -> [(&'static str, Ranking<'_>); 2] {
        [("path", &self.paths), ("task", &self.tasks)].map(|(noun, all)| (noun, Ranking::new(all, self.total, limit)))
    }
}

impl<'a> Ranking<'a> {
    fn new(groups: &'a BTreeMap<String, Tally>, total: Tally, limit: usize) -> Self {
        let mut worst: Vec<_> = groups.iter().map(|(name, tally)| (name.as_str(), *tally)).collect();
        worst.sort_by_key(|(_, tally)| Reverse(*tally));
        worst.truncate(limit);

        let mut rest = total;
        for (_, tally) in &worst {
            rest.errors = rest.errors.saturating_sub(tally.errors);
            rest.slow = rest.slow.saturating_sub(tally.slow);
            rest.requests = rest.requests.saturating_sub(tally.requests);
        }
        Self { worst, rest: (rest.requests > 0).then_some(rest) }
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.errors = self.errors.saturating_add(other.errors);
        self.slow = self.slow.saturating_add(other.slow);
        self.requests = self.requests.saturating_add(other.requests);
    }
}
