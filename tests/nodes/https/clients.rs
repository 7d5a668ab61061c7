//! Clients that keep running while the cluster changes.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};

use crate::https::site::{ALL, APP, HERE, Site};
use crate::support::inside;
use crate::support::tool;

/// The number of requests in one run of a client. Its connections stay open for that long.
const BATCH: usize = 300;
const WEBSOCKETS_PER_NODE: usize = 4;

/// Sends requests to all nodes during `events`, and until `minimum` were sent. Fails unless all of them succeed.
///
/// `h2load` sends POST requests over HTTP/1.1, which nobody may repeat. `curl` sends GET requests over HTTP/2.
pub(crate) fn under_load(site: &mut Site, minimum: usize, events: fn(&mut Site) -> Result<()>) -> Result<usize> {
    site.shell("echo order > body")?;
    let mut commands = Vec::new();
    for node in ALL {
        let h2load = format!("h2load --h1 -n {BATCH} -c 3 -d body --connect-to={}:443", site.address(node));
        commands.push(format!("{h2load} https://{APP}/ | tee /dev/stderr | grep -q 'status codes: {BATCH} 2xx'"));

        let curl = format!("{} --http2 --fail --fail-early --parallel --parallel-max 3", site.curl(node));
        commands.push(format!("{curl} --no-progress-meter 'https://{APP}/[1-{BATCH}]' > /dev/null"));
    }

    let namespace = site.client.node.namespace.clone();
    let directory = site.path("");
    let sent = AtomicUsize::new(0);
    let is_over = AtomicBool::new(false);
    let repeat = |line: &String| {
        while !is_over.load(Ordering::Relaxed) || sent.load(Ordering::Relaxed) < minimum {
            let mut command = Command::new("ip");
            let output =
                command.args(["netns", "exec", &namespace, "sh", "-c", line]).current_dir(&directory).output()?;
            ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
            sent.fetch_add(BATCH, Ordering::Relaxed);
        }
        Ok(())
    };

    thread::scope(|scope| {
        let clients: Vec<_> = commands.iter().map(|line| scope.spawn(|| repeat(line))).collect();
        let outcome = events(site);
        is_over.store(true, Ordering::Relaxed);

        for client in clients {
            client.join().map_err(|_| anyhow!("a client has panicked"))??;
        }
        outcome
    })?;
    Ok(sent.into_inner())
}

/// Open WebSockets through all nodes.
pub(crate) struct WebSockets(Child);

impl WebSockets {
    pub(crate) fn open(site: &Site) -> Result<Self> {
        let mut command = Command::new(tool("python/bin/python"));
        command.arg(format!("{HERE}/websocket_client.py")).arg(site.path("ca.crt"));
        command.args(ALL.map(|node| site.address(node))).stdin(Stdio::piped()).stdout(Stdio::piped());

        let mut websockets = Self(inside(&site.client.node.namespace, move || command.spawn())??);
        websockets.check()?;
        Ok(websockets)
    }

    /// Checks that every WebSocket still echoes a message.
    pub(crate) fn check(&mut self) -> Result<()> {
        self.0.stdin.as_mut().context("the stream is not piped")?.write_all(b"hello\n")?;
        let mut answered = String::new();
        BufReader::new(self.0.stdout.as_mut().context("the stream is not piped")?).read_line(&mut answered)?;

        let expected = ALL.len() * WEBSOCKETS_PER_NODE;
        ensure!(answered.trim() == expected.to_string(), "{answered:?} of {expected} WebSockets have answered");
        Ok(())
    }
}

impl Drop for WebSockets {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
