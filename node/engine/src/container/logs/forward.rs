//! Sends a container's log to its server, and resumes at the right line after the server or the daemon was down.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use shoal_containers::Runtime;
use shoal_containers::log::{LogLine, LogQuery};
use shoal_sys::error_chain::chain;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::context::LogContext;
use super::destination::{Address, Connection};
use super::journald;
use super::options::{LogOptions, Server};

/// A longer line is sent in pieces, as in Docker. Each piece fits into a datagram.
pub(super) const MESSAGE_BYTES_MAX: usize = 16 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_MIN: Duration = Duration::from_millis(100);
const RETRY_MAX: Duration = Duration::from_secs(5);
/// How long the removal of a container waits for its last lines to be sent.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The background tasks that forward logs.
#[derive(Debug, Default)]
pub struct Forwarders(Mutex<HashMap<String, (CancellationToken, JoinHandle<()>)>>);

/// The last line that was sent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Position {
    time: String,
    /// The number of sent lines that have this time.
    lines: usize,
    /// Whether the container has exited and its whole log was sent.
    is_end: bool,
}

struct Forwarder {
    runtime: Runtime,
    id: String,
    server: Server,
    context: LogContext,
    hostname: String,
    connection: Option<Connection>,
    /// Cancelled when the container is about to be removed. The next error then ends the forwarding.
    closing: CancellationToken,
}

impl Forwarders {
    /// Like [`Self::start`], for a container that never runs again. Does nothing if its whole log has been sent.
    pub(crate) fn start_once(&self, runtime: &Runtime, id: &str, options: LogOptions) {
        if options.server.is_some() && !runtime.log_position(id).is_some_and(|position: Position| position.is_end) {
            self.start(runtime, id, options);
        }
    }

    /// Forwards the lines of a container that have not been sent yet, if its log driver has a server.
    pub fn start(&self, runtime: &Runtime, id: &str, options: LogOptions) {
        let Some(server) = options.server else { return };
        let Some(container) = runtime.status(id) else { return };

        let closing = CancellationToken::new();
        let forwarder = Forwarder {
            runtime: runtime.clone(),
            id: id.to_owned(),
            server,
            context: LogContext::of(&container.labels),
            hostname: shoal_sys::host::hostname(),
            connection: None,
            closing: closing.clone(),
        };
        let running = tokio::spawn(async move {
            if let Err(error) = forwarder.run().await {
                let error = chain(&error);
                tracing::warn!(task = container.id, error, "the rest of a task's log was not sent to its server");
            }
        });
        self.0.lock().insert(id.to_owned(), (closing, running));
    }

    /// Gives a task's forwarder a short time to finish. Call this before the container is removed.
    pub async fn flush(&self, task: &str) {
        let Some((closing, mut running)) = self.0.lock().remove(task) else { return };
        closing.cancel();
        if timeout(FLUSH_TIMEOUT, &mut running).await.is_err() {
            tracing::warn!(%task, "the log server is too slow, so the rest of a removed task's log was not sent");
            running.abort();
        }
    }
}

impl Forwarder {
    async fn run(mut self) -> io::Result<()> {
        let mut position: Position = self.runtime.log_position(&self.id).unwrap_or_default();
        let mut already_sent = position.clone();
        let query = LogQuery { follow: true, ..LogQuery::default() };
        let mut log = self.runtime.logs(&self.id, query).await.map_err(io::Error::other)?;
        while let Some(batch) = log.next().await {
            let lines: Vec<LogLine> = batch?.iter().flat_map(|line| line.pieces(MESSAGE_BYTES_MAX)).collect();
            for line in lines {
                if !already_sent.skips(&line) {
                    self.deliver(&line, &position).await?;
                    position.advance(line);
                }
            }
            self.record(&position);
        }

        self.record(&Position { is_end: true, ..position });
        if let Some(connection) = self.connection {
            let _ = timeout(RETRY_MAX, connection.close()).await;
        }
        Ok(())
    }

    /// After an error, such as a full disk, the next daemon sends some lines again.
    fn record(&self, position: &Position) {
        let _ = self.runtime.record_log_position(&self.id, position);
    }

    /// Sends the line after `position`, and retries for as long as the container exists.
    async fn deliver(&mut self, line: &LogLine, position: &Position) -> io::Result<()> {
        let message = match &self.server {
            Server::Journald => Some(journald::entry(line, &self.id, &self.context)),
            Server::Syslog(syslog) => syslog.message(line, &self.context.tag, &self.hostname, std::process::id()),
        };
        let Some(message) = message else { return Ok(()) };

        let mut pause = RETRY_MIN;
        loop {
            let is_last_attempt = self.closing.is_cancelled() && self.connection.is_none();
            let Err(error) = self.send(&message).await else { return Ok(()) };
            if is_last_attempt {
                return Err(error);
            }

            if pause == RETRY_MIN {
                self.record(position);
            } else if pause == RETRY_MIN * 2 {
                // The first error is normal after a restart of the server.
                tracing::warn!(task = self.id, server = %self.address(), %error, "cannot send a task's log; retrying");
            }
            self.closing.run_until_cancelled(sleep(pause)).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    async fn send(&mut self, message: &[u8]) -> io::Result<()> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => {
                let address = self.address();
                timeout(CONNECT_TIMEOUT, address.connect()).await??
            }
        };

        connection.send(message).await?;
        self.connection = Some(connection);
        Ok(())
    }

    fn address(&self) -> Address {
        match &self.server {
            Server::Journald => Address::Unix(journald::SOCKET.into()),
            Server::Syslog(syslog) => syslog.address.clone(),
        }
    }
}

impl Position {
    fn advance(&mut self, line: LogLine) {
        self.lines = if line.time == self.time { self.lines + 1 } else { 1 };
        self.time = line.time;
    }

    /// Returns `true` for each line up to this position. No line after it is skipped, even if the clock went back.
    fn skips(&mut self, line: &LogLine) -> bool {
        if self.lines == 0 || line.time > self.time {
            self.lines = 0;
            return false;
        }
        if line.time == self.time {
            self.lines -= 1;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forwarding_resumes_after_the_last_sent_line() {
        let line = |time: &str| LogLine { log: String::new(), stream: String::new(), time: time.to_owned() };
        let log = ["1", "2", "2", "2", "3", "1"].map(line);

        for sent in 0..log.len() {
            let mut position = Position::default();
            for line in &log[..sent] {
                position.advance(line.clone());
            }

            let skipped: Vec<bool> = log.iter().map(|line| position.skips(line)).collect();
            assert_eq!(skipped, (0..log.len()).map(|index| index < sent).collect::<Vec<_>>(), "{sent}");
        }
    }
}
