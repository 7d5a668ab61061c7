//! Learns which paths of a route take long to answer, such as long-polling endpoints.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// Clients often leave within this time for reasons of their own, such as a click on another link.
pub(crate) const USUAL_WAIT: Duration = Duration::from_millis(500);
/// How long a slow response is remembered.
const MEMORY: Duration = Duration::from_secs(600);
/// A path that was slow only for a moment is forgotten after this many quick responses in a row.
const QUICK_RESPONSES_MAX: u32 = 10;
const PATHS_MAX: usize = 256;

/// The slowest recent response for each path. Clients choose the paths, so only their hashes are kept.
#[derive(Default)]
pub(crate) struct SlowPaths {
    hasher: RandomState,
    responses: BTreeMap<PathKey, SlowResponse>,
}

/// The hash of a path.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathKey(u64);

struct SlowResponse {
    waited: Duration,
    at: Instant,
    quick_responses: u32,
}

impl SlowPaths {
    pub(crate) fn key(&self, path: &str) -> PathKey {
        PathKey(self.hasher.hash_one(path))
    }

    /// Records that a working task has kept a client waiting for this time.
    pub(crate) fn record(&mut self, key: PathKey, waited: Duration, now: Instant) {
        if self.slowest(key, now) > with_margin(waited) {
            self.responses.entry(key).and_modify(|response| response.quick_responses = 0);
            return;
        }

        self.responses.insert(key, SlowResponse { waited, at: now, quick_responses: 0 });
        if self.responses.len() > PATHS_MAX
            && let Some((&oldest, _)) = self.responses.iter().min_by_key(|(_, response)| response.at)
        {
            self.responses.remove(&oldest);
        }
    }

    /// Records that a task has responded within [`USUAL_WAIT`].
    pub(crate) fn record_quick(&mut self, path: &str) {
        // Most routes have no slow path, and then need no hash.
        if self.responses.is_empty() {
            return;
        }

        let key = self.key(path);
        let Some(response) = self.responses.get_mut(&key) else { return };
        response.quick_responses += 1;
        if response.quick_responses >= QUICK_RESPONSES_MAX {
            self.responses.remove(&key);
        }
    }

    /// Returns `true` if a working task can take this long to answer a request for the path.
    pub(crate) fn is_usual(&self, key: PathKey, waited: Duration, now: Instant) -> bool {
        waited <= USUAL_WAIT || waited <= with_margin(self.slowest(key, now))
    }

    fn slowest(&self, key: PathKey, now: Instant) -> Duration {
        let recent = self.responses.get(&key).filter(|response| now.saturating_duration_since(response.at) < MEMORY);
        recent.map_or(Duration::ZERO, |response| response.waited)
    }
}

fn with_margin(waited: Duration) -> Duration {
    waited + waited / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_response_of_a_path_is_remembered_for_a_while() {
        let start = Instant::now();
        let mut paths = SlowPaths::default();
        paths.record(paths.key("/poll"), Duration::from_secs(30), start);
        paths.record(paths.key("/poll"), Duration::from_secs(2), start);

        assert!(paths.is_usual(paths.key("/poll"), Duration::from_secs(31), start));
        assert!(!paths.is_usual(paths.key("/poll"), Duration::from_secs(60), start));
        assert!(!paths.is_usual(paths.key("/poll"), Duration::from_secs(5), start + MEMORY));
        assert!(!paths.is_usual(paths.key("/page"), Duration::from_secs(5), start));
    }

    #[test]
    fn path_that_is_quick_again_is_forgotten() {
        let now = Instant::now();
        let slow = Duration::from_secs(4);
        let mut paths = SlowPaths::default();
        paths.record(paths.key("/"), slow, now);

        for _ in 0..QUICK_RESPONSES_MAX {
            assert!(paths.is_usual(paths.key("/"), slow, now));
            paths.record_quick("/");
        }
        assert!(!paths.is_usual(paths.key("/"), slow, now));
    }

    #[test]
    fn oldest_paths_make_room() {
        let start = Instant::now();
        let slow = Duration::from_secs(1);
        let mut paths = SlowPaths::default();
        for number in 0..300 {
            paths.record(paths.key(&format!("/{number}")), slow, start + number * slow);
        }

        assert_eq!(paths.responses.len(), PATHS_MAX);
        assert!(paths.is_usual(paths.key("/299"), slow, start) && !paths.is_usual(paths.key("/0"), slow, start));
    }
}
