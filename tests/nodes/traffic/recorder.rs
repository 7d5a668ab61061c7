//! Listens on the test's Unix socket, and records what the servers and clients report.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader};
use std::net::IpAddr;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use anyhow::{Context, Result};
use nix::sys::socket::{getsockopt, sockopt};

use crate::traffic::contract::Task;
use crate::traffic::flows::Origin;
use crate::traffic::protocol::{Attempt, Order, Report, now, send};

#[derive(Default)]
pub(crate) struct Records {
    /// The servers, each with its PID.
    pub(crate) tasks: Vec<(i32, Task)>,
    /// The attempts of each flow of the current round.
    pub(crate) attempts: BTreeMap<usize, BTreeMap<usize, Attempt>>,
    pub(crate) clients: BTreeMap<String, ClientProcess>,
}

pub(crate) struct ClientProcess {
    stream: Arc<UnixStream>,
    pub(crate) addresses: BTreeSet<IpAddr>,
}

impl Records {
    pub(crate) fn tasks_of<'a>(&'a self, service: &str) -> Vec<&'a Task> {
        self.tasks.iter().map(|(_, task)| task).filter(|task| task.identity.service == service).collect()
    }
}

#[derive(Clone, Default)]
pub(crate) struct Recorder(Arc<Mutex<Records>>);

impl Recorder {
    pub(crate) fn listen(path: &Path) -> Result<Self> {
        let listener = UnixListener::bind(path)?;
        let recorder = Self::default();
        let shared = recorder.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let recorder = shared.clone();
                thread::spawn(move || recorder.record(&Arc::new(stream)));
            }
        });
        Ok(recorder)
    }

    pub(crate) fn records(&self) -> MutexGuard<'_, Records> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn order(&self, origin: Origin, order: &Order) -> Result<()> {
        let stream = self.records().clients.get(&origin.to_string()).map(|client| Arc::clone(&client.stream));
        let stream = stream.with_context(|| format!("the client {origin} is not running"))?;
        send(&stream, order)
    }

    pub(crate) fn order_all(&self, order: &Order) {
        let streams: Vec<_> = self.records().clients.values().map(|client| Arc::clone(&client.stream)).collect();
        for stream in streams {
            // The clients on a node that was drained or lost power are gone.
            let _ = send(&stream, order);
        }
    }

    fn record(&self, stream: &Arc<UnixStream>) -> Result<()> {
        let pid = getsockopt(&**stream, sockopt::PeerCredentials)?.pid();
        let mut task = None;
        for line in BufReader::new(&**stream).lines().map_while(Result::ok) {
            let report = serde_json::from_str(&line)?;
            let mut records = self.records();
            match report {
                Report::Server(identity) => {
                    task = Some(records.tasks.len());
                    records.tasks.push((pid, Task { identity, started: now(), stopping: None, exited: None }));
                }
                Report::Stopping(time) => records.tasks[task.context("expected a server")?].1.stopping = Some(time),
                Report::Client { name, addresses } => {
                    records.clients.insert(name, ClientProcess { stream: Arc::clone(stream), addresses });
                }
                Report::Attempt { flow, number, attempt } => {
                    if let Some(attempts) = records.attempts.get_mut(&flow) {
                        attempts.insert(number, attempt);
                    }
                }
            }
        }

        if let Some(task) = task {
            self.records().tasks[task].1.exited = Some(now());
        }
        Ok(())
    }
}
