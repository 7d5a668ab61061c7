//! Collects the logs of a service or task from the nodes that have them.
//!
//! Each node gets one request for its listed tasks and one for its archived tasks. In follow mode, new tasks are added
//! when they appear in the views. If a node becomes unreachable, its logs resume from the last received line.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use shoal_api::timestamp::now_ms;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_cluster::{NodeId, ServiceId, TaskId, Views};
use shoal_engine::log_archive;
use shoal_engine::tasks::merge::{LogMerger, MergeOrder, Merged, REORDER_WINDOW};
use shoal_engine::tasks::{LOG_TASKS_MAX, LogRequest, TaskError, TaskLine};
use shoal_operations::cluster::ClusterAccess;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::options::Options;
use super::{Owner, STDERR, STDOUT, attributes, frame, superseded};

/// Delay before a failed log request is retried.
const RETRY: Duration = Duration::from_secs(1);

/// The service or task whose logs were requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Service(ServiceId),
    Task(TaskId),
}

impl Scope {
    fn holds(self, task: &TaskView) -> bool {
        match self {
            Self::Service(id) => task.report.service == id,
            Self::Task(id) => task.report.id == id,
        }
    }

    /// Returns the listed tasks that this scope holds.
    fn tasks(self, views: &Views) -> impl Iterator<Item = &TaskView> {
        let service = match self {
            Self::Service(id) => Some(id),
            Self::Task(id) => views.task(&id).map(|task| task.report.service),
        };
        service.into_iter().flat_map(move |id| views.tasks_of(&id)).filter(move |task| self.holds(task))
    }

    /// Returns `true` if new tasks can still appear in this scope.
    fn lasts(self, views: &Views) -> bool {
        match self {
            Self::Service(id) => views.service(&id).is_some(),
            Self::Task(_) => false,
        }
    }
}

/// The state of one log request.
struct LogCollector {
    cluster: ClusterAccess,
    scope: Scope,
    options: Options,
    tty: bool,
    begun_ms: u64,
    merger: LogMerger,
    tasks: BTreeMap<TaskId, LogCursor>,
    /// The node and tasks behind each source of the merger.
    sources: BTreeMap<u64, (NodeId, Vec<TaskId>)>,
    /// Nodes whose request failed, with the earliest time for a retry.
    failed: HashMap<NodeId, Instant>,
    /// Nodes that have already been reported to the client as unavailable.
    noted: BTreeSet<NodeId>,
    /// The encoded attributes of each task that has sent a line, if the client asked for details.
    attributes: HashMap<TaskId, String>,
    out: BytesMut,
}

/// The read position in one task's log.
struct LogCursor {
    owner: Owner,
    /// Whether the task's source failed before the end of the log.
    is_lost: bool,
    /// The timestamp of the last line, and the number of lines with that timestamp.
    last: (String, usize),
    /// The value of `last` at the time of a retry. The source sends these lines again, and they must be skipped.
    repeated: (String, usize),
}

impl LogCursor {
    fn new(task: &TaskView) -> Self {
        Self { owner: task.into(), is_lost: false, last: Default::default(), repeated: Default::default() }
    }

    /// Records a line. Returns `true` if the client has already received it.
    fn is_repeated(&mut self, line: &TaskLine) -> bool {
        let time = &line.line.time;
        match time.cmp(&self.repeated.0) {
            Ordering::Less => return true,
            Ordering::Equal if self.repeated.1 > 0 => {
                self.repeated.1 -= 1;
                return true;
            }
            Ordering::Equal | Ordering::Greater => {}
        }

        if *time == self.last.0 {
            self.last.1 += 1;
        } else {
            self.last = (time.clone(), 1);
        }
        false
    }
}

/// Sends frames until the logs end or the client disconnects.
pub(super) async fn follow(
    cluster: ClusterAccess,
    scope: Scope,
    archived: Vec<TaskView>,
    options: Options,
    tty: bool,
    frames: mpsc::Sender<Bytes>,
) {
    let order = if options.follow { MergeOrder::Following(REORDER_WINDOW) } else { MergeOrder::Strict };
    let mut views = cluster.views.clone();
    let mut collector = LogCollector {
        cluster,
        scope,
        options,
        tty,
        begun_ms: now_ms(),
        merger: LogMerger::new(order),
        tasks: BTreeMap::new(),
        sources: BTreeMap::new(),
        failed: HashMap::new(),
        noted: BTreeSet::new(),
        attributes: HashMap::new(),
        out: BytesMut::new(),
    };

    let first = Arc::clone(&views.borrow());
    let known: Vec<&TaskView> = scope.tasks(&first).chain(&archived).collect();
    let left_out = tokio::select! {
        found = superseded::find(&collector.cluster, &known, &collector.options) => found,
        () = frames.closed() => return,
    };
    // A task that has a cursor counts as requested.
    for task in known.into_iter().filter(|task| left_out.contains(&task.report.id)) {
        collector.tasks.insert(task.report.id, LogCursor::new(task));
    }

    collector.begin(&first);
    collector.ask_archives(archived);
    drop(first);

    loop {
        let current = Arc::clone(&views.borrow_and_update());
        collector.begin(&current);
        if !collector.out.is_empty() && frames.send(collector.out.split().freeze()).await.is_err() {
            return;
        }

        let time_left = collector.options.time_left();
        let is_following = collector.options.follow && time_left != Some(Duration::ZERO);
        let lasts = is_following && (scope.lasts(&current) || !collector.failed.is_empty());
        if collector.merger.is_over() && !lasts {
            return;
        }

        let end = time_left.map(|left| Instant::now() + left);
        let retry = collector.failed.values().copied().chain(end).min();
        let more = async {
            tokio::select! {
                changed = views.changed() => changed.is_ok(),
                () = sleep_until(retry) => true,
            }
        };

        let merged = tokio::select! {
            merged = collector.merger.next(), if !collector.merger.is_over() => merged,
            is_open = more, if lasts => if is_open { None } else { return },
            () = frames.closed() => return,
        };
        if let Some(merged) = merged {
            collector.fetch_attributes(&merged).await;
            collector.take(merged);
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}

impl LogCollector {
    /// Requests the logs of new tasks and retries failed requests, with one request per node.
    fn begin(&mut self, views: &Views) {
        let now = Instant::now();
        let mut wanted: BTreeMap<(NodeId, bool), Vec<&TaskView>> = BTreeMap::new();
        for task in self.scope.tasks(views).filter(|task| has_log(task)) {
            if !self.options.selects(task) || views.removed.contains_key(&task.node) {
                continue;
            }
            match self.tasks.get(&task.report.id) {
                None => wanted.entry((task.node, false)).or_default().push(task),
                Some(cursor) if cursor.is_lost && self.options.follow => {
                    wanted.entry((task.node, true)).or_default().push(task);
                }
                Some(_) => {}
            }
        }

        // Forget nodes that have nothing to retry. Their expired timers would otherwise fire in a busy loop.
        self.failed.retain(|node, _| [false, true].iter().any(|again| wanted.contains_key(&(*node, *again))));
        for ((node, again), tasks) in wanted {
            if !tasks[0].reachable {
                self.failed.entry(node).and_modify(|at| *at = now + RETRY);
                if self.noted.insert(node) {
                    self.note(views, tasks[0].into(), &TaskError::Unreachable("it is down".to_owned()));
                }
            } else if self.failed.get(&node).is_none_or(|at| *at <= now) {
                if self.failed.remove(&node).is_some() {
                    self.noted.remove(&node);
                }
                for batch in tasks.chunks(LOG_TASKS_MAX) {
                    self.ask(node, batch, again);
                }
            }
        }
    }

    /// Requests logs from a node. A retry (`again`) resumes from the last received line.
    fn ask(&mut self, node: NodeId, tasks: &[&TaskView], again: bool) {
        let mut since = None;
        for task in tasks {
            let cursor = self.tasks.entry(task.report.id).or_insert_with(|| LogCursor::new(task));
            cursor.is_lost = false;
            cursor.repeated = cursor.last.clone();
            let last = (!cursor.last.0.is_empty()).then(|| cursor.last.0.clone());
            since = if task.report.id == tasks[0].report.id { last } else { last.min(since) };
        }

        // `tail` does not apply to tasks that started after the client's request.
        let is_old = tasks.iter().all(|task| task.report.since_ms < self.begun_ms);
        let mut request = self.request(tasks.iter().map(|task| task.report.id).collect());
        request.since = since.max(request.since);
        if again || !is_old {
            request.tail = None;
        }
        self.add_source(node, request);
    }

    /// Requests the logs of the archived tasks that have not been requested as listed tasks.
    fn ask_archives(&mut self, archived: Vec<TaskView>) {
        let mut wanted: BTreeMap<NodeId, Vec<TaskId>> = BTreeMap::new();
        for task in archived {
            if self.scope.holds(&task) && self.options.selects(&task) && !self.tasks.contains_key(&task.report.id) {
                self.tasks.insert(task.report.id, LogCursor::new(&task));
                wanted.entry(task.node).or_default().push(task.report.id);
            }
        }

        for (node, tasks) in wanted {
            for batch in tasks.chunks(log_archive::TASKS_MAX) {
                let mut request = self.request(batch.to_vec());
                request.follow = false;
                request.search.is_archive = true;
                self.add_source(node, request);
            }
        }
    }

    fn request(&self, tasks: Vec<TaskId>) -> LogRequest {
        let Options { tail, since, until, stdout, stderr, follow, search, .. } = self.options.clone();
        LogRequest { tasks, tail, since, until, stdout, stderr, follow, search }
    }

    fn add_source(&mut self, node: NodeId, request: LogRequest) {
        let ids = request.tasks.clone();
        let number = self.sources.keys().next_back().map_or(0, |last| last + 1);
        self.merger.add(number, (self.cluster.task_router)(node).logs(request), ids.len() == 1);
        self.sources.insert(number, (node, ids));
    }

    async fn fetch_attributes(&mut self, merged: &Merged) {
        let Merged::Lines(lines) = merged else { return };
        for line in lines {
            if self.options.details && !self.attributes.contains_key(&line.task) {
                let attributes = attributes::fetch(&self.cluster, &line.task).await;
                self.attributes.insert(line.task, attributes);
            }
        }
    }

    fn take(&mut self, merged: Merged) {
        match merged {
            Merged::Lines(lines) => {
                for line in &lines {
                    self.line(line);
                }
            }
            Merged::Missing(task, TaskError::Missing(_)) => self.await_container(task),
            Merged::Missing(task, error) => {
                if let Some(owner) = self.tasks.get(&task).map(|cursor| cursor.owner) {
                    self.render_note(&owner, &error.to_string());
                }
            }
            Merged::CompleteUntil(_) => {}
            Merged::Failed(number, error) => {
                let Some((node, tasks)) = self.sources.get(&number).cloned() else { return };
                // A retry cannot succeed if the request was denied because this node is a worker.
                let is_lost = !matches!(error, TaskError::NotManager(_));
                for id in &tasks {
                    self.tasks.entry(*id).and_modify(|cursor| cursor.is_lost = is_lost);
                }
                if self.options.follow && is_lost {
                    self.failed.insert(node, Instant::now() + RETRY);
                }
                let views = self.cluster.views();
                let first = tasks.iter().find_map(|id| Some(self.tasks.get(id)?.owner));
                if let Some(task) = first
                    && self.noted.insert(node)
                {
                    self.note(&views, task, &error);
                }
            }
        }
    }

    /// Schedules a retry for a task whose container is still being created. A finished task without a container has no
    /// log. A client that requested only that task has already received an error.
    fn await_container(&mut self, id: TaskId) {
        let views = self.cluster.views();
        let task = views.task(&id).filter(|task| !task.report.state.is_final());
        let Some(task) = task.filter(|_| self.options.follow) else { return };
        for (_, tasks) in self.sources.values_mut() {
            tasks.retain(|task| *task != id);
        }
        self.tasks.entry(id).and_modify(|cursor| cursor.is_lost = true);
        self.failed.insert(task.node, Instant::now() + RETRY);
    }

    fn line(&mut self, line: &TaskLine) {
        let Some(cursor) = self.tasks.get_mut(&line.task) else { return };
        if !cursor.is_repeated(line) {
            let owner = cursor.owner;
            let stream = if line.line.stream == "stderr" { STDERR } else { STDOUT };
            self.render(stream, &owner, &line.line.time, line.line.log.as_bytes(), false);
        }
    }

    /// Reports that a node's logs are unavailable, in a line attributed to one of its tasks.
    fn note(&mut self, views: &Views, task: Owner, error: &TaskError) {
        let name =
            views.member(&task.node).map_or_else(|| task.node.to_string(), |member| member.meta.name.to_string());
        self.render_note(&task, &format!("the logs on {name} are missing: {error}"));
    }

    fn render_note(&mut self, task: &Owner, text: &str) {
        let time = shoal_containers::log::rfc3339(std::time::SystemTime::now());
        self.render(STDERR, task, &time, format!("shoal: {text}\n").as_bytes(), true);
    }

    fn render(&mut self, stream: u8, owner: &Owner, time: &str, text: &[u8], is_note: bool) {
        let time = if self.options.timestamps { format!("{time} ") } else { String::new() };
        let attributes = self.attributes.get(&owner.task).map_or("", String::as_str);
        let details =
            if self.options.details { format!("{}{attributes} ", owner.details(is_note)) } else { String::new() };

        // The output of a terminal has no frames, so a client finds the next labels only after a newline.
        let needs_end = self.tty && self.options.details && !text.ends_with(b"\n");
        let end: &[u8] = if needs_end { b"\n" } else { b"" };
        frame(&mut self.out, stream, self.tty, &[time.as_bytes(), details.as_bytes(), text, end]);
    }
}

/// Returns `true` if a task may have a container, and therefore a log.
fn has_log(task: &TaskView) -> bool {
    match task.report.state {
        TaskState::Accepted | TaskState::Preparing => false,
        TaskState::Starting
        | TaskState::Running
        | TaskState::Stopping
        | TaskState::Complete
        | TaskState::Failed
        | TaskState::Shutdown => true,
    }
}
