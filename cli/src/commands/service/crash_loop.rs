//! Ends a wait that has no `--timeout` if the tasks of a replica keep exiting.
//!
//! Only exits count, so a slow pull or a long start period takes as long as it needs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use shoal_api::progress::{Progress, TaskFailure};

/// How long a replica may keep exiting, for example until its database accepts connections.
const TIME_MAX: Duration = Duration::from_mins(2);
/// Fewer exits are no loop, however far apart they are.
const EXITS_MIN: usize = 3;

/// The exits that one wait has seen in the slots of a service.
#[derive(Debug, Default)]
pub(super) struct CrashLoop {
    slots: BTreeMap<u32, Exits>,
}

#[derive(Debug)]
struct Exits {
    since: Instant,
    count: usize,
    last_task: String,
}

impl CrashLoop {
    /// Records a snapshot. Returns a task whose exit has just exceeded the limit.
    ///
    /// The limit is checked only at an exit. A replica that waits for its restart delay therefore gets that attempt.
    pub(super) fn observe<'a>(&mut self, now: Instant, progress: &'a Progress) -> Option<&'a TaskFailure> {
        for slot in &progress.slots {
            let Some(crash) = &slot.crash else { continue };
            let exits =
                self.slots.entry(slot.number).or_insert(Exits { since: now, count: 0, last_task: String::new() });
            if exits.last_task == crash.task {
                continue;
            }

            exits.last_task.clone_from(&crash.task);
            exits.count += 1;
            if exits.count >= EXITS_MIN && now.duration_since(exits.since) >= TIME_MAX {
                return Some(crash);
            }
        }
        None
    }
}

/// Returns the message for a service that the command no longer waits for.
pub(super) fn message(service: &str) -> String {
    let minutes = TIME_MAX.as_secs() / 60;
    format!(
        "the tasks of service {service} have kept exiting for {minutes} minutes. The service stays, and keeps \
         restarting them. Run `shoal service logs {service}` to see their output, or set --timeout to wait longer."
    )
}
