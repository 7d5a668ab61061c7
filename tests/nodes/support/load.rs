//! Generates load from every host. Each request resolves a service name and fetches a page from one of its tasks.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::support::{Node, dns, inside};

/// How long a client retries a request before it gives up.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time between two requests of a client.
const PAUSE: Duration = Duration::from_millis(10);
/// The minimum number of requests per client, even in a short test.
const REQUESTS_MIN: usize = 50;
/// The timeout for one attempt, after which the client tries another task.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for one DNS query. It is short, so that two lost datagrams do not look like an outage of [`TIMEOUT`].
const DNS_TIMEOUT: Duration = Duration::from_millis(500);

/// The results of the requests.
#[derive(Debug, Default)]
pub(crate) struct LoadResults {
    pub(crate) requests: usize,
    /// The errors of the attempts that were retried.
    pub(crate) again: Vec<String>,
    pub(crate) failed: Vec<String>,
    /// The longest time that a client waited for a response.
    pub(crate) gap: Duration,
}

/// A group of running clients.
pub(crate) struct Load {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<LoadResults>>,
}

impl Load {
    /// Starts one client for each name on each host.
    pub(crate) fn start<'a>(nodes: impl Iterator<Item = &'a Node>, names: &[&str]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let client = |node: &Node, name: &str| {
            let node = node.clone();
            let name = format!("{name}.shoal.internal");
            let stop = Arc::clone(&stop);
            thread::spawn(move || {
                let mut results = LoadResults::default();
                while results.requests < REQUESTS_MIN || !stop.load(Ordering::Relaxed) {
                    results.ask(&node, &name);
                    thread::sleep(PAUSE);
                }
                results
            })
        };

        let clients = nodes.flat_map(|node| names.iter().map(|name| client(node, name)).collect::<Vec<_>>()).collect();
        Self { stop, clients }
    }

    /// Stops the clients and returns their combined results.
    pub(crate) fn end(self) -> Result<LoadResults> {
        self.stop.store(true, Ordering::Relaxed);
        let mut all = LoadResults::default();
        for client in self.clients {
            let results = client.join().map_err(|_| anyhow::anyhow!("a client panicked"))?;
            all.requests += results.requests;
            all.again.extend(results.again);
            all.failed.extend(results.failed);
            all.gap = all.gap.max(results.gap);
        }

        Ok(all)
    }
}

impl LoadResults {
    fn ask(&mut self, node: &Node, name: &str) {
        let started = Instant::now();
        while let Err(error) = page(node, name, self.requests + self.again.len()) {
            let reported = format!("{name} from {}: {error:#}", node.name);
            if started.elapsed() > TIMEOUT {
                self.failed.push(reported);
                break;
            }
            self.again.push(reported);
            thread::sleep(Duration::from_millis(20));
        }

        self.requests += 1;
        self.gap = self.gap.max(started.elapsed());
    }
}

/// Resolves a name and requests the page from one of its tasks, without retrying.
fn page(node: &Node, name: &str, number: usize) -> Result<()> {
    let answer = dns::ask_within(node, name, DNS_TIMEOUT).context("the DNS query failed")?;
    ensure!(!answer.addresses.is_empty(), "no address: code {}", answer.code);
    let address = answer.addresses[number % answer.addresses.len()];
    let page = inside(&node.namespace, move || -> std::io::Result<String> {
        let mut stream = TcpStream::connect_timeout(&SocketAddr::from((address, 80)), RESPONSE_TIMEOUT)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok(page)
    })?;

    let page = page.with_context(|| address.to_string())?;
    ensure!(page.split(' ').nth(1) == Some("200"), "{address}: {page:?}");
    Ok(())
}
