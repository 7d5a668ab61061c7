//! Sends every read route its most expensive allowed input, while the two nodes watch each other.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use super::{MANAGER, WORKER, bundles, create};
use crate::support::hosts::{Host, Hosts};
use crate::support::office::{IDLE, IMAGE, curl};
use crate::support::{PROGRAM, TIMEOUT, inside, text, until};

const REQUESTS: &str = include_str!("readers.txt");
/// Another test checks that this file lists exactly the routes of the router.
const API_ROUTES: &str = include_str!("../../../node/server/src/access/routes.rs");
const DASHBOARD_PAGES: &str = include_str!("../../../dashboard/src/pages.rs");

const LINES: usize = 600;
const LINE_CHARACTERS: usize = 6_000;
/// This expression matches no line, and needs minutes for the whole log. A larger count would only make the test
/// wait longer for the line at which the search stops.
const SLOW: &str = ".{700}[xy]";

#[derive(Clone, Copy)]
struct Load {
    /// The number of clients that send each request at the same time.
    clients: usize,
    /// The time after which the clients leave a response that has not ended.
    patience: Duration,
}

struct Request {
    route: &'static str,
    status: u16,
    path: &'static str,
}

/// Where the clients connect, and the values that they put into their paths.
struct Target<'a> {
    manager: &'a Host,
    dashboard: String,
    cookie: String,
    values: Vec<(&'static str, String)>,
}

trait Connection: Read + Write + Send {}
impl<T: Read + Write + Send> Connection for T {}

pub(super) fn no_read_hurts_the_cluster(hosts: &mut Hosts) -> Result<()> {
    send_all(hosts, Load { clients: 3, patience: Duration::from_secs(1) })
}

pub(super) fn no_flood_of_reads_hurts_the_cluster(hosts: &mut Hosts) -> Result<()> {
    send_all(hosts, Load { clients: 30, patience: Duration::from_secs(10) })
}

fn send_all(hosts: &Hosts, load: Load) -> Result<()> {
    let requests = requests()?;
    let target = prepare(hosts)?;
    let downs = || hosts.hosts.iter().map(|host| host.log().matches("node is down").count()).sum::<usize>();
    let downs_before = downs();

    for request in requests {
        let start = Instant::now();
        let was_left = send(&target, &request, load).context(request.route)?;
        if was_left {
            until(&format!("{} ends with its clients", request.route), || are_idle(hosts))?;
        }
        ensure!(downs() == downs_before, "a node was declared down during {}", request.route);
        if start.elapsed() > Duration::from_secs(1) {
            println!("{}: {:.1?}", request.route, start.elapsed());
        }
    }

    let manager = target.manager;
    let refused = text(&manager.node.command("service logs --grep (.?){1500}[xy] long")?);
    ensure!(refused.matches("needs too much work").count() == 2, "{refused:.2000}");
    let found = manager.ok(r"service logs --raw --grep ^ERROR\s599\s\w+\b long")?;
    ensure!(found.lines().count() == 2, "{found:.2000}");

    manager.ok("service rm long long-local")?;
    for kind in ["secret", "config", "network"] {
        until(&format!("the {kind} is removed"), || manager.ok(&format!("{kind} rm long")))?;
    }
    Ok(())
}

/// Returns the requests of the table, and fails if the table and the routes differ.
fn requests() -> Result<Vec<Request>> {
    let mut requests = Vec::new();
    for line in REQUESTS.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let columns: Vec<&str> = line.split(" | ").collect();
        let [route, status, path] = columns[..] else { bail!("expected three columns: {line}") };
        requests.push(Request { route, status: status.parse()?, path });
    }

    let (for_readers, for_others) = API_ROUTES.split_once("const DEPLOY").context("the lists of routes have moved")?;
    let quoted = |line: &str| Some(line.trim().strip_circumfix('"', "\",")?.to_owned());
    let mut routes: BTreeSet<String> = for_readers.lines().filter_map(quoted).collect();
    let reads = |route: &String| route.starts_with("GET ") || route.starts_with("ANY ");
    routes.extend(for_others.lines().filter_map(quoted).filter(reads));

    let arms = DASHBOARD_PAGES.lines().filter_map(|line| Some(line.trim().split_once(" => ")?.0));
    // The download is the only address that the dashboard serves without rendering a page.
    let pages = arms.filter(|arm| arm.starts_with('[')).chain([r#"["logs", "download"]"#]);
    routes.extend(pages.map(|page| format!("PAGE {page}")));

    let listed: BTreeSet<String> = requests.iter().map(|request| request.route.to_owned()).collect();
    let different: Vec<&String> = routes.symmetric_difference(&listed).collect();
    ensure!(different.is_empty(), "tests/nodes/logs/readers.txt and the routes differ in {different:#?}");
    Ok(requests)
}

/// Creates one object of each kind with the name `long`. The service has a log of long lines on both nodes.
fn prepare(hosts: &Hosts) -> Result<Target<'_>> {
    let manager = &hosts.hosts[MANAGER];
    manager.ok("network create long")?;
    manager.run_with(PROGRAM.as_ref(), "secret create long -", "secret")?;
    manager.run_with(PROGRAM.as_ref(), "config create long -", &"x".repeat(1_000_000))?;
    create(manager, "--name long-local --constraint node.role==manager --mount source=long,target=/data", IDLE)?;
    hosts.settle("long-local", 1)?;
    create(manager, "--name long --replicas 2 --replicas-max-per-node 1", IDLE)?;

    let tasks = hosts.settle("long", 2)?;
    let mut ids = Vec::new();
    for host in [MANAGER, WORKER].map(|index| &hosts.hosts[index]) {
        let id = tasks.iter().find(|id| bundles(host).join(id).exists()).context("the node has no task")?;
        fs::write(bundles(host).join(id).join("log.json"), long_lines()?)?;
        ids.push(id.clone());
    }

    let link = manager.ok("dashboard --read-only --no-open")?;
    let (origin, _) = link.split_once("/login").context("expected a sign-in link")?;
    let cookie_from = |arguments: &[&str]| -> Result<String> {
        let reply = curl(&manager.node.namespace, arguments)?;
        let cookie = reply.head.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        Ok(format!("Cookie: {}", cookie.context("expected a cookie")?))
    };
    let cookie = cookie_from(&["--header", &cookie_from(&[link.trim()])?, origin])?;

    let image = manager.get(&format!("/images/{IMAGE}/json"))?["Id"].as_str().context("expected an ID")?.to_owned();
    let mut values = expensive_values();
    values.extend([("<local>", ids[0].clone()), ("<remote>", ids[1].clone()), ("<image>", image)]);
    Ok(Target { manager, dashboard: origin.trim_start_matches("http://").to_owned(), cookie, values })
}

/// Returns a log whose text never repeats, so that no cache helps a search.
fn long_lines() -> Result<String> {
    let letters: Vec<char> = "abcdeé 0".chars().collect();
    let mut seed = 1_u64;
    let mut log = String::new();
    for number in 0..LINES {
        let mut line = format!("ERROR {number} word ");
        for _ in 0..LINE_CHARACTERS {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            line.push(letters[(seed >> 61) as usize]);
        }
        writeln!(log, r#"{{"log":"{line}\n","stream":"stdout","time":"2020-01-01T00:00:00.{number:09}Z"}}"#)?;
    }
    Ok(log)
}

/// The values are as long as their own limits or the limit of 64 KiB on a path allow.
fn expensive_values() -> Vec<(&'static str, String)> {
    let labels: Vec<String> = (0..4_000).map(|number| number.to_string()).collect();
    let references: Vec<String> = (0..580).map(|number| format!("*?*?*?*?*?*{number}")).collect();
    let names = ["(.?){1500}!".to_owned(), format!("(?i){}", r"[\s\S]".repeat(8))];
    let join_labels: Vec<String> = (0..64).map(|number| format!("{number}={}", "x".repeat(200))).collect();

    vec![
        ("<labels>", encode(&json!({ "label": labels }).to_string())),
        ("<references>", encode(&json!({ "reference": references }).to_string())),
        ("<names>", encode(&json!({ "name": names }).to_string())),
        ("<changes>", format!("join:1000:{},drain:node1,fail:node2", join_labels.join(":"))),
        ("<text>", "e".repeat(60_000)),
        ("<slow>", encode(SLOW)),
        ("<search>", format!("stdout=1&details=1&context=100&grep={}", encode(SLOW))),
        // The nodes find the first alternative at once, but the dashboard also looks for further matches.
        ("<marking>", format!("regex=on&q={}", encode("error|e.{0,700}timeout"))),
    ]
}

fn encode(value: &str) -> String {
    let escape = |byte: u8| match byte {
        b'0'..=b'9' | b'a'..=b'z' | b',' => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    value.bytes().map(escape).collect()
}

/// Returns a service with many templates, each of which the node evaluates.
fn large_spec() -> Value {
    let variables: Vec<String> =
        (0..200).map(|number| format!("V{number}={{{{printf \"%200s\" .Task.ID}}}}")).collect();
    json!({ "Name": "large", "TaskTemplate": { "ContainerSpec": { "Image": IMAGE, "Env": variables } } })
}

/// Sends a request from several clients at once. Returns `true` if a client left before its response had ended.
fn send(target: &Target<'_>, request: &Request, load: Load) -> Result<bool> {
    let mut path = request.path.to_owned();
    for (name, value) in &target.values {
        path = path.replace(name, value);
    }

    let method = if request.route.starts_with("POST ") { "POST" } else { "GET" };
    let body = match request.route {
        "POST /shoal/validate" => large_spec().to_string(),
        "POST /shoal/progress" => {
            let names = (1..10_000).map(|number| format!("no-{number}")).chain(["long".to_owned()]);
            let services: serde_json::Map<_, _> = names.map(|name| (name, json!({}))).collect();
            json!({ "services": services }).to_string()
        }
        "POST /shoal/dashboard" => "{}".to_owned(),
        _ => String::new(),
    };
    let message = format!(
        "{method} {path} HTTP/1.1\r\nHost: {}\r\n{}\r\nConnection: close\r\nContent-Type: application/json\r\n\
         Content-Length: {}\r\n\r\n{body}",
        target.dashboard,
        target.cookie,
        body.len()
    );

    let mut connections = Vec::new();
    for _ in 0..load.clients {
        let mut connection = connect(target, request.route.starts_with("PAGE "))?;
        connection.write_all(message.as_bytes())?;
        connections.push(connection);
    }

    thread::scope(|scope| {
        let mut clients = Vec::new();
        for connection in connections {
            clients.push(scope.spawn(move || read_response(connection, request.status, load.patience)));
        }

        let mut was_left = false;
        for client in clients {
            was_left |= client.join().ok().context("a client panicked")??;
        }
        Ok(was_left)
    })
}

fn connect(target: &Target<'_>, is_page: bool) -> Result<Box<dyn Connection>> {
    let timeout = Some(Duration::from_millis(100));
    if is_page {
        let address = target.dashboard.clone();
        let stream = inside(&target.manager.node.namespace, move || TcpStream::connect(address))??;
        stream.set_read_timeout(timeout)?;
        Ok(Box::new(stream))
    } else {
        let stream = UnixStream::connect(target.manager.node.socket())?;
        stream.set_read_timeout(timeout)?;
        Ok(Box::new(stream))
    }
}

/// Waits for the status, and then reads for a limited time. Returns `true` if the response has not ended by then.
fn read_response(mut connection: Box<dyn Connection>, status: u16, patience: Duration) -> Result<bool> {
    let mut deadline = Instant::now() + TIMEOUT;
    let mut start = None;
    let mut buffer = vec![0; 64 << 10];
    let mut has_ended = false;

    while !has_ended && Instant::now() < deadline {
        match connection.read(&mut buffer) {
            Ok(0) => has_ended = true,
            Ok(length) if start.is_none() => {
                start = Some(String::from_utf8_lossy(&buffer[..length]).into_owned());
                deadline = Instant::now() + patience;
            }
            Ok(_) => {}
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error.into()),
        }
    }

    let start = start.context("there was no response")?;
    ensure!(start.starts_with(&format!("HTTP/1.1 {status} ")), "expected status {status}: {start:.800}");
    Ok(!has_ended)
}

/// Fails if the daemons together use more than a tenth of a processor.
fn are_idle(hosts: &Hosts) -> Result<()> {
    let before = cpu_ticks(hosts)?;
    thread::sleep(Duration::from_millis(500));
    let used = cpu_ticks(hosts)? - before;
    ensure!(used <= 5, "the daemons used {used} ticks of 10 ms in half a second");
    Ok(())
}

fn cpu_ticks(hosts: &Hosts) -> Result<u64> {
    let mut ticks = 0;
    for host in &hosts.hosts {
        let stat = fs::read_to_string(format!("/proc/{}/stat", host.pid()?))?;
        let (_, fields) = stat.rsplit_once(") ").context("expected the name of the process")?;
        for field in fields.split(' ').skip(11).take(2) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(ticks)
}
