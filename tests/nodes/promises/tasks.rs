//! Talks to the tasks of the application, which connect to a Unix socket for as long as they run. See `app.c`.
//!
//! The test therefore knows what runs, and with which contents, without asking shoal.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::history::{Event, History, Number, Role, Rows, Task, Version};
use crate::support::until;

/// What the tasks of a release do when they start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    Works,
    Crashes,
    /// Exits with 0, like a server that puts itself in the background.
    Exits,
    NeverHealthy,
    /// Waits for [`Tasks::allow_starts`], and then needs a server that a node without a network cannot reach.
    NeedsNetwork,
}

#[derive(Clone)]
pub(super) struct Tasks {
    history: History,
    shared: Arc<Mutex<Shared>>,
}

struct Shared {
    connections: BTreeMap<usize, Connection>,
    behaviours: BTreeMap<Number, Behaviour>,
    /// The releases of which a task has connected.
    tried: BTreeSet<Number>,
    nodes_without_network: BTreeSet<String>,
    are_starts_allowed: bool,
    last_change: Instant,
}

struct Connection {
    task: Task,
    stream: UnixStream,
    is_serving: bool,
    /// The number of requests that the task has not answered yet.
    unanswered: usize,
}

impl Connection {
    fn send(&mut self, request: &str) {
        self.unanswered += 1;
        // This fails if the task has just exited, which its reader notices.
        let _ = self.stream.write_all(format!("{request}\n").as_bytes());
    }
}

impl Shared {
    /// Answers the first report of a task.
    fn start(&mut self, id: usize) {
        let Some(connection) = self.connections.get_mut(&id) else { return };
        let task = &connection.task;
        if task.role != Role::Web {
            return connection.send("serve");
        }

        self.tried.insert(task.version.image);
        match self.behaviours.get(&task.version.image) {
            Some(Behaviour::NeverHealthy) => {}
            Some(Behaviour::NeedsNetwork) if !self.are_starts_allowed => {}
            Some(Behaviour::NeedsNetwork) if self.nodes_without_network.contains(&task.node) => {
                connection.send("crash")
            }
            Some(Behaviour::Works | Behaviour::NeedsNetwork) => connection.send("serve"),
            Some(Behaviour::Exits) => connection.send("complete"),
            Some(Behaviour::Crashes) | None => connection.send("crash"),
        }
    }
}

impl Tasks {
    pub(super) fn listen(socket: &Path, history: History) -> Result<Self> {
        let listener = UnixListener::bind(socket)?;
        let shared = Shared {
            connections: BTreeMap::new(),
            behaviours: BTreeMap::new(),
            tried: BTreeSet::new(),
            nodes_without_network: BTreeSet::new(),
            are_starts_allowed: false,
            last_change: Instant::now(),
        };
        let tasks = Self { history, shared: Arc::new(Mutex::new(shared)) };

        let acceptor = tasks.clone();
        thread::spawn(move || {
            for (id, stream) in listener.incoming().flatten().enumerate() {
                let reader = acceptor.clone();
                thread::spawn(move || reader.follow(id, stream));
            }
        });
        Ok(tasks)
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the reports of one task until it exits.
    fn follow(&self, id: usize, stream: UnixStream) -> Result<()> {
        let mut lines = BufReader::new(stream.try_clone()?).lines().map_while(Result::ok);
        let task = parse_task(id, &lines.next().context("the task has exited")?)?;
        self.lock().connections.insert(id, Connection { task, stream, is_serving: false, unanswered: 0 });
        self.lock().start(id);

        for line in lines {
            self.receive_rows(id, parse_rows(&line));
        }

        let mut shared = self.lock();
        let Some(connection) = shared.connections.remove(&id) else { return Ok(()) };
        if connection.is_serving {
            shared.last_change = Instant::now();
            self.history.record(Event::Stopped(connection.task));
        } else {
            self.history.record(Event::FailedToStart(connection.task));
        }
        Ok(())
    }

    fn receive_rows(&self, id: usize, rows: Rows) {
        let mut shared = self.lock();
        let Some(connection) = shared.connections.get_mut(&id) else { return };
        connection.task.rows = rows;
        connection.unanswered = connection.unanswered.saturating_sub(1);
        if connection.is_serving {
            return;
        }

        connection.is_serving = true;
        self.history.record(Event::Started(connection.task.clone()));
        if connection.task.role == Role::Job {
            connection.send("complete");
        }
        shared.last_change = Instant::now();
    }

    pub(super) fn set_behaviour(&self, release: Number, behaviour: Behaviour) {
        self.lock().behaviours.insert(release, behaviour);
    }

    pub(super) fn was_tried(&self, release: Number) -> bool {
        self.lock().tried.contains(&release)
    }

    pub(super) fn set_network(&self, node: &str, is_connected: bool) {
        let nodes = &mut self.lock().nodes_without_network;
        if is_connected {
            nodes.remove(node);
        } else {
            nodes.insert(node.to_owned());
        }
    }

    /// Lets the tasks with [`Behaviour::NeedsNetwork`] continue.
    pub(super) fn allow_starts(&self) {
        let mut shared = self.lock();
        shared.are_starts_allowed = true;

        let waiting = shared.connections.iter().filter(|(_, task)| !task.is_serving && task.unanswered == 0);
        for id in waiting.map(|(id, _)| *id).collect::<Vec<_>>() {
            shared.start(id);
        }
    }

    /// Returns the tasks of a service, including the tasks that do not serve.
    pub(super) fn running(&self, role: Role) -> Vec<Task> {
        let shared = self.lock();
        shared
            .connections
            .values()
            .map(|connection| &connection.task)
            .filter(|task| task.role == role)
            .cloned()
            .collect()
    }

    pub(super) fn serving(&self) -> Vec<Task> {
        let shared = self.lock();
        let serving = shared.connections.values().filter(|connection| connection.is_serving);
        serving.map(|connection| connection.task.clone()).collect()
    }

    /// Returns the time since a task last began or ceased to serve.
    pub(super) fn quiet_time(&self) -> Duration {
        self.lock().last_change.elapsed()
    }

    /// Sends a row to every writer, and records which of them have stored it.
    pub(super) fn write(&self, row: Number) -> Result<()> {
        for task in self.ask_writers(&format!("write {row}"))? {
            if task.rows.contains(&row) {
                self.history.record(Event::Wrote(task, row));
            }
        }
        Ok(())
    }

    /// Returns the tasks that serve, after the writers have read their rows again.
    pub(super) fn read(&self) -> Result<Vec<Task>> {
        self.ask_writers("read")
    }

    fn ask_writers(&self, request: &str) -> Result<Vec<Task>> {
        let is_writer =
            |connection: &Connection| connection.is_serving && Role::WRITERS.contains(&connection.task.role);
        for connection in self.lock().connections.values_mut().filter(|connection| is_writer(connection)) {
            connection.send(request);
        }

        until("all writers have answered or exited", || {
            ensure!(self.lock().connections.values().all(|task| !is_writer(task) || task.unanswered == 0));
            Ok(self.serving())
        })
    }

    /// Makes every task exit with an error, and waits until they have.
    pub(super) fn kill_all(&self) -> Result<()> {
        let mut killed = Vec::new();
        for (id, connection) in &mut self.lock().connections {
            connection.send("crash");
            killed.push(*id);
        }

        until("all tasks have exited", || {
            ensure!(!killed.iter().any(|id| self.lock().connections.contains_key(id)));
            Ok(())
        })
    }
}

fn parse_task(id: usize, line: &str) -> Result<Task> {
    let words: Vec<&str> = line.split(' ').collect();
    let [service, node, slot, image, config, setting, secret] = words[..] else { bail!("invalid report: {line}") };
    Ok(Task {
        id,
        role: Role::ALL.into_iter().find(|role| role.service() == service).context("unknown service")?,
        node: node.to_owned(),
        slot: slot.parse()?,
        version: Version { image: image.parse()?, config: config.parse()?, setting: setting.parse()? },
        secret: secret.parse()?,
        rows: Rows::new(),
    })
}

pub(super) fn parse_rows(text: &str) -> Rows {
    text.split_whitespace().filter_map(|row| row.parse().ok()).collect()
}
