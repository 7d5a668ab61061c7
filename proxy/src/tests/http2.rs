//! Tests HTTP/2 clients over TLS, and tasks that use HTTP/2.

use std::future::poll_fn;

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use hyper::{Request, Response};

use super::*;
use crate::{Certificate, Credentials};

async fn connect(running: &Running) -> SendRequest<Bytes> {
    let names = vec!["app.test".to_owned()];
    let made = rcgen::generate_simple_self_signed(names.clone()).unwrap();
    running.proxy.set_credentials(&Credentials {
        certificates: vec![Certificate {
            names,
            chain_pem: made.cert.pem(),
            key_pem: made.signing_key.serialize_pem(),
        }],
        account_thumbprints: vec!["key".to_owned()],
        ..Credentials::default()
    });

    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let builder = rustls::ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let mut config =
        builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];

    let stream = tokio::net::TcpStream::connect(running.https).await.unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = connector.connect("app.test".try_into().unwrap(), stream).await.unwrap();
    let handshake = h2::client::Builder::new().initial_connection_window_size(1 << 24).handshake(stream);
    let (client, connection) = handshake.await.unwrap();
    tokio::spawn(tokio::time::timeout(PATIENCE, connection));
    client
}

fn ask(client: &SendRequest<Bytes>, method: &str, path: &str) -> ResponseFuture {
    let request = Request::builder().method(method).uri(format!("https://app.test{path}"));
    client.clone().send_request(request.body(()).unwrap(), true).unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_stream_spares_the_others() {
    let mut manual = Manual::start(Options::default());
    manual.running = start(&[manual.task.local_addr().unwrap()], Limits { stall: 5 * SHORT, ..Limits::default() });
    let client = connect(&manual.running).await;
    let slow = ask(&client, "GET", "/slow");
    let (_, mut slow_task) = manual.respond("");

    let _paused = ask(&client, "GET", "/video");
    let (_, mut video) = manual.respond("HTTP/1.1 200 OK\r\n\r\n");
    while video.write_all(&[0; 4_096]).is_ok() {}

    slow_task.write_all(OK.as_bytes()).unwrap();
    assert_eq!(slow.await.unwrap().status(), 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn early_hints_arrive_before_the_response() {
    let manual = Manual::start(Options::default());
    let mut response = ask(&connect(&manual.running).await, "GET", "/");
    let (_, mut task) = manual.respond("HTTP/1.1 103 Early Hints\r\nLink: </a>\r\nConnection: keep-alive\r\n\r\n");
    let hints = poll_fn(|cx| response.poll_informational(cx)).await.unwrap().unwrap();
    assert_eq!(hints.headers()["link"], "</a>");

    task.write_all(b"HTTP/1.1 204 None\r\nContent-Length: 2\r\n\r\n").unwrap();
    assert!(!response.await.unwrap().headers().contains_key("content-length"));
}

#[tokio::test]
async fn challenge_over_https_needs_no_password() {
    let manual = Manual::start(Options { users: Some([].into()), ..Options::default() });
    let client = connect(&manual.running).await;
    let response = ask(&client, "GET", "/.well-known/acme-challenge/token").await.unwrap();
    assert_eq!(response.into_body().data().await.unwrap().unwrap(), "token.key");

    let response = ask(&client, "HEAD", "/").await.unwrap();
    assert!(response.status() == 503 && response.body().is_end_stream());
}

/// Allows two streams, and never ends a response.
async fn serve_two_streams(stream: tokio::net::TcpStream) {
    let handshake = h2::server::Builder::new().max_concurrent_streams(2).handshake::<_, Bytes>(stream);
    let mut connection = handshake.await.unwrap();
    let mut open = Vec::new();
    while let Some(Ok((_, mut responder))) = connection.accept().await {
        open.push(responder.send_response(Response::new(()), false));
    }
}

#[tokio::test]
async fn stream_limit_of_a_task_blocks_no_request() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut table = table(&[listener.local_addr().unwrap()]);
    table.routes[0].tasks[0].h2c = true;
    let running = start(&[], Limits::default());
    running.proxy.set_table(table);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_two_streams(stream));
        }
    });

    let client = connect(&running).await;
    let mut open = Vec::new();
    for burst in [1, 1, 1, 20, 30] {
        let sent: Vec<_> = (0..burst).map(|_| ask(&client, "POST", "/")).collect();
        for response in sent {
            open.push(response.await.unwrap());
        }
    }
    assert!(open.iter().all(|response| response.status() == 200));
}
