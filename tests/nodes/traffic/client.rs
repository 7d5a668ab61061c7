//! The client that runs in tasks, on hosts and outside the cluster. It reports what happens and judges nothing.
//!
//! An open connection has no timeout. The test decides how long to wait, because it knows what the cluster is doing.

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::traffic::cases::{Family, Traffic};
use crate::traffic::protocol::{
    Answer, Attempt, Destination, End, Kind, Order, Probe, Report, line, now, own_addresses, send,
};
use crate::traffic::resolver::resolve;

/// Every fourth short request is slow. It outlasts the delay between the start of a drain and SIGTERM.
const REQUEST_MS: [u64; 4] = [0, 0, 0, 2_000];
const SMALL_DATAGRAM: usize = 256;
/// The first packet of a QUIC connection, a datagram that needs fragments, and a small datagram in the same flow.
const LARGE_DATAGRAMS: [usize; 3] = [1_250, 5_000, SMALL_DATAGRAM];

/// A running [`Probe`].
struct Flow {
    probe: Probe,
    control: Arc<UnixStream>,
    attempts: AtomicUsize,
    finish: CancellationToken,
    abort: CancellationToken,
}

/// Follows the test's orders until the test closes the socket.
pub(crate) async fn run(control: &str, name: &str) -> Result<()> {
    let control = Arc::new(UnixStream::connect(control)?);
    send(&control, &Report::Client { name: name.to_owned(), addresses: own_addresses()? })?;

    let (sender, mut orders) = mpsc::unbounded_channel();
    let reader = io::BufReader::new(control.try_clone()?);
    std::thread::spawn(move || io::BufRead::lines(reader).map_while(Result::ok).try_for_each(|line| sender.send(line)));

    let mut finish = CancellationToken::new();
    let mut abort = CancellationToken::new();
    while let Some(order) = orders.recv().await {
        match serde_json::from_str(&order)? {
            Order::Start(probe) => {
                let control = Arc::clone(&control);
                let attempts = AtomicUsize::new(0);
                Arc::new(Flow { probe, control, attempts, finish: finish.clone(), abort: abort.clone() }).start();
            }
            Order::Finish => std::mem::take(&mut finish).cancel(),
            Order::Abort => std::mem::take(&mut abort).cancel(),
        }
    }
    Ok(())
}

impl Flow {
    fn start(self: Arc<Self>) {
        match self.probe.traffic {
            None => self.spawn(Arc::clone(&self).look_up()),
            Some(Traffic::ShortTcp) => self.spawn(Arc::clone(&self).send_requests()),
            Some(Traffic::LongTcp) => {
                for kind in [Kind::Busy, Kind::Idle, Kind::Waiting] {
                    self.spawn(Arc::clone(&self).stay_connected(kind));
                }
            }
            Some(Traffic::SmallUdp) => self.spawn(Arc::clone(&self).send_datagrams(&[SMALL_DATAGRAM])),
            Some(Traffic::LargeUdp) => self.spawn(Arc::clone(&self).send_datagrams(&LARGE_DATAGRAMS)),
        }
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // Spread the flows over the interval, so that some attempt falls into even a short outage.
        let offset = self.probe.interval * (self.probe.flow * 37 % 100) as u32 / 100;
        tokio::spawn(self.abort.clone().run_until_cancelled_owned(async move {
            sleep(offset).await;
            work.await;
        }));
    }

    /// Waits for one interval. Returns `false` if the flow must finish.
    async fn pause(&self) -> bool {
        self.finish.run_until_cancelled(sleep(self.probe.interval)).await.is_some()
    }

    fn begin(&self, kind: Kind) -> Record<'_> {
        let number = self.attempts.fetch_add(1, Ordering::Relaxed);
        let attempt = Attempt { started: now(), kind, address: None, answer: None, end: None };
        Record { flow: self, number, attempt }
    }

    async fn resolve(&self) -> Result<Vec<IpAddr>, End> {
        resolve(&self.probe.destination, self.probe.family).await
    }

    async fn look_up(self: Arc<Self>) {
        while self.pause().await {
            // A server that ignores the client must not delay the next lookup.
            let flow = Arc::clone(&self);
            tokio::spawn(async move {
                let mut record = flow.begin(Kind::Lookup);
                record.report();

                let found = flow.resolve().await;
                record.attempt.address = found.as_ref().ok().map(|addresses| addresses[0]);
                record.end(found.map(drop));
            });
        }
    }

    async fn send_requests(self: Arc<Self>) {
        for delay in REQUEST_MS.into_iter().cycle() {
            let flow = Arc::clone(&self);
            let request = async move { flow.connection(Kind::Request(delay)).await };
            tokio::spawn(self.abort.clone().run_until_cancelled_owned(request));
            if !self.pause().await {
                break;
            }
        }
    }

    /// Keeps one connection open, and opens another whenever it ends, as a connection pool does.
    async fn stay_connected(self: Arc<Self>, kind: Kind) {
        while self.pause().await {
            self.connection(kind).await;
        }
    }

    async fn connection(&self, kind: Kind) {
        let mut record = self.begin(kind);
        let outcome = self.converse(&mut record).await;
        record.end(outcome);
    }

    async fn converse(&self, record: &mut Record<'_>) -> Result<(), End> {
        let address = self.resolve().await?[0];
        record.attempt.address = Some(address);
        record.report();

        let connecting = timeout(self.probe.connect_timeout, TcpStream::connect((address, self.probe.port)));
        let stream = connecting.await.map_err(|_| End::ConnectTimeout)?.map_err(failed)?;
        let mut connection = Connection { stream: BufReader::new(stream), partial: Vec::new() };

        let kind = record.attempt.kind;
        let first = match kind {
            Kind::Request(delay) => delay.to_string(),
            Kind::Waiting => line::WAIT.to_owned(),
            _ => "0".to_owned(),
        };
        connection.write(&first).await?;
        record.answered(&connection.read().await?)?;
        record.report();

        if kind == Kind::Waiting {
            if let Some(read) = self.finish.run_until_cancelled(connection.read()).await {
                return is_open(&read?).map(drop);
            }
            connection.write("").await?;
        }
        if !is_open(&connection.read().await?)? || !matches!(kind, Kind::Busy | Kind::Idle) {
            return Ok(());
        }

        loop {
            let is_last = tokio::select! {
                read = connection.read() => return is_open(&read?).map(drop),
                () = self.finish.cancelled() => true,
                () = sleep(self.probe.interval), if kind == Kind::Busy => false,
            };

            // The server may close an idle connection just as the request is sent. It then sends no answer.
            connection.write("50").await?;
            if connection.read().await? == line::CLOSE || !is_open(&connection.read().await?)? || is_last {
                return Ok(());
            }
        }
    }

    /// Sends all datagrams from one connected socket, which ignores responses from any other address.
    async fn send_datagrams(self: Arc<Self>, sizes: &[usize]) {
        let mut socket = None;
        let mut unanswered = BTreeMap::new();
        let mut buffer = vec![0; 65_536];

        for size in sizes.iter().copied().cycle() {
            if !self.finish.is_cancelled() {
                let mut record = self.begin(Kind::Datagram(size));
                match self.send_datagram(&mut socket, &payload(record.number, size)).await {
                    Ok(peer) => {
                        record.attempt.address = Some(peer);
                        record.report();
                        unanswered.insert(record.number, record);
                    }
                    Err(end) => record.end(Err(end)),
                }
            }

            let receive = async {
                let Some(socket) = &socket else { return pending().await };
                loop {
                    // An error is an ICMP message about an earlier datagram, which remains unanswered.
                    let Ok(length) = socket.recv(&mut buffer).await else { continue };
                    let response = &buffer[..length];
                    let number = response.last_chunk().map(|bytes| usize::from_be_bytes(*bytes));
                    if let Some(mut record) = number.and_then(|number| unanswered.remove(&number)) {
                        let outcome = record.echoed(response);
                        record.end(outcome);
                    }
                }
            };
            let _: Result<(), _> = timeout(self.probe.interval, receive).await;
        }
    }

    /// Sends a datagram, and returns its destination.
    ///
    /// The client stays with a task's own address for as long as the name has that address. It then needs a new
    /// socket, because a connected socket keeps the source address that the kernel chose for its first destination.
    async fn send_datagram(&self, current: &mut Option<UdpSocket>, payload: &[u8]) -> Result<IpAddr, End> {
        let peer = current.as_ref().and_then(|socket| socket.peer_addr().ok()).map(|peer| peer.ip());
        let follows_name = matches!(self.probe.destination, Destination::Name { is_stable: false, .. });
        let addresses = match peer {
            Some(peer) if !follows_name => vec![peer],
            _ => self.resolve().await?,
        };

        let kept = peer.filter(|peer| addresses.contains(peer));
        if kept.is_none() {
            let local = if self.probe.family == Family::V6 { "[::]:0" } else { "0.0.0.0:0" };
            let socket = UdpSocket::bind(local).await.map_err(failed)?;
            socket.connect((addresses[0], self.probe.port)).await.map_err(failed)?;
            *current = Some(socket);
        }

        // A pending error belongs to an earlier datagram, and would prevent this datagram from being sent.
        let socket = current.as_ref().expect("the socket was kept or opened above");
        socket.take_error().map_err(failed)?;
        socket.send(payload).await.map_err(failed)?;
        Ok(kept.unwrap_or(addresses[0]))
    }
}

/// An attempt in progress.
struct Record<'a> {
    flow: &'a Flow,
    number: usize,
    attempt: Attempt,
}

impl Record<'_> {
    fn report(&self) {
        let report = Report::Attempt { flow: self.flow.probe.flow, number: self.number, attempt: self.attempt.clone() };
        // This fails only when the test has ended, and the client then exits.
        let _ = send(&self.flow.control, &report);
    }

    fn answered(&mut self, line: &str) -> Result<(), End> {
        let answer: Answer = serde_json::from_str(line).map_err(|_| End::Corrupt(line.to_owned()))?;
        self.attempt.answer = Some((now(), answer));
        Ok(())
    }

    fn echoed(&mut self, response: &[u8]) -> Result<(), End> {
        let answer = response.split(|byte| *byte == b'\n').next().unwrap_or_default();
        self.answered(&String::from_utf8_lossy(answer))?;

        let rest = answer.len() + 1..;
        let is_intact = self.attempt.kind == Kind::Datagram(response.len())
            && response.get(rest.clone()) == payload(self.number, response.len()).get(rest);
        is_intact.ok_or_else(|| End::Corrupt(format!("a datagram of {} bytes", response.len())))
    }

    fn end(mut self, outcome: Result<(), End>) {
        self.attempt.end = Some((now(), outcome.err().unwrap_or(End::Completed)));
        self.report();
    }
}

/// Returns a datagram that is filled with its number.
fn payload(number: usize, size: usize) -> Vec<u8> {
    let mut bytes = number.to_be_bytes().repeat(size);
    bytes.split_off(bytes.len() - size)
}

struct Connection {
    stream: BufReader<TcpStream>,
    /// The beginning of a line, which is kept when a read is cancelled.
    partial: Vec<u8>,
}

impl Connection {
    async fn write(&mut self, line: &str) -> Result<(), End> {
        self.stream.write_all(format!("{line}\n").as_bytes()).await.map_err(failed)
    }

    async fn read(&mut self) -> Result<String, End> {
        self.stream.read_until(b'\n', &mut self.partial).await.map_err(failed)?;
        match std::mem::take(&mut self.partial).strip_suffix(b"\n") {
            Some(line) => Ok(String::from_utf8_lossy(line).into_owned()),
            None => Err(End::Failed("closed without a response".to_owned())),
        }
    }
}

/// Reads the line that completes a request, and returns whether the server keeps the connection open.
fn is_open(line: &str) -> Result<bool, End> {
    match line {
        line::DONE => Ok(true),
        line::CLOSE => Ok(false),
        other => Err(End::Corrupt(other.to_owned())),
    }
}

fn failed(error: io::Error) -> End {
    End::Failed(error.to_string())
}
