//! Carries many API connections over one byte stream, so that a command needs only one SSH login.
//!
//! Each connection is the request body and the response body of one HTTP/2 stream. HTTP/2 provides the framing, flow
//! control for each connection, and half-closing. A new connection costs no round trip.

use std::future::poll_fn;
use std::path::Path;

use anyhow::Context;
use bytes::{Bytes, BytesMut};
use h2::client::SendRequest;
use h2::{Reason, RecvStream, SendStream};
use hyper::{Request, Response};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::task::JoinHandle;

const STREAMS_MAX: u32 = 512;
/// The same size as the window of an OpenSSH channel.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Large enough that streams without a reader never block the others.
const CONNECTION_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;
const CHUNK_BYTES: u32 = 64 << 10;

/// The client's end. Dropping it closes the byte stream.
#[derive(Debug)]
pub struct Multiplexer {
    requests: SendRequest<Bytes>,
    driver: JoinHandle<Result<(), h2::Error>>,
}

impl Multiplexer {
    pub async fn start(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> anyhow::Result<Self> {
        let (requests, connection) = h2::client::Builder::new()
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(CHUNK_BYTES)
            .enable_push(false)
            .handshake(stream)
            .await?;
        Ok(Self { requests, driver: tokio::spawn(connection) })
    }

    /// Opens a connection to the socket at the other end.
    pub async fn open(&self) -> anyhow::Result<UnixStream> {
        let (near, far) = UnixStream::pair()?;
        let request = Request::post("http://shoal/").body(())?;
        let (response, outgoing) = self.requests.clone().ready().await?.send_request(request, false)?;

        tokio::spawn(relay(far, outgoing, async { Ok(response.await?.into_body()) }));
        Ok(near)
    }

    pub fn close(&self) {
        self.driver.abort();
    }
}

impl Drop for Multiplexer {
    fn drop(&mut self) {
        self.close();
    }
}

/// Opens a connection to a node, and sends `greeting` before any data of the client.
pub async fn connect(socket: &Path, greeting: &[u8]) -> std::io::Result<UnixStream> {
    let mut node = UnixStream::connect(socket).await?;
    node.write_all(greeting).await?;
    Ok(node)
}

/// Connects each of the client's streams to `socket`, until the client disconnects.
pub async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    socket: &Path,
    greeting: &[u8],
) -> Result<(), h2::Error> {
    let mut connection = h2::server::Builder::new()
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(CHUNK_BYTES)
        .max_concurrent_streams(STREAMS_MAX)
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .handshake(stream)
        .await?;

    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        let Ok(node) = connect(socket, greeting).await else {
            respond.send_reset(Reason::CONNECT_ERROR);
            continue;
        };
        if let Ok(outgoing) = respond.send_response(Response::new(()), false) {
            tokio::spawn(relay(node, outgoing, async { Ok(request.into_body()) }));
        }
    }
    Ok(())
}

/// Copies data in both directions until both have ended or the stream is reset.
async fn relay(
    mut socket: UnixStream,
    mut outgoing: SendStream<Bytes>,
    incoming: impl Future<Output = Result<RecvStream, h2::Error>>,
) {
    let (reader, writer) = socket.split();

    // A node can reject an upload before it has read all of it. Its response must arrive although sending fails.
    let sending = async {
        let _ = send(reader, &mut outgoing).await;
        Ok(())
    };
    let _ = tokio::try_join!(sending, async { receive(incoming.await?, writer).await });
}

async fn send(mut socket: ReadHalf<'_>, stream: &mut SendStream<Bytes>) -> anyhow::Result<()> {
    let mut buffer = BytesMut::new();
    loop {
        if buffer.capacity() == 0 {
            buffer.reserve(CHUNK_BYTES as usize);
        }
        let count = tokio::select! {
            read = socket.read_buf(&mut buffer) => read.unwrap_or(0),
            _ = poll_fn(|context| stream.poll_reset(context)) => return Ok(()),
        };
        if count == 0 {
            return Ok(stream.send_data(Bytes::new(), true)?);
        }

        while !buffer.is_empty() {
            stream.reserve_capacity(buffer.len());
            while stream.capacity() == 0 {
                poll_fn(|context| stream.poll_capacity(context)).await.context("the stream is closed")??;
            }
            let chunk = buffer.split_to(stream.capacity().min(buffer.len()));
            stream.send_data(chunk.freeze(), false)?;
        }
    }
}

async fn receive(mut stream: RecvStream, mut socket: WriteHalf<'_>) -> Result<(), h2::Error> {
    while let Some(chunk) = stream.data().await.transpose()? {
        if socket.write_all(&chunk).await.is_err() {
            break;
        }
        stream.flow_control().release_capacity(chunk.len())?;
    }

    // This fails only if the socket is already closed.
    let _ = socket.shutdown().await;
    Ok(())
}
