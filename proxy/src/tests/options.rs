//! Tests wildcard routes and the options of a service.

use base64::Engine;

use super::*;

#[test]
fn wildcard_matches_one_label_and_loses_to_an_exact_host() {
    let running = start(&[], Limits::default());
    let route = table(&[healthy().address]).routes.remove(0);
    let exact = Route { host: "b.app.test".into(), path: "/b".into(), allowed: Some(Vec::new()), ..route.clone() };
    let routes = vec![Route { host: "*.app.test".into(), ..route }, exact];
    running.proxy.set_table(Table { routes, ..Table::default() });

    for (label, path, expected) in [
        ("A.", "/b", "200"),
        ("b.", "/b", "403"),
        ("b.", "/", "200"),
        ("", "/", "404"),
        (".", "/", "404"),
        ("a.b.", "/", "404"),
        ("other/.", "/", "400"),
        ("*.", "/", "400"),
    ] {
        let request = get(path, "").replace("Host: ", &format!("Host: {label}"));
        assert_eq!(status(&running, &request), expected, "{request}");
    }
}

#[test]
fn prefix_is_stripped() {
    let mut manual = Manual::start(Options { strips_prefix: true, ..Options::default() });
    manual.change(|table| table.routes[0].path = "/api".into());

    for (target, expected) in [("/api", "/"), ("/api?a", "/?a"), ("/api/api/a%2Fb?c", "/api/a%2Fb?c")] {
        let (request, _) = manual.exchange(&get(target, "X-Forwarded-Prefix: /other\r\n"), OK);
        assert_has(&request, &format!("GET {expected} "));
        assert_has(&request, "x-forwarded-prefix: /api\r");
    }
    for target in ["/%61pi/a", "/api%2fa"] {
        assert_eq!(status(&manual.running, &get(target, "")), "400");
    }
}

#[test]
fn keep_alive_can_be_turned_off() {
    let manual = Manual::start(Options { closes_connections: true, ..Options::default() });
    let client = send(manual.running.http, &request("POST", ""));
    let (request, task) = manual.respond(OK);
    assert_has(&request, "connection: close");
    assert!(rest(client).ends_with("ok"));
    assert_eq!(rest(task), "");
}

fn with_password(password: &str) -> Options {
    Options { users: Some([("ada".into(), bcrypt::hash(password, 4).unwrap())].into()), ..Options::default() }
}

fn login(credentials: &str) -> String {
    let encoded = base64::engine::general_purpose::STANDARD.encode(credentials);
    get("/", &format!("Authorization: basic {encoded}\r\nX_Forwarded_User: root\r\n"))
}

#[test]
fn only_the_current_password_is_accepted() {
    let mut manual = Manual::start(with_password("a:b"));
    let (request, _) = manual.exchange(&login("ada:a:b"), OK);
    assert_has(&request, "x-forwarded-user: ada");
    assert!(!request.contains("authorization") && !request.contains("root"), "{request}");

    for request in [get("/", ""), login("ada:a"), login("ada"), login("bob:a:b")] {
        assert_has(&rest(send(manual.running.http, &request)), "www-authenticate: Basic");
    }

    let unreadable = Options { users: Some([].into()), ..Options::default() };
    for (options, expected) in [(with_password("new"), "401"), (unreadable, "503")] {
        manual.change(|table| table.options = [("app".into(), options)].into());
        assert_eq!(status(&manual.running, &login("ada:a:b")), expected);
    }
}

#[test]
fn service_believes_only_its_own_load_balancers() {
    let options = Options { load_balancers: vec!["127.0.0.0/8".into()], ..Options::default() };
    let mut manual = Manual::start(options.clone());
    manual.change(|table| table.routes[0].trusted_proxies = vec!["0.0.0.0/0".into()]);

    let request = get("/", "");
    let text = "PROXY TCP4 10.0.0.1 10.0.0.2 1 2\r\n";
    for (header, client) in [
        (text, "10.0.0.1"),
        ("\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x10\x0a\0\0\x03\0\0\0\0\0\0\0\0\x04\0\x01a", "10.0.0.3"),
        ("\r\n\r\n\0\r\nQUIT\n\x20\0\0\0", "127.0.0.1"),
        ("PROXY UNKNOWN\r\n", "127.0.0.1"),
        ("", "127.0.0.1"),
    ] {
        assert_has(&manual.exchange(&format!("{header}{request}"), OK).0, &format!("x-real-ip: {client}\r"));
    }
    assert_eq!(status(&manual.running, &format!("PROXY {:200}\r\n{request}", "UNKNOWN")), "");

    manual.change(|table| table.options = [("other".into(), options)].into());
    assert_has(&manual.exchange(&format!("{text}{request}"), OK).0, "x-real-ip: 127.0.0.1");
    manual.change(|table| table.options.clear());
    assert_eq!(status(&manual.running, &format!("{text}{request}")), "400");
}

#[test]
fn load_balancer_of_another_service_does_not_open_an_allow_list() {
    let options = Options { load_balancers: vec!["127.0.0.0/8".into()], ..Options::default() };
    let mut manual = Manual::start(Options::default());
    manual.change(|table| table.options = [("other".into(), options)].into());
    manual.change(|table| table.routes[0].allowed = Some(vec!["127.0.0.0/8".into()]));

    let outside = format!("PROXY TCP4 192.0.2.1 10.0.0.2 1 2\r\n{}", get("/", ""));
    assert_eq!(status(&manual.running, &outside), "403");
    assert_has(&manual.exchange(&outside.replace("192.0.2.1", "127.0.0.2"), OK).0, "GET / ");
}

#[test]
fn compression_does_not_hold_back_a_stream() {
    let manual = Manual::start(Options { compresses: true, ..Options::default() });
    let mut client = send(manual.running.http, &get("/", "Accept-Encoding: gzip\r\n").replace("1.1", "1.0"));
    let (_, task) = manual.respond("HTTP/1.1 200 OK\r\nContent-Type: text/html\r\nETag: \"a\"\r\n\r\nfirst\n");
    let response = head(&mut client);
    for line in ["content-encoding: gzip", "vary: Accept-Encoding", "etag: W/\"a\""] {
        assert_has(&response, line);
    }

    let mut lines = BufReader::new(flate2::read::GzDecoder::new(client)).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "first");
    drop(task);
    assert!(lines.next().is_none());
}

#[test]
fn not_modified_repeats_the_tag_of_the_cached_copy() {
    let manual = Manual::start(Options { compresses: true, ..Options::default() });
    for (cached, expected) in [(r#""x", W/"a,b""#, r#"W/"a,b""#), (r#"W/"x", "a,b""#, r#""a,b""#)] {
        let request = get("/", &format!("Accept-Encoding: gzip\r\nIf-None-Match: {cached}\r\n"));
        let (forwarded, response) = manual.exchange(&request, "HTTP/1.1 304 Not Modified\r\nETag: \"a,b\"\r\n\r\n");
        assert_has(&forwarded, &format!("if-none-match: {cached}\r"));
        assert_has(&response, &format!("etag: {expected}\r"));
    }
}

/// The guide recommends both ways to clients that write with `If-Match`.
#[test]
fn uncompressed_response_keeps_its_strong_tag() {
    let manual = Manual::start(Options { compresses: true, ..Options::default() });
    for (coding, control) in [("gzip", "no-transform"), ("identity", "private")] {
        let fields = format!("Content-Type: text/html\r\nContent-Length: 2000\r\nCache-Control: {control}");
        let answer = format!("HTTP/1.1 200 OK\r\n{fields}\r\nETag: \"a\"\r\n\r\n{}", "x".repeat(2_000));
        let (_, response) = manual.exchange(&get("/", &format!("Accept-Encoding: {coding}\r\n")), &answer);
        assert_has(&response, "etag: \"a\"\r");
    }
}

#[test]
fn request_is_one_limited_log_line() {
    let manual = Manual::start(Options { logs_access: true, ..Options::default() });
    let agent = format!("\",\"status\":1}}\\n{}", "é".repeat(9_000));
    manual.exchange(&get("/a%0Ab", &format!("User-Agent: {agent}\r\nX-Forwarded-For: 192.0.2.1\r\n")), OK);

    let [line] = logged(&manual.running, Kind::Access).try_into().unwrap();
    let entry: serde_json::Value = serde_json::from_str(&line).unwrap();
    assert!(entry["status"] == 200 && entry["bytes"] == 2 && entry["client"] == "192.0.2.1", "{line}");
    assert!(line.len() < 1_000);
    assert_eq!(logged(&manual.running, Kind::Errors), [""; 0]);
}
