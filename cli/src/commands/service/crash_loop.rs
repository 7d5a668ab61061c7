//! Ends a wait that has no `--timeout` if the tasks of a replica keep exiting.
//!
//! Only exits count, so a slow pull or a long start period takes as long as it needs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bollard::models::{Service, Task, TaskState};
use shoal_api::timestamp::parse_rfc3339;

use super::progress::{Place, last_ended, place_of, state};

/// How long a replica may keep exiting, for example until its database accepts connections.
const TIME_MAX: Duration = Duration::from_mins(2);
/// Fewer exits are no loop, however far apart they are.
const EXITS_MIN: usize = 3;
/// An exit with code 0 after this time is no crash.
const WORK_TIME_MIN: Duration = Duration::from_secs(30);

/// The exits that one wait has seen in the replicas of a service.
#[derive(Debug, Default)]
pub(in crate::commands) struct CrashLoop {
    replicas: BTreeMap<Place, Exits>,
}

#[derive(Debug)]
struct Exits {
    since: Instant,
    count: usize,
    last_task: Option<String>,
}

impl CrashLoop {
    /// Records a snapshot. Returns a task whose exit has just exceeded the limit.
    ///
    /// The limit is checked only at an exit. A replica that waits for its restart delay therefore gets that attempt.
    pub(in crate::commands) fn observe<'a>(
        &mut self,
        now: Instant,
        service: &Service,
        tasks: &'a [Task],
    ) -> Option<&'a Task> {
        for task in last_ended(service, tasks) {
            // An exit with code 0 counts too, because the default policy restarts such a task forever.
            if state(task) == Some(TaskState::SHUTDOWN) || has_done_its_work(task) {
                continue;
            }

            let exits = self.replicas.entry(place_of(task)).or_insert(Exits { since: now, count: 0, last_task: None });
            if exits.last_task == task.id {
                continue;
            }

            exits.last_task.clone_from(&task.id);
            exits.count += 1;
            if exits.count >= EXITS_MIN && now.duration_since(exits.since) >= TIME_MAX {
                return Some(task);
            }
        }
        None
    }
}

/// Returns `true` for a worker that has exited with code 0 after a while, so that it is restarted with fresh memory.
fn has_done_its_work(task: &Task) -> bool {
    let [created_ms, ended_ms] = [&task.created_at, &task.updated_at].map(|time| parse_rfc3339(time.as_deref()?));
    let lifetime_ms = created_ms.zip(ended_ms).map_or_default(|(created, ended)| ended.saturating_sub(created));
    state(task) == Some(TaskState::COMPLETE) && Duration::from_millis(lifetime_ms) >= WORK_TIME_MIN
}

/// Returns the message for a service that the command no longer waits for.
pub(in crate::commands) fn message(service: &str) -> String {
    let minutes = TIME_MAX.as_secs() / 60;
    format!(
        "the tasks of service {service} have kept exiting for {minutes} minutes. The service stays, and keeps \
         restarting them. Run `shoal service logs {service}` to see their output, or set --timeout to wait longer."
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the second at which a wait ends. Each event is the second, the slot and the state of a task that ends.
    fn ends_at(events: impl IntoIterator<Item = (u64, i64, &'static str)>) -> Option<u64> {
        let service = serde_json::from_value(json!({ "Spec": { "TaskTemplate": {} } })).unwrap();
        let events: Vec<_> = events.into_iter().collect();
        let start = Instant::now();
        let mut crashes = CrashLoop::default();
        let mut tasks: Vec<Task> = Vec::new();

        for second in 0..1_000 {
            for (_, slot, state) in events.iter().filter(|(at, ..)| *at == second) {
                let id = format!("{second:04}");
                let task = json!({ "ID": id, "CreatedAt": id, "Slot": slot, "Spec": {}, "Status": { "State": state } });
                tasks.push(serde_json::from_value(task).unwrap());
            }
            if crashes.observe(start + Duration::from_secs(second), &service, &tasks).is_some() {
                return Some(second);
            }
        }
        None
    }

    /// The seconds at which a task exits that fails at once, with the default restart delay.
    const BACKOFF: [u64; 8] = [0, 1, 3, 7, 15, 31, 63, 123];

    #[test]
    fn wait_ends_at_the_first_exit_after_the_limit() {
        assert_eq!(ends_at(BACKOFF.map(|second| (second, 1, "failed"))), Some(123));
        assert_eq!(ends_at(BACKOFF.map(|second| (second, 1, "complete"))), Some(123));
        assert_eq!(ends_at(BACKOFF.map(|second| (600 + second, 1, "failed"))), Some(723), "after a slow pull");
    }

    #[test]
    fn only_a_late_exit_with_code_0_is_no_crash() {
        for (state, ended, expected) in [("complete", "45", true), ("complete", "02", false), ("failed", "45", false)] {
            let task = json!({
                "CreatedAt": "2030-01-01T00:00:00Z",
                "UpdatedAt": format!("2030-01-01T00:00:{ended}Z"),
                "Status": { "State": state },
            });
            assert_eq!(has_done_its_work(&serde_json::from_value(task).unwrap()), expected, "{state} {ended}");
        }
    }

    #[test]
    fn replica_that_recovers_is_awaited() {
        assert_eq!(ends_at(BACKOFF[..7].iter().map(|second| (*second, 1, "failed"))), None);
    }

    #[test]
    fn occasional_exits_and_stopped_tasks_are_no_loop() {
        assert_eq!(ends_at([(0, 1, "failed"), (200, 2, "failed"), (400, 3, "failed"), (600, 1, "failed")]), None);
        assert_eq!(ends_at(BACKOFF.map(|second| (second, 1, "shutdown"))), None);
    }
}
