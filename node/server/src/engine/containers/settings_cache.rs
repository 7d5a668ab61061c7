//! Keeps the parsed settings of this node's tasks, which their containers store as JSON, from one list to the next.

use std::collections::HashMap;

use parking_lot::Mutex;
use shoal_cluster::{TaskId, Views};
use shoal_engine::container::Settings;
use shoal_engine::executor::settings;
use shoal_engine::tasks::Details;

/// The settings of each container, by its task and its start time. They never change.
#[derive(Debug, Default)]
pub struct SettingsCache(Mutex<HashMap<(TaskId, u64), Option<Settings>>>);

impl SettingsCache {
    /// Returns the [stored settings](settings::stored) of a task's container.
    pub(super) fn stored(&self, task: TaskId, details: &Details) -> Option<Settings> {
        self.0.lock().entry((task, details.started_at_ms)).or_insert_with(|| settings::stored(&details.spec)).clone()
    }

    /// Forgets the tasks that the views no longer list.
    pub(super) fn prune(&self, views: &Views) {
        self.0.lock().retain(|(task, _), _| views.task(task).is_some());
    }
}

#[cfg(test)]
mod tests {
    use shoal_containers::ContainerSpec;
    use shoal_engine::testing::views;

    use super::*;

    fn details(name: &str, started_at_ms: u64) -> Details {
        let settings = serde_json::to_string(&Settings { name: name.to_owned(), ..Settings::default() }).unwrap();
        let spec = ContainerSpec { labels: [("shoal.settings".to_owned(), settings)].into(), ..Default::default() };
        Details { spec, pid: None, started_at_ms, exit: None, health: None }
    }

    #[test]
    fn settings_are_parsed_once_for_each_listed_container() {
        let mut views = views();
        let task = views.tasks[0].report.id;
        let cache = SettingsCache::default();
        let name = |details: Details| cache.stored(task, &details).unwrap().name;

        assert_eq!(name(details("first", 1)), "first");
        cache.prune(&views);
        assert_eq!(name(details("not parsed", 1)), "first");
        assert_eq!(name(details("second", 2)), "second");

        views.tasks = Default::default();
        cache.prune(&views);
        assert!(cache.0.lock().is_empty());
    }
}
