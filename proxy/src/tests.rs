//! Tests a running proxy on the loopback interface with clients and tasks that misbehave.
//!
//! The client is a trusted proxy that has terminated TLS itself, so most tests can use plain text.

mod ejection;
mod http2;
mod messages;
mod options;

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use crate::log::{Files, Kind, Position, Ring};
use crate::{CanaryPeriod, Counts, Limits, Options, Proxy, Route, Scheme, Table, Task};

const HEADERS: &str = "Host: app.test\r\nX-Forwarded-Proto: https\r\n";
const OK: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";
const SHORT: Duration = Duration::from_millis(400);
/// The time after which a test concludes that the proxy will not close a connection.
const PATIENCE: Duration = Duration::from_secs(30);

struct Running {
    proxy: Proxy,
    http: SocketAddr,
    https: SocketAddr,
    logs: Directory,
}

/// A temporary directory.
pub(crate) struct Directory(pub(crate) PathBuf);

impl Directory {
    pub(crate) fn new() -> Self {
        Self(nix::unistd::mkdtemp(&std::env::temp_dir().join("shoal-proxy-XXXXXX")).unwrap())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

/// A task that counts the requests whose head it has received.
struct Server {
    address: SocketAddr,
    requests: Arc<AtomicUsize>,
}

fn listen() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

/// Starts a task that calls `respond` after the head of a connection's first request, and then closes the connection.
fn server(respond: fn(&mut TcpStream)) -> Server {
    let (listener, address) = listen();
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);

    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let counter = Arc::clone(&counter);
            thread::spawn(move || {
                if BufReader::new(&stream).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                    counter.fetch_add(1, SeqCst);
                    respond(&mut stream);
                }
            });
        }
    });
    Server { address, requests }
}

fn healthy() -> Server {
    server(|stream| {
        stream.write_all(OK.as_bytes()).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    })
}

fn silent() -> Server {
    server(|stream| drop(stream.read_to_end(&mut Vec::new())))
}

pub(crate) fn task(address: SocketAddr, revision: u64) -> Task {
    let id = [revision as u8; 16];
    let name = format!("app.{revision}@node");
    Task { id, name, address, h2c: false, is_local: false, revision: Some(revision), is_canary: false }
}

/// Returns a table in which the revision of each task is its index.
fn table(tasks: &[SocketAddr]) -> Table {
    let route = Route {
        host: "app.test".to_owned(),
        service: "app".to_owned(),
        tasks: (0..).zip(tasks).map(|(revision, address)| task(*address, revision)).collect(),
        trusted_proxies: vec!["127.0.0.1/32".to_owned()],
        ..Route::default()
    };
    Table { routes: vec![route], ..Table::default() }
}

fn start(tasks: &[SocketAddr], limits: Limits) -> Running {
    let logs = Directory::new();
    let proxy = Proxy::start(1, limits, Files::open(&logs.0)).unwrap();
    proxy.set_table(table(tasks));

    let (plain, http) = listen();
    let (secure, https) = listen();
    proxy.listen([(Scheme::Http, plain), (Scheme::Https, secure)].into()).unwrap();
    Running { proxy, http, https, logs }
}

fn with_options(table: Table, options: Options) -> Table {
    Table { options: [("app".to_owned(), options)].into(), ..table }
}

/// A proxy whose task is played by the test itself.
struct Manual {
    running: Running,
    task: TcpListener,
    table: Table,
}

impl Manual {
    fn start(options: Options) -> Self {
        let (task, address) = listen();
        socket2::SockRef::from(&task).set_read_timeout(Some(PATIENCE)).unwrap();
        let running = start(&[], Limits { expect: 2 * PATIENCE, ..Limits::default() });
        let table = with_options(table(&[address]), options);
        running.proxy.set_table(table.clone());
        Self { running, task, table }
    }

    fn change(&mut self, change: impl FnOnce(&mut Table)) {
        change(&mut self.table);
        self.running.proxy.set_table(self.table.clone());
    }

    /// Accepts a new connection from the proxy, and responds. Returns the head of the request, and the connection.
    fn respond(&self, response: &str) -> (String, TcpStream) {
        let (mut stream, _) = self.task.accept().unwrap();
        let received = head(&mut stream);
        stream.write_all(response.as_bytes()).unwrap();
        (received, stream)
    }

    /// Returns what the task and the client receive.
    fn exchange(&self, request: &str, response: &str) -> (String, String) {
        let client = send(self.running.http, request);
        let (received, _) = self.respond(&response.replacen("\r\n", "\r\nConnection: close\r\n", 1));
        (received, rest(client))
    }
}

fn head(stream: &mut TcpStream) -> String {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0].into());
    }
    head
}

fn get(target: &str, headers: &str) -> String {
    format!("GET {target} HTTP/1.1\r\n{HEADERS}{headers}Connection: close\r\n\r\n")
}

#[track_caller]
fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "expected {expected:?} in {text:?}");
}

/// Returns the lines of a log, oldest first.
pub(crate) fn read_lines(ring: &Ring, after: Option<Position>) -> (Vec<String>, Position) {
    let mut lines = Vec::new();
    let end = ring.read(after, |line| {
        lines.insert(0, String::from_utf8(line.to_vec()).unwrap());
        ControlFlow::Continue(())
    });
    (lines, end.unwrap())
}

fn logged(running: &Running, kind: Kind) -> Vec<String> {
    running.proxy.log().flush();
    read_lines(&Ring::open(&running.logs.0, kind).unwrap(), None).0
}

fn send(address: SocketAddr, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    // The proxy may close the connection before it has read an invalid request.
    let _ = stream.write_all(request.as_bytes());
    stream
}

/// Returns all that the proxy sends until it closes the connection.
fn rest(mut stream: TcpStream) -> String {
    let mut received = Vec::new();
    if let Err(error) = stream.read_to_end(&mut received) {
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset, "the connection is still open");
    }
    String::from_utf8_lossy_owned(received)
}

fn request(method: &str, body: &str) -> String {
    format!("{method} / HTTP/1.1\r\n{HEADERS}Connection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

fn status(running: &Running, request: &str) -> String {
    rest(send(running.http, request)).chars().skip(9).take(3).collect()
}

fn counts(running: &Running, revision: Option<u64>) -> Counts {
    let series = running.proxy.traffic().into_iter().find(|series| series.key.revision == revision);
    series.unwrap_or_default().total
}

fn wait_until(condition: impl Fn() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(started.elapsed() < PATIENCE);
        thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn ambiguous_requests_reach_no_task() {
    let task = healthy();
    let running = start(&[task.address], Limits::default());

    for headers in [
        "Content-Length: 5\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked\r\nContent-Length: 5",
        "Content-Length: 5\r\nContent-Length: 6",
        "Content-Length: +5",
        "Transfer-Encoding: gzip, chunked",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding : chunked",
        "Folded: a\r\n b",
        "Host: other.test",
    ] {
        let request = format!("POST / HTTP/1.1\r\n{HEADERS}{headers}\r\n\r\n0\r\n\r\n");
        assert_eq!(status(&running, &request), "400", "{headers}");
    }
    for target in ["http://other.test/", "/a/../b", "/a/%2e%2E/b", "/a/..;/b"] {
        assert_eq!(status(&running, &format!("GET {target} HTTP/1.1\r\n{HEADERS}\r\n")), "400", "{target}");
    }
    let large = format!("GET / HTTP/1.1\r\n{HEADERS}Large: {}\r\n\r\n", "x".repeat(200_000));
    assert!(["431", ""].contains(&status(&running, &large).as_str()));

    assert_eq!(task.requests.load(SeqCst), 0);
    assert_eq!(status(&running, &request("POST", "a")), "200");
}

#[test]
fn slow_and_idle_clients_are_disconnected() {
    let limits = Limits { first_request: SHORT, idle: SHORT, stall: SHORT, ..Limits::default() };
    let running = start(&[silent().address], limits);

    assert_eq!(rest(send(running.https, "")), "");
    assert_eq!(rest(send(running.http, "GET / HTTP/1.1\r\nHost")), "");
    assert!(rest(send(running.http, "GET / HTTP/1.1\r\nHost: app.test\r\n\r\n")).contains(" 308 "));
    assert_eq!(status(&running, &format!("POST / HTTP/1.1\r\n{HEADERS}Content-Length: 9\r\n\r\nhalf")), "408");
}

#[test]
fn client_that_does_not_read_is_disconnected() {
    let endless = server(|stream| {
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
        while stream.write_all(&[0; 4_096]).is_ok() {}
    });
    let running = start(&[endless.address], Limits { stall: SHORT, ..Limits::default() });

    let _client = send(running.http, &request("GET", ""));
    wait_until(|| endless.requests.load(SeqCst) == 1);
    wait_until(|| running.proxy.connections() == 0);
}

#[test]
fn slow_task_is_not_a_timeout() {
    let slow = server(|stream| {
        thread::sleep(3 * SHORT);
        stream.write_all(OK.as_bytes()).unwrap();
    });
    let running = start(&[slow.address], Limits { idle: SHORT, stall: SHORT, ..Limits::default() });
    assert_eq!(status(&running, &request("GET", "")), "200");
}

#[test]
fn connections_of_one_client_are_limited() {
    let running = start(&[], Limits { connections_per_client: 1, first_request: 2 * PATIENCE, ..Limits::default() });
    running.proxy.set_table(Table::default());

    let first = send(running.http, "");
    wait_until(|| running.proxy.connections() == 1);
    assert_eq!(status(&running, &request("GET", "")), "");

    drop(first);
    wait_until(|| running.proxy.connections() == 0);
    assert_eq!(status(&running, &request("GET", "")), "404");
}

#[test]
fn refused_request_goes_to_another_task() {
    let closed = SocketAddr::from(([127, 0, 0, 1], 0));
    let running = start(&[closed, healthy().address], Limits::default());

    assert_eq!(status(&running, &request("POST", "a")), "200");
    assert_eq!(running.proxy.metrics()["app"].retries, 1);
    assert_eq!(counts(&running, Some(0)), Counts::default());
    assert_eq!(counts(&running, Some(1)).requests, 1);
}

#[test]
fn only_safe_requests_are_sent_twice() {
    for (method, body, expected) in [("GET", "", "200"), ("POST", "", "502"), ("PUT", "a", "502")] {
        let good = healthy();
        let running = start(&[server(|_| {}).address, good.address], Limits::default());

        assert_eq!(status(&running, &request(method, body)), expected, "{method}");
        assert_eq!(good.requests.load(SeqCst), usize::from(expected == "200"), "{method}");
        let failed = counts(&running, Some(0));
        assert_eq!(failed.errors + failed.unanswered, 1, "{method}");
    }
}

#[test]
fn request_waits_for_a_task() {
    let running = start(&[], Limits { wait_for_task: SHORT, ..Limits::default() });
    assert_eq!(status(&running, &request("POST", "a")), "503");
    assert_eq!(counts(&running, None).errors, 1);

    let running = start(&[], Limits::default());
    let client = send(running.http, &request("POST", "a"));
    thread::sleep(SHORT);
    running.proxy.set_table(table(&[healthy().address]));
    assert!(rest(client).ends_with("ok"));
}

#[test]
fn request_to_an_unreachable_task_is_repeated() {
    let lost = silent();
    let running = start(&[lost.address], Limits::default());
    let client = send(running.http, &request("GET", ""));
    wait_until(|| lost.requests.load(SeqCst) == 1);

    running.proxy.set_table(Table { unreachable: [lost.address.ip()].into(), ..table(&[healthy().address]) });
    assert!(rest(client).ends_with("ok"));
    assert_eq!(counts(&running, Some(0)).unanswered, 0, "a dead node says nothing about the revision");
}

#[test]
fn request_on_an_idle_connection_to_a_lost_task_is_repeated() {
    let mut manual = Manual::start(Options::default());
    let client = send(manual.running.http, &get("/", ""));
    let (_, idle) = manual.respond(OK);
    assert!(rest(client).ends_with("ok"));

    // This filter drops every packet, so the request is never acknowledged.
    socket2::SockRef::from(&idle).attach_filter(&[socket2::SockFilter::new(6, 0, 0, 0)]).unwrap();
    let client = send(manual.running.http, &get("/", ""));
    thread::sleep(2 * SHORT);
    manual.change(|table| table.routes[0].tasks.push(task(healthy().address, 1)));
    assert!(rest(client).ends_with("ok"));
}

#[test]
fn task_may_pause_while_it_reads_an_upload() {
    let slow = server(|stream| {
        thread::sleep(crate::backend::UNACKNOWLEDGED_MAX + 5 * SHORT);
        stream.write_all(OK.as_bytes()).unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    });
    let running = start(&[slow.address], Limits::default());
    assert_eq!(status(&running, &request("POST", &"a".repeat(1 << 20))), "200");
}

#[test]
fn open_requests_of_one_client_are_limited() {
    let task = silent();
    let running = start(&[], Limits { requests_per_client: 1, ..Limits::default() });
    running.proxy.set_table(Table::default());

    // A connection keeps its limits if its address is trusted later.
    let [mut first, mut second] = ["", ""].map(|nothing| send(running.http, nothing));
    wait_until(|| running.proxy.connections() == 2);
    running.proxy.set_table(table(&[task.address]));

    first.write_all(request("GET", "").as_bytes()).unwrap();
    wait_until(|| task.requests.load(SeqCst) == 1);
    second.write_all(request("GET", "").as_bytes()).unwrap();
    assert!(rest(second).contains(" 429 "));
}

#[test]
fn client_cannot_hide_behind_a_trusted_proxy() {
    let running = start(&[], Limits::default());
    let mut table = table(&[healthy().address]);
    table.routes[0].allowed = Some(vec!["127.0.0.0/8".to_owned(), "192.0.2.1/32".to_owned()]);
    running.proxy.set_table(table);

    for (chain, expected) in
        [("é, 192.0.2.9", "403"), ("192.0.2.1, 192.0.2.9:80", "403"), ("unknown", "403"), ("é, 192.0.2.1:80", "200")]
    {
        let request = format!("GET / HTTP/1.1\r\n{HEADERS}Connection: close\r\nX-Forwarded-For: {chain}\r\n\r\n");
        assert_eq!(status(&running, &request), expected, "{chain}");
    }
}

#[test]
fn early_response_reaches_a_client_that_keeps_sending() {
    let running = start(&[], Limits::default());
    let mut client = send(running.http, "POST / HTTP/1.1\r\nHost: other.test\r\nContent-Length: 30000000\r\n\r\n");
    client.write_all(&vec![0; 30_000_000]).unwrap();

    let response = rest(client);
    assert!(response.contains(" 404 ") && response.contains("connection: close"), "{response}");
}

#[test]
fn canary_that_fails_quickly_gets_only_its_share() {
    let busy = silent();
    let canary = server(|stream| stream.write_all(b"HTTP/1.1 500 No\r\nConnection: close\r\n\r\n").unwrap());
    let running = start(&[], Limits::default());
    let mut table = table(&[busy.address, canary.address]);
    table.routes[0].rollout = Some(CanaryPeriod { id: 7, old_tasks: 1, new_tasks: 1 });
    table.routes[0].tasks[1].is_canary = true;
    running.proxy.set_table(table);

    let mut clients = Vec::new();
    for sent in 1..=100 {
        clients.push(send(running.http, &request("GET", "")));
        wait_until(|| busy.requests.load(SeqCst) as u64 + counts(&running, Some(1)).errors == sent);
    }
    let errors = counts(&running, Some(1)).errors;
    assert!((20..=80).contains(&errors), "{errors}");

    drop(clients);
    wait_until(|| {
        let busy = counts(&running, Some(0));
        busy.unanswered + busy.errors == 100 - errors
    });
}
