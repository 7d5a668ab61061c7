//! Serves HTTP on a TCP port, for the metrics and the dashboard. Unlike on the socket, anyone may connect.
//!
//! The connections run on the readers' runtime.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use shoal_sys::readers;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

/// The maximum number of open connections. Further clients wait in the kernel's queue.
const CONNECTIONS_MAX: usize = 256;
/// The timeout for the headers of a connection's next request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
const HEAD_BYTES_MAX: usize = 64 << 10;
/// A connection is closed if its client does not accept data for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves requests until `closing` is cancelled. The port and all connections are closed when this returns.
pub(crate) async fn serve(listener: TcpListener, router: Router, closing: CancellationToken) {
    let serving = readers::run(async move {
        let mut connections = JoinSet::new();
        closing.run_until_cancelled(accept(listener, router, &mut connections)).await;
        connections.shutdown().await;
    });

    // The caller supervises this loop, so it must see a panic.
    if let Err(error) = serving.await
        && let Ok(panic) = error.try_into_panic()
    {
        std::panic::resume_unwind(panic);
    }
}

async fn accept(listener: TcpListener, router: Router, connections: &mut JoinSet<()>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let router = router.clone();
                while connections.try_join_next().is_some() {}
                connections.spawn(async move {
                    serve_connection(stream, router).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection; retrying");
                sleep(Duration::from_secs(1)).await;
            }
        }
    }
}

async fn serve_connection(stream: TcpStream, router: Router) {
    // All errors are ignored, because they only mean that the client has disconnected or is not an HTTP client.
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_user_timeout(Some(SEND_TIMEOUT));

    let service = service_fn(|request: Request<Incoming>| router.clone().oneshot(request.map(Body::new)));
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    let _ = server.serve_connection(TokioIo::new(stream), service).await;
}
