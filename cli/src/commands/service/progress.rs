//! Formats the progress of a write: as a line with one bar for each task, or as a row in a list of services.

use shoal_api::progress::{Kind, Progress, Stage, WriteResult};

/// Progress bars are shown only for services with at most this many tasks.
const BARS_MAX: usize = 20;
const BAR_CHARS: usize = 50;

/// Returns `true` if every slot has its task, although the tasks may not have passed their monitor period.
pub(in crate::commands) fn has_all_tasks(progress: &Progress) -> bool {
    use WriteResult::{Incomplete, Monitoring, Succeeded, Superseded};
    matches!(progress.result, Monitoring | Succeeded | Superseded | Incomplete)
}

/// Returns the number of slots that need no further task.
fn arrived(progress: &Progress) -> u64 {
    progress.completed + if progress.kind == Kind::Job { 0 } else { progress.count(Stage::Running) }
}

/// Returns the number of slots that an old task serves, because its successor does not run yet.
fn served_by_old(progress: &Progress) -> u64 {
    progress.slots.iter().filter(|slot| slot.is_served && slot.stage != Stage::Running).count() as u64
}

/// Returns a short description for a list of several services, such as `3/3 running, 1/3 updated, 1 starting`.
pub(in crate::commands) fn summary(progress: &Progress, canary: Option<&str>) -> String {
    let Progress { kind, wanted, completed, to_stop, is_rolling_out, .. } = *progress;
    if kind == Kind::Schedule {
        return "scheduled".to_owned();
    }

    let mut parts = Vec::new();
    let serving = progress.count(Stage::Running) + served_by_old(progress);
    if kind == Kind::Job || (serving == 0 && completed > 0) {
        parts.push(format!("{completed}/{wanted} completed"));
    } else {
        parts.push(format!("{serving}/{wanted} running"));
        if completed > 0 {
            parts.push(format!("{completed} completed"));
        }
    }
    if is_rolling_out {
        parts.push(format!("{}/{wanted} updated", arrived(progress)));
    }

    let starting = progress.count(Stage::Starting) + progress.count(Stage::Overdue);
    if starting > 0 {
        parts.push(format!("{starting} starting"));
    }
    if to_stop > 0 && canary.is_none() {
        parts.push(format!("{to_stop} to stop"));
    }
    if is_rolling_out {
        parts.push(canary.unwrap_or("updating").to_owned());
    }
    parts.extend(progress.reason.clone());
    parts.join(", ")
}

/// Returns the summary line, followed by one bar for each task of a small service.
pub(super) fn text(progress: &Progress, canary: Option<&str>) -> String {
    let mut text = line(progress, canary);
    if progress.kind == Kind::Replicated && progress.slots.len() <= BARS_MAX {
        for slot in &progress.slots {
            text.push_str(&format!("\n{}/{}: {}", slot.number, progress.wanted, bar(slot.stage)));
        }
    }
    if has_all_tasks(progress) {
        text.push_str("\nverify: Waiting to verify that tasks are stable");
    }
    text
}

pub(super) fn line(progress: &Progress, canary: Option<&str>) -> String {
    let Progress { kind, wanted, completed, .. } = *progress;
    let arrived = arrived(progress);
    let mut line = match kind {
        Kind::Job | Kind::Schedule => format!("job progress: {arrived} out of {wanted} complete tasks"),
        _ if completed > 0 => format!("overall progress: {arrived} out of {wanted} tasks, {completed} completed"),
        _ => format!("overall progress: {arrived} out of {wanted} tasks"),
    };

    let to_stop = progress.to_stop + served_by_old(progress);
    if let Some(canary) = canary {
        line.push_str(&format!(", {canary}"));
    } else if to_stop > 0 {
        line.push_str(&format!(", {to_stop} to stop"));
    }
    if let Some(reason) = &progress.reason {
        line.push_str(&format!(": {reason}"));
    }
    if let Some(error) = progress.failure.as_ref().and_then(|failure| failure.error.as_ref()) {
        line.push_str(&format!(" (last failure: {error})"));
    }
    line
}

fn bar(stage: Stage) -> String {
    let (word, fifths) = match stage {
        Stage::Waiting | Stage::Restarting | Stage::Outdated => ("waiting", 0),
        Stage::Pending | Stage::Blocked | Stage::DataConflict => ("pending", 1),
        Stage::Preparing => ("preparing", 3),
        Stage::Starting | Stage::Overdue => ("starting", 4),
        Stage::Running => ("running", 5),
        Stage::Completed => ("complete", 5),
        Stage::GivenUp => ("failed", 0),
    };
    let filled = "=".repeat(BAR_CHARS * fifths / 5);
    format!("{word:<9} [{:<width$}]", format!("{filled}>"), width = BAR_CHARS + 1)
}

#[cfg(test)]
mod tests {
    use shoal_api::progress::{SlotProgress, TaskFailure};

    use super::*;

    /// Each slot has its stage, and whether a task serves it.
    fn with_slots(given: &[(Stage, bool)]) -> Progress {
        let mut slots = Vec::new();
        for (number, &(stage, is_served)) in (1..).zip(given) {
            slots.push(SlotProgress { number, stage, is_served, ..SlotProgress::default() });
        }
        Progress { wanted: slots.len() as u64, slots, ..Progress::default() }
    }

    #[test]
    fn old_tasks_of_an_update_are_shown_as_running() {
        for (first, to_stop, expected) in [
            ((Stage::Starting, true), 0, "2/2 running, 0/2 updated, 1 starting, updating"),
            ((Stage::Running, true), 1, "2/2 running, 1/2 updated, 1 to stop, updating"),
            ((Stage::Starting, false), 0, "1/2 running, 0/2 updated, 1 starting, updating"),
        ] {
            let progress = Progress { is_rolling_out: true, to_stop, ..with_slots(&[first, (Stage::Waiting, true)]) };
            assert_eq!(summary(&progress, None), expected);
        }
    }

    #[test]
    fn completed_task_is_not_shown_as_running() {
        let all = Progress { completed: 1, ..with_slots(&[(Stage::Completed, false)]) };
        assert_eq!(summary(&all, None), "1/1 completed");
        assert_eq!(line(&all, None), "overall progress: 1 out of 1 tasks, 1 completed");

        let one = Progress { completed: 1, ..with_slots(&[(Stage::Completed, false), (Stage::Running, true)]) };
        assert_eq!(summary(&one, None), "1/2 running, 1 completed");
    }

    #[test]
    fn text_has_the_reason_the_failure_and_a_bar_for_each_slot() {
        let progress = Progress {
            reason: Some("no room".to_owned()),
            failure: Some(TaskFailure { task: String::new(), error: Some("exit (1)".to_owned()), is_overdue: false }),
            ..with_slots(&[(Stage::Running, true), (Stage::Blocked, false)])
        };

        let text = text(&progress, None);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "overall progress: 1 out of 2 tasks: no room (last failure: exit (1))");
        assert!(lines[1].starts_with("1/2: running   [=====") && lines[2].starts_with("2/2: pending "), "{text}");
        assert_eq!(lines[1].len(), lines[2].len());
    }
}
