//! Keeps the recent CPU and memory usage of each service for its charts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use shoal_cluster::ServiceId;

/// How often the reported usage is recorded. Nodes report at the same interval.
pub(crate) const BACKGROUND_INTERVAL: Duration = Duration::from_secs(30);
/// How long points are kept.
const WINDOW_MS: u64 = 15 * 60_000;
/// The minimum time between two points, so that several tabs do not multiply them.
const STEP_MS: u64 = 900;
/// The maximum number of services whose usage is recorded while nobody looks at them.
const SERVICES_MAX: usize = 1_000;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Usage {
    /// The number of CPUs that are kept busy.
    pub cpus: f64,
    pub memory_bytes: u64,
}

/// A time in milliseconds since the Unix epoch, and the usage at that time.
pub(crate) type Point = (u64, Usage);

#[derive(Debug, Default)]
pub(crate) struct UsageHistory(Mutex<BTreeMap<ServiceId, VecDeque<Point>>>);

impl UsageHistory {
    /// Adds a measurement from an open page.
    pub(crate) fn add(&self, service: ServiceId, now_ms: u64, usage: Usage) {
        push(self.0.lock().entry(service).or_default(), (now_ms, usage), STEP_MS);
    }

    /// Adds the reported usage of the services that no page has measured recently, and forgets old points.
    pub(crate) fn fill(&self, now_ms: u64, reported: BTreeMap<ServiceId, Usage>) {
        let mut services = self.0.lock();
        services.retain(|_, points| {
            points.retain(|(at_ms, _)| *at_ms <= now_ms && now_ms - at_ms < WINDOW_MS);
            !points.is_empty()
        });

        for (service, usage) in reported.into_iter().take(SERVICES_MAX) {
            push(services.entry(service).or_default(), (now_ms, usage), BACKGROUND_INTERVAL.as_millis() as u64 / 2);
        }
    }

    pub(crate) fn of(&self, service: &ServiceId) -> Vec<Point> {
        self.0.lock().get(service).into_iter().flatten().copied().collect()
    }
}

fn push(points: &mut VecDeque<Point>, point: Point, gap_ms: u64) {
    if points.back().is_none_or(|(last_ms, _)| point.0 >= last_ms + gap_ms) {
        points.push_back(point);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_short_and_prefers_measurements() {
        let history = UsageHistory::default();
        let service = ServiceId([1; 16]);
        for step in 0..100 {
            history.fill(step * 30_000, BTreeMap::from([(service, Usage::default())]));
        }
        assert_eq!(history.of(&service).len(), 30);

        let measured = Usage { cpus: 1.0, memory_bytes: 1 };
        history.add(service, 2_995_000, measured);
        history.fill(3_000_000, BTreeMap::from([(service, Usage::default())]));
        assert_eq!(history.of(&service).last(), Some(&(2_995_000, measured)));

        history.fill(3_000_000 + WINDOW_MS, BTreeMap::new());
        assert!(history.0.lock().is_empty());
    }
}
