//! Shows one square for each task.

use askama::Template;

use super::Badge;
use crate::format::counted;
use crate::snapshot::{Service, Snapshot, State, Task};

#[derive(Template)]
#[template(path = "widgets/squares.html")]
pub(crate) struct Squares {
    items: Vec<Square>,
    /// The number of squares that are left out.
    more: usize,
    /// Describes the squares to a screen reader.
    label: String,
}

pub(crate) struct Square {
    /// The tone of the task's state, or `old` for a running task of an earlier version.
    pub(crate) class: &'static str,
    pub(crate) title: String,
}

impl askama::filters::HtmlSafe for Squares {}

impl Squares {
    /// Shows at most `limit` squares. If there are more, the squares with the class `usual` are left out first.
    pub(crate) fn new(mut items: Vec<Square>, limit: usize, usual: &str, label: String) -> Self {
        let more = items.len().saturating_sub(limit);
        if more > 0 {
            items.sort_by_key(|square| square.class == usual);
            items.truncate(limit);
        }
        Self { items, more, label }
    }

    pub(crate) fn of_tasks<'a>(
        snapshot: &Snapshot,
        tasks: impl Iterator<Item = (&'a Service, &'a Task)>,
        limit: usize,
    ) -> Self {
        let square = |(service, task): (&Service, &Task)| {
            let Badge { tone, text } = Badge::of_task(service, task);
            let name = snapshot.task_name(service, task);
            match task.state {
                State::Running if task.is_failing => Square { class: tone, title: format!("{name}: {text}") },
                State::Running if task.is_outdated => {
                    Square { class: "old", title: format!("{name}: Earlier version") }
                }
                State::Running => Square { class: tone, title: name },
                _ => Square { class: tone, title: format!("{name}: {text}") },
            }
        };

        let items: Vec<Square> = tasks.map(square).collect();
        let running = items.iter().filter(|square| matches!(square.class, "ok" | "old")).count();
        let label = format!("{running} of {} running", counted(items.len(), "task"));
        Self::new(items, limit, "ok", label)
    }

    pub(crate) fn of_service(snapshot: &Snapshot, service: &Service, limit: usize) -> Self {
        Self::of_tasks(snapshot, service.current_tasks().map(|task| (service, task)), limit)
    }

    /// Returns the limit for each of several lists, so that a page stays small however many tasks there are.
    pub(crate) fn limit_for(lists: usize) -> usize {
        const PAGE_MAX: usize = 2_500;
        (PAGE_MAX / lists.max(1)).max(10)
    }
}
