//! Serves a client that uses HTTP/2.
//!
//! This uses `h2` directly, because hyper's server can neither send interim responses nor reset one stalled stream.

mod framing;
mod socket;

use std::error::Error;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use h2::server::Builder;
use h2::{Reason, SendStream};
use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use hyper::{Request, Response};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;

use self::socket::Socket;
use crate::body::{RequestBody, ResponseBody};
use crate::connection::{Connection, OpenRequest};
use crate::interim::Responder;
use crate::limits::{HEAD_BYTES_MAX, STREAM_WINDOW_BYTES, STREAMS_MAX};
use crate::request;

/// Accepts the requests of one connection.
struct Server {
    protocol: h2::server::Connection<Socket, Bytes>,
    socket: Socket,
    connection: Arc<Connection>,
}

pub(crate) async fn serve(connection: Arc<Connection>, stream: TlsStream<TcpStream>) {
    let mut builder = Builder::new();
    builder.max_concurrent_streams(STREAMS_MAX).max_header_list_size(HEAD_BYTES_MAX as u32);
    builder.initial_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(2 * STREAM_WINDOW_BYTES);
    builder.max_send_buffer_size(HEAD_BYTES_MAX);

    let socket = Socket::new(stream);
    let ended = match timeout(connection.shared.limits.first_request, builder.handshake(socket.clone())).await {
        Ok(Ok(protocol)) => {
            let server = Server { protocol, socket, connection: Arc::clone(&connection) };
            connection.supervise(server, Duration::ZERO, |mut server| server.protocol.graceful_shutdown()).await
        }
        Ok(Err(error)) => Some(Err(error)),
        Err(_) => None,
    };

    if let Some(Err(error)) = ended
        && !error.is_io()
    {
        connection.shared.log.bad_connection(connection.peer.address, "HTTP/2 error", &error);
    }
}

impl Future for Server {
    type Output = Result<(), h2::Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        while let Poll::Ready(accepted) = self.protocol.poll_accept(cx)? {
            let Some((request, responder)) = accepted else { return Poll::Ready(Ok(())) };
            let responder = Arc::new(Mutex::new(Some(responder)));
            let open = OpenRequest::new(&self.connection, &request, Some(Arc::clone(&responder)));
            // The future is large, and spawning would copy it several times.
            tokio::spawn(Box::pin(respond(open, request.map(RequestBody::http2), responder)));
        }

        match self.socket.poll_send(cx) {
            // The client has gone.
            Poll::Ready(Err(_)) => Poll::Ready(Ok(())),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        }
    }
}

async fn respond(open: OpenRequest, request: Request<RequestBody>, responder: Responder) {
    let (mut head, mut body) = {
        let reset = poll_fn(|cx| responder.lock().as_mut().map_or(Poll::Pending, |stream| stream.poll_reset(cx)));
        let handled = pin!(request::handle(open, request));
        tokio::select! {
            biased;
            _ = reset => return,
            response = handled => response.into_parts(),
        }
    };
    head.headers.entry(header::DATE).or_insert_with(date);

    let is_complete = body.is_end_stream();
    let Some(mut responder) = responder.lock().take() else { return };
    let result = match responder.send_response(Response::from_parts(head, ()), is_complete) {
        Ok(_) if is_complete => Ok(()),
        Ok(mut stream) => send_body(&mut body, &mut stream).await,
        Err(error) => Err(error),
    };

    if let Err(error) = result {
        body.request.record.error.get_or_insert_with(|| format!("the response was not delivered: {error}").into());
        responder.send_reset(error.reason().unwrap_or(Reason::INTERNAL_ERROR));
    }
}

async fn send_body(body: &mut ResponseBody, stream: &mut SendStream<Bytes>) -> Result<(), h2::Error> {
    let stall = body.request.connection.shared.limits.stall;
    loop {
        let frame = tokio::select! {
            biased;
            frame = poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)) => frame,
            reason = poll_fn(|cx| stream.poll_reset(cx)) => return Err(reason?.into()),
        };

        let Some(frame) = frame else { return stream.send_data(Bytes::new(), true) };
        let data = match frame.map_err(|error| reason_of(&*error))?.into_data() {
            Ok(data) => data,
            Err(frame) => return stream.send_trailers(frame.into_trailers().unwrap_or_default()),
        };

        // There is room for one more byte only when the earlier data has been sent.
        stream.reserve_capacity(data.len().min(1));
        while !data.is_empty() && stream.capacity() == 0 {
            let Ok(capacity) = timeout(stall, poll_fn(|cx| stream.poll_capacity(cx))).await else {
                body.request.record.error = Some("the client stopped reading the response".into());
                return Err(Reason::CANCEL.into());
            };
            capacity.ok_or(Reason::CANCEL)??;
        }

        let is_last = body.is_end_stream();
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Returns the code with which a task has reset its stream, because gRPC derives a status from it.
fn reason_of(error: &(dyn Error + 'static)) -> Reason {
    let reason = error.source().and_then(|cause| cause.downcast_ref()).and_then(h2::Error::reason);
    reason.filter(|reason| *reason != Reason::NO_ERROR).unwrap_or(Reason::INTERNAL_ERROR)
}

fn date() -> HeaderValue {
    HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now())).expect("a date is a valid header value")
}
