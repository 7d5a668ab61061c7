//! Derives the events of cluster objects and tasks by comparing successive views.
//!
//! Local objects publish their own events. A change that is undone between two views, such as a service that is
//! created and immediately removed, produces no event.

mod compare;
mod runs;

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_cluster::{NodeId, TaskId, Views};
use shoal_containers::Runtime;
use shoal_engine::container::oom::{self, OomKills};
use shoal_engine::events::{Event, Events, Kind};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::describe::tasks;
use compare::compare;

/// Publishes OOM kills and the differences between successive views as events, until the views channel closes.
///
/// `started_ms` is the start time of this daemon.
pub async fn watch(
    events: Arc<Events>,
    own: NodeId,
    runtime: Runtime,
    mut views: watch::Receiver<Arc<Views>>,
    started_ms: u64,
) {
    let mut before = Arc::clone(&views.borrow_and_update());
    let mut oom_kills = OomKills::start(runtime).await;
    let mut oom_checks = tokio::time::interval(oom::INTERVAL);
    oom_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            changed = views.changed() => {
                if changed.is_err() {
                    return;
                }
            }
            _ = oom_checks.tick() => {
                for id in oom_kills.poll().await {
                    publish_oom(&events, &views.borrow(), &id);
                }
                continue;
            }
        }

        let after = Arc::clone(&views.borrow_and_update());
        let restored = restored_tasks(&before, &after, own, started_ms);
        for event in compare(&before, &after, own) {
            if event.kind == Kind::Container && restored.contains(&event.id) {
                continue;
            }
            if event.action == "die" && oom_kills.is_exit_unreported(&event.id) {
                publish_oom(&events, &after, &event.id);
            }
            events.publish(event);
        }
        before = after;
    }
}

/// Returns the IDs of the tasks that have just returned to the history. They produce no events.
fn restored_tasks(before: &Views, after: &Views, own: NodeId, started_ms: u64) -> BTreeSet<String> {
    let earlier = |views: &Views| -> BTreeSet<TaskId> {
        let local = views.tasks.iter().filter(|task| task.node == own).map(|task| &task.report);
        local.filter(|task| !task.state.is_final() || task.since_ms <= started_ms).map(|task| task.id).collect()
    };

    let added = &earlier(after) - &earlier(before);
    let is_finished = |id: &&TaskId| after.task(id).is_some_and(|task| task.report.state.is_final());
    added.iter().filter(is_finished).map(ToString::to_string).collect()
}

fn publish_oom(events: &Events, views: &Views, id: &str) {
    let Some(task) = views.tasks.iter().find(|task| task.report.id.to_string() == id) else { return };
    tracing::warn!(task = id, "the kernel killed a process of a task because it ran out of memory");
    events.publish(Event::new(Kind::Container, "oom", id.to_owned(), tasks::attributes(views, task)));
}
