//! Names the state of a node, a service or a task in a few words.
//!
//! A node, a service or a current task is red or yellow only if the list of problems says so.

use askama::Template;
use shoal_api::problems::{Problem, ProblemKind, SubjectKind};
use shoal_api::schedules::RunState;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::intent::model::update::Verdict;
use shoal_cluster::membership::member::MemberState;

use crate::snapshot::{Node, Service, State, Task};

#[derive(Template)]
#[template(source = r#"<span class="badge {{ tone }}">{{ text }}</span>"#, ext = "html")]
pub(crate) struct Badge {
    /// The colour: `ok`, `warn`, `bad`, `info` or `idle`.
    pub(crate) tone: &'static str,
    pub(crate) text: &'static str,
}

impl askama::filters::HtmlSafe for Badge {}

impl Badge {
    pub(crate) const fn new(tone: &'static str, text: &'static str) -> Self {
        Self { tone, text }
    }

    pub(crate) fn of_node(node: &Node) -> Self {
        match (node.state, node.availability, node.problem) {
            (MemberState::Down, ..) => Self::new("bad", "Down"),
            (.., Some(ProblemKind::NodeMaintenance)) => Self::new("warn", "Maintenance"),
            (MemberState::Left, ..) => Self::new("bad", "Stopped"),
            (MemberState::Suspect, _, problem) => Self::new(problem.map_or("info", tone_of), "Suspect"),
            (_, Availability::Drain, problem) => Self::new(problem.map_or("idle", tone_of), "Drained"),
            (_, Availability::Pause, problem) => Self::new(problem.map_or("idle", tone_of), "Paused"),
            (.., Some(kind)) => Self::new(tone_of(kind), "Has problems"),
            (.., None) => Self::new("ok", "Ready"),
        }
    }

    /// A service with a problem is never green, even if all its tasks are running.
    pub(crate) fn of_service(service: &Service) -> Self {
        let by_tasks = if service.is_job { Self::of_job(service) } else { Self::of_replicas(service) };
        let Some(kind) = service.problem else { return by_tasks.without_alarm() };

        let text = if by_tasks.needs_attention() {
            by_tasks.text
        } else if kind.is_critical() {
            "Failing"
        } else if service.active_rollout().is_some() {
            by_tasks.text
        } else {
            "Has problems"
        };
        Self::new(tone_of(kind), text)
    }

    pub(crate) fn needs_attention(&self) -> bool {
        matches!(self.tone, "warn" | "bad")
    }

    /// Turns red and yellow into grey, for a state that is expected or whose problem is ignored.
    fn without_alarm(self) -> Self {
        if self.needs_attention() { Self::new("idle", self.text) } else { self }
    }

    fn of_replicas(service: &Service) -> Self {
        match service.active_rollout().map(|rollout| rollout.verdict) {
            Some(Verdict::Progressing) => Self::new("info", "Updating"),
            Some(Verdict::RolledBack) => Self::new("info", "Rolling back"),
            Some(_) => Self::new("warn", "Update paused"),
            None if service.wanted == 0 && service.completed > 0 => Self::new("idle", "Completed"),
            None if service.wanted == 0 && !service.has_pending_tasks() => Self::new("idle", "Stopped"),
            None if service.missing_tasks() > 0 || service.wanted == 0 => Self::of_missing_tasks(service),
            None if service.has_health_check => Self::new("ok", "Healthy"),
            None if service.is_checked => Self::new("ok", "Running"),
            None => Self::new("idle", "Running, not checked"),
        }
    }

    /// Tasks are also missing during a first deployment, and between two runs of a worker that exits on purpose.
    fn of_missing_tasks(service: &Service) -> Self {
        let is_failing = service.problem.is_some_and(ProblemKind::is_critical);
        match service.current_tasks().map(|task| task.state).min() {
            _ if is_failing && service.running == 0 => Self::new("bad", "Down"),
            _ if is_failing => Self::new("bad", "Degraded"),
            Some(State::GivenUp) => Self::new("idle", "Given up"),
            Some(State::Restarting) => Self::new("info", "Waiting to restart"),
            Some(State::Pending) => Self::new("info", "Pending"),
            _ => Self::new("info", "Starting"),
        }
    }

    fn of_job(job: &Service) -> Self {
        let is_waiting = job.has_pending_tasks() && job.current_tasks().all(|task| task.state == State::Pending);
        match &job.schedule {
            _ if is_waiting => Self::new("warn", "Pending"),
            Some(schedule) => {
                schedule.runs.first().map_or(Self::new("idle", "Scheduled"), |run| Self::of_run(run.state))
            }
            None if job.tasks.iter().any(|task| task.state == State::GivenUp) => Self::new("bad", "Failed"),
            None if job.current_tasks().next().is_some() => Self::new("info", "Running"),
            None => Self::new("ok", "Completed"),
        }
    }

    pub(crate) fn of_run(state: RunState) -> Self {
        match state {
            RunState::Running => Self::new("info", "Running"),
            RunState::Succeeded => Self::new("ok", "Succeeded"),
            RunState::Failed => Self::new("bad", "Failed"),
            RunState::Replaced => Self::new("idle", "Replaced"),
        }
    }

    pub(crate) fn of_task(service: &Service, task: &Task) -> Self {
        let badge = match task.state {
            State::GivenUp => Self::new("bad", "Given up"),
            State::Restarting => Self::new("bad", "Restarting"),
            State::Pending => Self::new("warn", "Pending"),
            State::Preparing => Self::new("info", "Preparing"),
            State::Starting | State::Running if task.is_failing => Self::new("bad", "Failing"),
            State::Starting => Self::new("info", "Starting"),
            State::Stopping => Self::new("idle", "Stopping"),
            // A task with a health check only counts as running once the check has passed.
            State::Running if service.has_health_check && !task.is_outdated => Self::new("ok", "Healthy"),
            State::Running => Self::new("ok", "Running"),
            State::Failed => Self::new("bad", "Failed"),
            State::Lost => Self::new("bad", "Lost"),
            State::Complete => Self::new("idle", "Complete"),
            State::Stopped => Self::new("idle", "Stopped"),
        };
        if service.problem.is_none() && !task.state.is_history() { badge.without_alarm() } else { badge }
    }
}

pub(crate) fn tone_of(kind: ProblemKind) -> &'static str {
    if kind.is_critical() { "bad" } else { "warn" }
}

/// Returns the page of the object that has a problem.
pub(crate) fn page_of(problem: &Problem) -> Option<String> {
    match problem.kind.subject_kind() {
        SubjectKind::Host => Some("/certificates".to_owned()),
        SubjectKind::Node => Some(format!("/nodes/{}", problem.subject)),
        SubjectKind::Service => Some(format!("/services/{}", problem.subject)),
        SubjectKind::Conflict => Some("/conflicts".to_owned()),
        SubjectKind::Container => Some("/containers".to_owned()),
        SubjectKind::Cluster => None,
    }
}
