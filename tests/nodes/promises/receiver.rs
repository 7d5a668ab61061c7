//! Receives the cluster's alerts, and records them in the history.
//!
//! Each machine has the receiver on its own loopback address, so a manager can deliver whenever it runs.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::history::{Alert, Event, History, Problem};
use crate::support::inside;

const ADDRESS: &str = "127.0.0.1:8099";
/// Shorter than the default, because a fault lasts until its alerts have arrived.
pub(super) const DELAY: Duration = Duration::from_secs(10);

/// Returns the command that adds the receiver to the cluster.
pub(super) fn add_line() -> String {
    format!("shoal alert add --name test --delay {}s http://{ADDRESS}/", DELAY.as_secs())
}

pub(super) fn listen(namespace: &str, history: History) -> Result<()> {
    let listener = inside(namespace, || TcpListener::bind(ADDRESS))??;
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // A node may lose its power in the middle of a request.
            if let Err(error) = receive(&stream, &history) {
                history.note(format!("an alert was not received: {error:#}"));
            }
        }
    });
    Ok(())
}

fn receive(mut stream: &TcpStream, history: &History) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(reader.read_line(&mut head)? > 0, "the request is incomplete");
    }

    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("expected a length")?;
    let message: Value = serde_json::from_reader(reader.take(length.parse()?))?;
    history.record(Event::Alert(Alert {
        id: field(&message, "id")?,
        is_firing: message["status"] == "firing",
        sender: field(&message, "node")?,
        problem: parse_problem(&message)?,
    }));
    Ok(stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")?)
}

/// Reads an alert, or a problem from `shoal status --json`, which has the same fields.
pub(super) fn parse_problem(problem: &Value) -> Result<Problem> {
    // The message that resolves an alert need not repeat the cause.
    let cause = problem["cause"].as_str().unwrap_or_default();
    let text = format!("{}. {cause}", field(problem, "summary")?);
    Ok(Problem { code: field(problem, "kind")?, subject: field(problem, "subject")?, text })
}

fn field(object: &Value, name: &str) -> Result<String> {
    object[name].as_str().map(str::to_owned).with_context(|| format!("expected `{name}` in {object}"))
}
