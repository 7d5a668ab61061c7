//! Tests every goal against every result, and the timers of a wait.

use shoal_api::progress::SlotProgress;

use super::*;

fn progress(result: WriteResult, task: &str) -> Progress {
    let slot = SlotProgress { stage: Stage::Running, task: Some(task.to_owned()), ..SlotProgress::default() };
    Progress { result, wanted: 1, monitor_ms: 5_000, slots: vec![slot], ..Progress::default() }
}

/// A wait whose node responds once per second.
#[derive(Default)]
struct Wait {
    has_timeout: bool,
    /// The second until which another service is starting.
    excused_until: u64,
    steady_tasks: BTreeSet<String>,
}

impl Wait {
    /// Returns the second and the kind of the end, if it comes within ten minutes.
    fn end(&self, goal: &Goal, respond: impl Fn(u64) -> Progress) -> Option<(u64, End)> {
        let start = Instant::now();
        let mut watch = Watch::new("id", "web", Write::default(), goal.clone());
        for second in 0..600 {
            watch.progress = Some(respond(second));
            watch.judge(&Circumstances {
                now: start + Duration::from_secs(second),
                has_timeout: self.has_timeout,
                has_starting: second < self.excused_until,
                steady_tasks: &self.steady_tasks,
            });
            if let Some(end) = watch.end {
                return Some((second, end));
            }
        }
        None
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Expected {
    Waits,
    /// Succeeds after the monitor period.
    Succeeds,
    Fails,
    /// Fails after this many seconds, but only without `--timeout`.
    Later(u64),
}

#[test]
fn every_goal_has_an_answer_to_every_result() {
    use Expected::{Fails, Later, Succeeds, Waits};
    use WriteResult as R;

    let goals = [Goal::Change, Goal::Contents("secret key".to_owned()), Goal::Deployment, Goal::Completion, Goal::Run];
    for (result, row, message) in [
        (R::Running, [Waits; 5], ""),
        (R::Monitoring, [Waits; 5], ""),
        (R::Succeeded, [Succeeds, Succeeds, Succeeds, Waits, Succeeds], ""),
        (R::Superseded, [Succeeds, Succeeds, Fails, Fails, Succeeds], "replaced this update"),
        (R::Incomplete, [Fails, Fails, Fails, Waits, Fails], "why"),
        (R::NeedsPromotion, [Waits, Fails, Waits, Waits, Waits], "shoal service promote web"),
        (R::Blocked, [Later(30); 5], "cannot start a task: why"),
        (R::DataConflict, [Fails; 5], "cannot start a task: why"),
        (R::Unreachable, [Later(0), Later(0), Later(0), Waits, Later(0)], "does not work: why"),
        (R::Overdue, [Fails, Fails, Fails, Waits, Fails], "not become healthy"),
        (R::GivenUp, [Fails; 5], "shoal service logs web"),
        (R::Paused, [Fails; 5], "service web: why"),
        (R::RolledBack, [Fails; 5], "service web: why"),
        (R::Replaced, [Fails; 5], "replaced this"),
        (R::Removed, [Fails; 5], "removed service web"),
    ] {
        let response = Progress { reason: Some("why".to_owned()), ..progress(result, "task") };
        for (goal, expected) in goals.iter().zip(row) {
            for has_timeout in [false, true] {
                let wanted = match expected {
                    Succeeds => Some((5, End::Succeeded)),
                    Fails => Some((0, End::Failed(result))),
                    Later(seconds) if !has_timeout => Some((seconds, End::Failed(result))),
                    Later(_) | Waits => None,
                };
                let end = Wait { has_timeout, ..Wait::default() }.end(goal, |_| response.clone());
                assert_eq!(end, wanted, "{goal:?} {result:?} {has_timeout}");
            }

            if matches!(expected, Fails | Later(_)) {
                let text = goal.failure_message("web", &response);
                assert!(text.contains(message), "{text}");
            }
        }
    }
}

#[test]
fn one_shot_service_succeeds_although_its_exit_pauses_the_update() {
    let completed = Progress { has_completed: true, ..progress(WriteResult::Paused, "task") };
    assert_eq!(Wait::default().end(&Goal::Completion, |_| completed.clone()), Some((0, End::Succeeded)));
}

#[test]
fn monitor_period_begins_when_a_new_task_runs() {
    let restarted = |second: u64| progress(WriteResult::Succeeded, if second < 3 { "first" } else { "second" });
    assert_eq!(Wait::default().end(&Goal::Change, restarted), Some((8, End::Succeeded)));

    let updated =
        |second: u64| progress(if second < 6 { WriteResult::Running } else { WriteResult::Succeeded }, "task");
    assert_eq!(Wait::default().end(&Goal::Change, updated), Some((6, End::Succeeded)));

    let untouched = Wait { steady_tasks: ["task".to_owned()].into(), ..Wait::default() };
    assert_eq!(untouched.end(&Goal::Change, |_| progress(WriteResult::Succeeded, "task")), Some((0, End::Succeeded)));
}

#[test]
fn time_of_a_blocked_replica_begins_again_after_any_progress() {
    let respond = |second| progress(if second == 20 { WriteResult::Running } else { WriteResult::Blocked }, "task");
    assert_eq!(Wait::default().end(&Goal::Change, respond), Some((51, End::Failed(WriteResult::Blocked))));

    let excused = Wait { excused_until: 100, ..Wait::default() };
    assert_eq!(excused.end(&Goal::Change, respond), Some((129, End::Failed(WriteResult::Blocked))));
}

/// Returns the second at which a wait ends, if tasks exit at these seconds and in these slots.
fn crash_loop_ends_at(wait: &Wait, exits: &[(u64, u32)]) -> Option<u64> {
    let respond = |now: u64| {
        let slot = |number: u32| {
            let last = exits.iter().rfind(|(second, slot)| *second <= now && *slot == number);
            let crash =
                last.map(|(second, _)| TaskFailure { task: second.to_string(), error: None, is_overdue: false });
            SlotProgress { number, stage: Stage::Restarting, crash, ..SlotProgress::default() }
        };
        Progress { wanted: 3, slots: (1..=3).map(slot).collect(), ..Progress::default() }
    };
    wait.end(&Goal::Change, respond).map(|(second, _)| second)
}

#[test]
fn crash_loop_ends_the_wait_at_the_first_exit_after_two_minutes() {
    // These are the exits of a task that fails at once, with the default restart delay.
    let backoff = [0, 1, 3, 7, 15, 31, 63, 123, 183, 243, 303].map(|second| (second, 1));
    let plain = Wait::default();

    assert_eq!(crash_loop_ends_at(&plain, &backoff), Some(123));
    assert_eq!(crash_loop_ends_at(&plain, &backoff.map(|(at, slot)| (at + 200, slot))), Some(323), "a slow pull");
    assert_eq!(crash_loop_ends_at(&plain, &backoff[..7]), None, "the replica recovers");
    assert_eq!(crash_loop_ends_at(&plain, &[(0, 1), (150, 2), (300, 3), (450, 1)]), None, "occasional exits");
    assert_eq!(crash_loop_ends_at(&Wait { has_timeout: true, ..Wait::default() }, &backoff), None);
    assert_eq!(crash_loop_ends_at(&Wait { excused_until: 100, ..Wait::default() }, &backoff), Some(243));
}
