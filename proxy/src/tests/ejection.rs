//! Tests which outcomes count against a task, and where the requests go afterwards.

use std::sync::atomic::AtomicBool;

use super::*;
use crate::Failure;
use crate::outliers::USUAL_WAIT;

const FAILED: &str = "HTTP/1.1 500 No\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
const CLOSING: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

fn failing() -> Server {
    server(|stream| stream.write_all(FAILED.as_bytes()).unwrap())
}

fn working() -> Server {
    server(|stream| stream.write_all(CLOSING.as_bytes()).unwrap())
}

/// Starts a proxy that tries an ejected task again only after the test.
fn start_with(table: Table) -> Running {
    let running = start(&[], Limits { ejection: 100 * PATIENCE, hang: 5 * SHORT, ..Limits::default() });
    running.proxy.set_table(table);
    running
}

fn failed_of(running: &Running, requests: usize) -> usize {
    (0..requests).filter(|_| status(running, &get("/", "")) != "200").count()
}

/// Returns the number and the failure of each failing task, and whether it is ejected.
fn verdicts(running: &Running) -> Vec<(u8, Failure, bool)> {
    running.proxy.failing_tasks().iter().map(|task| (task.id[0], task.failure, task.is_ejected)).collect()
}

/// Sends five requests to a silent task, and leaves after a wait that is not usual.
fn give_up(running: &Running, task: &Server, request: &str) {
    let before = task.requests.load(SeqCst);
    let clients = [request; 5].map(|request| send(running.http, request));
    wait_until(|| task.requests.load(SeqCst) == before + 5);

    thread::sleep(2 * USUAL_WAIT);
    drop(clients);
    wait_until(|| running.proxy.connections() == 0);
}

#[test]
fn failing_task_gets_no_more_requests() {
    let table = table(&[working().address, failing().address, working().address]);
    let running = start_with(table.clone());
    assert_eq!(failed_of(&running, 30), 5);

    running.proxy.set_table(table);
    assert_eq!(failed_of(&running, 30), 0);
    assert_eq!(verdicts(&running), [(1, Failure::Status, true)]);
}

#[test]
fn option_and_canary_keep_a_failing_task_in_use() {
    let plain = table(&[working().address, failing().address]);
    let mut with_canary = plain.clone();
    with_canary.routes[0].tasks[1].is_canary = true;
    let with_option = with_options(plain, Options { keeps_failing_tasks: true, ..Options::default() });

    for table in [with_option, with_canary] {
        let running = start_with(table);
        assert_eq!(failed_of(&running, 30), 15);
        assert_eq!(counts(&running, Some(1)).errors, 15);
        assert_eq!(verdicts(&running), [(1, Failure::Status, false)]);
    }
}

#[test]
fn ejected_task_is_better_than_none() {
    let running = start_with(table(&[([127, 0, 0, 1], 0).into(), failing().address]));
    assert_eq!(failed_of(&running, 5), 5);
    assert_eq!(verdicts(&running), [(1, Failure::Status, true)]);
    assert_eq!(status(&running, &get("/", "")), "500");
}

#[test]
fn recovered_task_gets_requests_again() {
    static FAILS: AtomicBool = AtomicBool::new(true);
    let task = server(|stream| stream.write_all(if FAILS.load(SeqCst) { FAILED } else { CLOSING }.as_bytes()).unwrap());
    let running = start(&[working().address, task.address], Limits { ejection: SHORT / 4, ..Limits::default() });
    failed_of(&running, 10);
    assert_eq!(verdicts(&running), [(1, Failure::Status, true)]);

    FAILS.store(false, SeqCst);
    wait_until(|| failed_of(&running, 2) == 0 && verdicts(&running).iter().all(|(.., is_ejected)| !is_ejected));
    let before = task.requests.load(SeqCst);
    assert_eq!(failed_of(&running, 10), 0);
    assert!(task.requests.load(SeqCst) > before);
}

#[test]
fn hanging_task_is_logged_counted_and_ejected() {
    let upload = request("POST", "a");
    for request in [get("/", ""), upload] {
        let hanging = silent();
        let mut table = table(&[hanging.address, working().address]);
        table.routes[0].prefers_local = true;
        table.routes[0].tasks[0].is_local = true;
        let running = start_with(table);

        give_up(&running, &hanging, &request);
        wait_until(|| !logged(&running, Kind::Errors).is_empty());
        assert_has(&logged(&running, Kind::Errors)[0], r#""task_name":"app.0@node","error":"the task did not respond"#);

        let counts = counts(&running, Some(0));
        assert_eq!((counts.requests, counts.errors, counts.unanswered), (5, 5, 0));
        assert_eq!(verdicts(&running), [(0, Failure::Hang, true)]);
        assert_eq!(failed_of(&running, 3), 0);
    }
}

#[test]
fn response_that_is_broken_off_is_a_failure() {
    let short = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";
    let chunked = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n";
    let manual = Manual::start(Options::default());

    for (response, expected) in [(short, (1, 1, 0)), (chunked, (3, 2, 0))] {
        let _client = send(manual.running.http, &get("/", ""));
        drop(manual.respond(response));
        wait_until(|| {
            let counts = counts(&manual.running, Some(0));
            (counts.requests, counts.errors, counts.unanswered) == expected
        });
    }
}

#[test]
fn stalled_body_is_a_failure_unless_it_is_a_stream() {
    let stream = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n4\r\nhalf\r\n";
    let short = "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhalf";

    for (response, errors) in [(stream, 0), (short, 1)] {
        let mut manual = Manual::start(Options::default());
        manual.running = start_with(manual.table.clone());
        let mut client = send(manual.running.http, &get("/", ""));
        let _held = manual.respond(response);
        client.read_exact(&mut [0]).unwrap();

        thread::sleep(4 * USUAL_WAIT);
        drop(client);
        wait_until(|| manual.running.proxy.connections() == 0 && counts(&manual.running, Some(0)).requests == 1);
        assert_eq!(counts(&manual.running, Some(0)).errors, errors);
    }
}

#[test]
fn visitors_who_leave_a_slow_page_are_no_failure() {
    let slow = server(|stream| {
        thread::sleep(6 * USUAL_WAIT);
        let _ = stream.write_all(CLOSING.as_bytes());
    });
    let running = start(&[slow.address], Limits::default());
    give_up(&running, &slow, &get("/report", ""));

    wait_until(|| counts(&running, Some(0)).unanswered == 4);
    assert_eq!((counts(&running, Some(0)).requests, counts(&running, Some(0)).errors), (1, 0));
    assert_eq!(logged(&running, Kind::Errors), [""; 0]);
}

#[test]
fn idle_streams_are_no_load() {
    let mut manual = Manual::start(Options::default());
    let mut client = send(manual.running.http, &get("/events", ""));
    let _held = manual.respond("HTTP/1.1 200 OK\r\n\r\n");
    client.read_exact(&mut [0]).unwrap();

    let added = working();
    manual.change(|table| table.routes[0].tasks.push(task(added.address, 1)));
    for _ in 0..2 {
        let _client = send(manual.running.http, &get("/", ""));
        thread::sleep(SHORT);
    }
    assert_eq!(added.requests.load(SeqCst), 1);
}

#[test]
fn grpc_status_of_a_server_failure_is_an_error() {
    let head = "HTTP/1.1 200 OK\r\nContent-Type: application/grpc\r\n";
    for (code, errors) in [(0, 0), (5, 0), (13, 2)] {
        let manual = Manual::start(Options::default());
        manual.exchange(&get("/", ""), &format!("{head}Grpc-Status: {code}\r\nContent-Length: 0\r\n\r\n"));
        let trailers = format!("Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nGrpc-Status: {code}\r\n\r\n");
        manual.exchange(&get("/", ""), &format!("{head}{trailers}"));

        wait_until(|| counts(&manual.running, Some(0)).requests == 2);
        assert_eq!(counts(&manual.running, Some(0)).errors, errors, "status {code}");
    }
}

#[test]
fn uploads_and_streams_are_no_failures() {
    let quiet = silent();
    let running = start_with(table(&[quiet.address]));
    give_up(&running, &quiet, &format!("POST / HTTP/1.1\r\n{HEADERS}Content-Length: 9\r\n\r\nhalf"));
    give_up(&running, &quiet, &get("/", "Accept: text/event-stream\r\n"));

    assert_eq!(verdicts(&running), []);
    assert_eq!(counts(&running, Some(0)).errors, 0);
}

#[test]
fn long_poll_is_no_failure_while_its_task_answers_other_requests() {
    let manual = Manual::start(Options::default());
    let client = send(manual.running.http, &get("/poll", ""));
    let _held = manual.respond("");
    manual.exchange(&get("/", ""), OK);

    thread::sleep(2 * USUAL_WAIT);
    drop(client);
    wait_until(|| counts(&manual.running, Some(0)).unanswered == 1);
    assert_eq!(logged(&manual.running, Kind::Errors), [""; 0]);
}

#[test]
fn long_poll_is_no_failure_if_its_task_answers_after_the_client_has_left() {
    let mut manual = Manual::start(Options::default());
    manual.running = start(&[], Limits { hang: 4 * USUAL_WAIT, ..Limits::default() });
    manual.running.proxy.set_table(manual.table.clone());
    let client = send(manual.running.http, &get("/poll", ""));
    let _held = manual.respond("");

    thread::sleep(2 * USUAL_WAIT);
    drop(client);
    wait_until(|| manual.running.proxy.connections() == 0);
    manual.exchange(&get("/", ""), OK);

    wait_until(|| counts(&manual.running, Some(0)).unanswered == 1);
    assert_eq!(counts(&manual.running, Some(0)).errors, 0);
}

#[test]
fn unsupported_method_is_no_failure() {
    let response = "HTTP/1.1 501 No\r\nContent-Length: 0\r\n\r\n";
    for (method, errors) in [("OPTIONS", 0), ("GET", 1)] {
        let manual = Manual::start(Options::default());
        manual.exchange(&get("/", "").replacen("GET", method, 1), response);

        wait_until(|| counts(&manual.running, Some(0)).requests == 1);
        assert_eq!(counts(&manual.running, Some(0)).errors, errors, "{method}");
    }
}

/// Sends a request on a reused connection of a sticky route. Returns the waiting client and the task's connection.
fn reuse_sticky_connection(others: &[&Server]) -> (Manual, TcpStream, TcpStream) {
    let mut manual = Manual::start(Options::default());
    manual.change(|table| {
        let route = &mut table.routes[0];
        route.is_sticky = true;
        // The hash depends on the ports, which differ in each run.
        route.prefers_local = true;
        route.tasks[0].is_local = true;
        route.tasks.extend(others.iter().zip(1..).map(|(other, number)| task(other.address, number)));
    });

    let client = send(manual.running.http, &get("/", ""));
    let (_, mut idle) = manual.respond(OK);
    assert_has(&rest(client), "200 OK");
    thread::sleep(SHORT);

    let client = send(manual.running.http, &get("/", ""));
    head(&mut idle);
    (manual, client, idle)
}

#[test]
fn sticky_request_stays_with_a_task_that_closes_an_idle_connection() {
    let other = working();
    let (manual, client, reused) = reuse_sticky_connection(&[&other]);
    drop(reused);

    let _held = manual.respond(OK);
    assert_has(&rest(client), "200 OK");
    assert_eq!(other.requests.load(SeqCst), 0);
}

#[test]
fn sticky_request_leaves_a_task_that_also_closes_a_new_connection() {
    let other = working();
    let (manual, client, reused) = reuse_sticky_connection(&[&other]);
    drop(reused);

    drop(manual.respond(""));
    assert_has(&rest(client), "200 OK");
    assert_eq!(other.requests.load(SeqCst), 1);
}

#[test]
fn sticky_request_crashes_at_most_two_tasks() {
    let crashing = || server(|stream| stream.shutdown(std::net::Shutdown::Both).unwrap());
    let second = crashing();
    let third = crashing();
    let (manual, client, reused) = reuse_sticky_connection(&[&second, &third]);
    socket2::SockRef::from(&manual.task).shutdown(std::net::Shutdown::Both).unwrap();
    drop(reused);

    assert_has(&rest(client), "502");
    assert_eq!(second.requests.load(SeqCst) + third.requests.load(SeqCst), 1);
}
