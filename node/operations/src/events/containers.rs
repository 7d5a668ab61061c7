//! Turns the steps in the life of tasks' containers into the events that standalone containers have.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{ObjectId, TaskId, Views};
use shoal_containers::{ContainerSpec, ContainerState, ContainerStatus, Runtime};
use shoal_engine::container::description::event_attributes;
use shoal_engine::container::oom::{self, OomKills};
use shoal_engine::events::{Event, Events, Kind};
use shoal_engine::executor::lifecycle::{Step, Steps};
use shoal_engine::executor::settings;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, timeout_at};

use crate::describe::tasks;

/// How long the steps that have arrived together wait for the views.
const VIEWS_WAIT_MAX: Duration = Duration::from_secs(2);
/// The maximum number of steps that are taken together.
const BATCH_MAX: usize = 4_096;
/// The exit code of a container whose real code is unknown.
const KILLED: i32 = 137;

type Attributes = BTreeMap<String, String>;

/// Publishes the events of this node's tasks, until the executor has stopped.
pub async fn watch(events: Arc<Events>, runtime: Runtime, mut views: watch::Receiver<Arc<Views>>, mut steps: Steps) {
    let mut containers = BTreeMap::new();
    for status in runtime.list() {
        let Some(id) = task_id(&status.id) else { continue };
        containers.insert(id, Container::found(id, status));
    }

    let mut oom_kills = OomKills::start(runtime.clone()).await;
    let mut oom_checks = tokio::time::interval(oom::INTERVAL);
    oom_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    loop {
        let mut batch = Vec::new();
        tokio::select! {
            count = steps.recv_many(&mut batch, BATCH_MAX) => {
                if count == 0 {
                    return;
                }
            }
            _ = oom_checks.tick() => {
                for id in oom_kills.poll().await {
                    if let Some(container) = task_id(&id).and_then(|id| containers.get_mut(&id)) {
                        container.describe_from(&views.borrow());
                        publish_oom(&events, container);
                    }
                }
            }
        }

        let deadline = Instant::now() + VIEWS_WAIT_MAX;
        for (id, step) in batch {
            if step == Step::Created {
                let attributes = runtime.status(&id.to_string()).map_or_default(stored_attributes);
                containers.insert(id, Container::new(id, attributes));
            }
            let Some(container) = containers.get_mut(&id) else { continue };

            // Clients such as proxies react to an event by listing the containers, and the list comes from the views.
            let _ = timeout_at(deadline, views.wait_for(|views| is_shown(views, id, step))).await;
            container.describe_from(&views.borrow());

            let is_exit = container.is_running && matches!(step, Step::Exited { .. });
            if is_exit && oom_kills.is_exit_unreported(&id.to_string()) {
                publish_oom(&events, container);
            }
            for event in container.advance(step) {
                events.publish(event);
            }
            if step == Step::Removed {
                containers.remove(&id);
            }
        }
    }
}

/// Returns `None` for a container that is not a task, such as a debug container.
fn task_id(container: &str) -> Option<TaskId> {
    ObjectId::parse(container).map(|id| TaskId(id.0))
}

/// Returns `true` if the views show a task's container as it is after this step.
fn is_shown(views: &Views, id: TaskId, step: Step) -> bool {
    let has_reached = |state: TaskState| views.task(&id).is_none_or(|task| task.report.state >= state);
    match step {
        Step::Created => has_reached(TaskState::Starting),
        Step::Started(state) => has_reached(state),
        Step::Exited { .. } => has_reached(TaskState::Complete),
        _ => true,
    }
}

/// Returns the attributes of a container's events, or no attributes if it has no stored settings.
fn stored_attributes(status: ContainerStatus) -> Attributes {
    let stored = settings::stored(&ContainerSpec { labels: status.labels, ..ContainerSpec::default() });
    stored.map_or_default(|stored| event_attributes(stored.config.labels, &stored.name, &stored.config.image))
}

fn publish_oom(events: &Events, container: &Container) {
    tracing::warn!(task = %container.id, "the kernel killed a process of a task because it ran out of memory");
    events.publish(container.event("oom", &[]));
}

/// What the earlier steps of a container mean for its later events.
#[derive(Debug)]
struct Container {
    id: TaskId,
    /// These are kept, because the last events come when the task and its service may be gone.
    attributes: Attributes,
    /// Whether the `die` event is still to come.
    is_running: bool,
    is_stopping: bool,
}

impl Container {
    fn new(id: TaskId, attributes: Attributes) -> Self {
        Self { id, attributes, is_running: false, is_stopping: false }
    }

    /// Describes a container that an earlier daemon has created.
    fn found(id: TaskId, status: ContainerStatus) -> Self {
        let is_running = match &status.state {
            ContainerState::Created { .. } => false,
            ContainerState::Running { .. } => true,
            // A success may never be acknowledged, so it would get an event after each restart.
            ContainerState::Exited(exit) => !status.exit_acknowledged && exit.code != 0,
        };
        Self { is_running, ..Self::new(id, stored_attributes(status)) }
    }

    /// Takes the attributes from the views if the container has none of its own.
    fn describe_from(&mut self, views: &Views) {
        if self.attributes.is_empty()
            && let Some(task) = views.task(&self.id)
        {
            self.attributes = tasks::attributes(views, task);
        }
    }

    /// Returns the events of a step.
    fn advance(&mut self, step: Step) -> Vec<Event> {
        match step {
            Step::Created => vec![self.event("create", &[])],
            Step::Started(_) => {
                self.is_running = true;
                vec![self.event("start", &[])]
            }
            Step::Health(status) => vec![self.event(&format!("health_status: {}", status.word()), &[])],
            Step::Attached => vec![self.event("attach", &[])],
            Step::ProcessesListed => vec![self.event("top", &[])],
            Step::Signalled(_) | Step::Stopping(_) | Step::Exited { .. } if !self.is_running => Vec::new(),
            Step::Signalled(signal) | Step::Stopping(signal) => {
                self.is_stopping |= matches!(step, Step::Stopping(_));
                vec![self.event("kill", &[("signal", signal.to_string())])]
            }
            Step::Exited { code, ran_ms } => {
                self.is_running = false;
                let further =
                    [("exitCode", code.unwrap_or(KILLED).to_string()), ("execDuration", (ran_ms / 1_000).to_string())];

                let mut events = vec![self.event("die", &further)];
                if self.is_stopping {
                    events.push(self.event("stop", &[]));
                }
                events
            }
            Step::Removed => vec![self.event("destroy", &[])],
        }
    }

    fn event(&self, action: &str, further: &[(&str, String)]) -> Event {
        let mut attributes = self.attributes.clone();
        attributes.extend(further.iter().map(|(name, value)| ((*name).to_owned(), value.clone())));
        Event::new(Kind::Container, action, self.id.to_string(), attributes)
    }
}

#[cfg(test)]
mod tests {
    use shoal_engine::container::health::HealthStatus;
    use shoal_engine::testing::views;

    use super::*;

    const EXITED: Step = Step::Exited { code: Some(3), ran_ms: 2_500 };

    fn actions(steps: &[Step]) -> String {
        let mut container = Container::new(TaskId([1; 16]), Attributes::new());
        let events = steps.iter().flat_map(|step| container.advance(*step));
        events.map(|event| event.action).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn only_a_stop_is_followed_by_the_stop_event() {
        let started = Step::Started(TaskState::Starting);
        let unhealthy = Step::Health(HealthStatus::Unhealthy);
        assert_eq!(
            actions(&[Step::Created, started, unhealthy, Step::Stopping(15), EXITED, Step::Removed]),
            "create, start, health_status: unhealthy, kill, die, stop, destroy"
        );
        assert_eq!(actions(&[started, Step::Signalled(9), EXITED]), "start, kill, die");
    }

    #[test]
    fn exit_from_before_a_restart_has_no_second_event() {
        assert_eq!(actions(&[EXITED, Step::Stopping(15), Step::Removed]), "destroy");
    }

    #[test]
    fn events_wait_until_the_container_list_agrees() {
        let mut views = views();
        let id = views.tasks[1].report.id;
        let started = Step::Started(TaskState::Running);

        views.tasks[1].report.state = TaskState::Starting;
        assert!(!is_shown(&views, id, started) && is_shown(&views, id, Step::Started(TaskState::Starting)));
        views.tasks[1].report.state = TaskState::Stopping;
        assert!(is_shown(&views, id, started) && !is_shown(&views, id, EXITED));
        views.tasks[1].report.state = TaskState::Shutdown;
        assert!(is_shown(&views, id, EXITED));
    }
}
