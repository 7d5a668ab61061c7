//! Tests the rules for intermediaries with HTTP/1.1 on both sides.

use super::*;

#[test]
fn untidy_messages_are_repaired() {
    let manual = Manual::start(Options::default());
    let response = "HTTP/1.1 200 OK\r\nA : b\r\nC: d\r\n e\r\nContent-Length: 2\r\nContent-Length: 2, 2\r\n\r\nok";
    let (request, response) = manual.exchange(&get("/?q=up{job=\"a\"}>1", ""), response);
    assert_has(&request, "GET /?q=up{job=%22a%22}%3E1 ");
    for line in ["\na: b\r", "\nc: d e\r", "\ncontent-length: 2\r"] {
        assert_has(&response, line);
    }
    assert_eq!(response.matches("content-length").count(), 1);
}

#[test]
fn pipelined_request_with_two_lengths_is_rejected() {
    let running = start(&[healthy().address], Limits::default());
    let second = format!("PUT / HTTP/1.1\r\n{HEADERS}Content-Length: 5\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n");
    assert_has(&rest(send(running.http, &format!("GET / HTTP/1.1\r\n{HEADERS}\r\n{second}"))), "okHTTP/1.1 400");
}

#[test]
fn every_502_has_a_reason_in_the_log() {
    let manual = Manual::start(Options::default());
    manual.exchange(&get("/", ""), OK);
    assert_eq!(logged(&manual.running, Kind::Access), [""; 0]);

    for (response, reason) in [
        ("", "closed the connection"),
        ("SSH-2.0\r\n", "no valid HTTP/1.1"),
        ("HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nok", "content-length"),
        ("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n", "Transfer-Encoding"),
        ("HTTP/1.1 101 OK\r\nUpgrade: other\r\n\r\n", "not offered"),
        ("HTTP/1.1 502 No\r\n\r\n", "the task responded"),
    ] {
        assert_has(&manual.exchange(&request("POST", ""), response).1, "HTTP/1.1 502");
        assert_has(logged(&manual.running, Kind::Errors).last().unwrap(), reason);
    }

    let running = start(&[([127, 0, 0, 1], 0).into()], Limits { wait_for_task: SHORT, ..Limits::default() });
    assert_eq!(status(&running, &get("/", "")), "502");
    let expected = r#""task":"127.0.0.1:0","task_name":"app.0@node","error":"cannot connect to the task: "#;
    assert_has(&logged(&running, Kind::Errors)[0], expected);
}

#[test]
fn task_decides_on_expect() {
    let manual = Manual::start(Options::default());
    let upload = format!("PUT / HTTP/1.1\r\n{HEADERS}Expect: 100-continue\r\nContent-Length: 5\r\n\r\n");

    let mut client = send(manual.running.http, &upload);
    let (request, _task) = manual.respond("HTTP/1.1 401 No\r\nContent-Length: 0\r\n\r\n");
    assert_has(&request, "expect: 100-continue");
    assert_has(&head(&mut client), " 401 ");

    let mut client = send(manual.running.http, &upload);
    let (_, mut task) = manual.respond("HTTP/1.1 100 Continue\r\n\r\n");
    assert_has(&head(&mut client), " 100 ");
    client.write_all(b"a\r\n\r\n").unwrap();
    assert_eq!(head(&mut task), "a\r\n\r\n");

    let ignoring = start(&[silent().address], Limits::default());
    assert_has(&head(&mut send(ignoring.http, &upload)), " 100 ");
}

#[test]
fn any_protocol_except_http_can_be_tunnelled() {
    let manual = Manual::start(Options::default());
    let offer = format!("POST / HTTP/1.1\r\n{HEADERS}Connection: Upgrade\r\nUpgrade: h2c, DERP, TLS/1.0\r\n\r\n");
    let mut client = send(manual.running.http, &offer);
    let (request, mut task) = manual.respond("HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: DERP\r\n\r\n");
    assert_has(&request, "upgrade: DERP\r");
    assert_has(&head(&mut client), "upgrade: DERP\r");

    client.write_all(b"GET /< a\r\n\r\n").unwrap();
    assert_eq!(head(&mut task), "GET /< a\r\n\r\n");
    assert_has(&manual.exchange(&offer, "HTTP/1.1 101 OK\r\nUpgrade: h2c\r\n\r\n").1, " 502 ");
}

#[test]
fn max_forwards_is_counted() {
    let manual = Manual::start(Options::default());
    let request = get("*", "Max-Forwards: 7\r\n").replace("GET", "OPTIONS");
    assert_has(&manual.exchange(&request, OK).0, "max-forwards: 6");
    assert_eq!(status(&manual.running, &request.replace('7', "0")), "200");
    assert_eq!(status(&manual.running, &get("*", "")), "400");
}

#[test]
fn only_a_wait_for_the_headers_is_slow() {
    let late = server(|stream| {
        thread::sleep(SHORT);
        let _ = stream.write_all(OK.as_bytes());
    });
    let running = start(&[late.address], Limits { slow: SHORT, ..Limits::default() });
    assert_eq!(status(&running, &get("/events", "Accept: text/event-stream\r\n")), "200");
    wait_until(|| running.proxy.connections() == 0);
    assert_eq!(logged(&running, Kind::Access), [""; 0]);

    let running = start(&[late.address], Limits { slow: SHORT, ..Limits::default() });
    assert_eq!(status(&running, &get("/report", "")), "200");
    wait_until(|| running.proxy.connections() == 0);
    let [line] = logged(&running, Kind::Access).try_into().unwrap();
    assert_has(&line, r#""is_slow":true"#);
    assert_eq!(logged(&running, Kind::Errors), [""; 0]);
}

#[test]
fn long_transfers_are_not_slow() {
    let slow = Duration::from_secs(3);
    let mut manual = Manual::start(Options::default());
    manual.running = start(&[], Limits { slow, ..Limits::default() });
    manual.change(|_| {});
    let half = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\no";

    let download = send(manual.running.http, &get("/video", ""));
    let (_, mut downloaded) = manual.respond(half);
    let offer = format!("GET / HTTP/1.1\r\n{HEADERS}Connection: upgrade\r\nUpgrade: websocket\r\n\r\n");
    let mut socket = send(manual.running.http, &offer);
    let switched = manual.respond("HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n");
    assert_has(&head(&mut socket), " 101 ");
    let mut upload = send(manual.running.http, request("POST", "a").trim_end_matches('a'));
    let (_, mut uploaded) = manual.respond("");

    thread::sleep(slow);
    downloaded.write_all(b"k").unwrap();
    upload.write_all(b"a").unwrap();
    uploaded.read_exact(&mut [0]).unwrap();
    uploaded.write_all(OK.as_bytes()).unwrap();
    for client in [download, upload] {
        assert!(rest(client).ends_with("ok"));
    }

    drop((socket, switched));
    wait_until(|| manual.running.proxy.connections() == 0);
    assert_eq!(logged(&manual.running, Kind::Access), [""; 0]);
}
