//! Sends and receives the core's messages. Each peer has a bounded send queue, a writer task and reader tasks.
//!
//! Messages arrive in order, but can be lost or, rarely, duplicated. If a peer is slow, the oldest queued messages are
//! dropped and the core repairs the loss. On the wire, each message has a big-endian u32 length prefix.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use parking_lot::Mutex;
use shoal_cluster::id::NodeId;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tracing::{debug, warn};

use super::counted::Counters;
use super::event_loop::TransportCommand;
use super::throttle::Throttle;
use super::{PAYLOAD_BYTES_MAX, TransportEvent, streams};

/// Maximum number of queued messages for one peer.
const QUEUE_MESSAGES_MAX: usize = 1024;
/// Maximum size of the queued messages for one peer.
const QUEUE_BYTES_MAX: usize = 8 << 20;
/// Small messages are batched into writes of about this size.
const WRITE_BYTES: usize = 64 << 10;
/// The peer is considered unreachable if a write takes longer than this.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// A stream is closed after this long without a message. A new stream is opened when needed.
const STREAM_IDLE: Duration = Duration::from_mins(1);

/// Maximum number of incoming message streams from one peer. This allows for two connections and closing streams.
const READERS_MAX: usize = 8;

const _: () = assert!(PAYLOAD_BYTES_MAX + 4 <= QUEUE_BYTES_MAX);

/// The send queue of one peer, and the state that its writer and readers share.
pub(super) struct SendQueue {
    queue: Mutex<Queue>,
    filled: Notify,
    /// Whether a writer is draining the queue.
    pub(super) connected: AtomicBool,
    /// Whether the event loop has already been asked to connect.
    pub(super) connect_requested: AtomicBool,
    /// Incremented for each new connection, so that the writer switches to the newest.
    connection: AtomicU64,
    /// When a message was last sent or received, in milliseconds after `started`.
    used_ms: AtomicU64,
    started: Instant,
    pub(super) throttle: Mutex<Throttle>,
    /// Limits the peer's concurrent incoming streams.
    pub(super) readers: Arc<Semaphore>,
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl SendQueue {
    pub(super) fn new() -> Self {
        Self {
            queue: Mutex::default(),
            filled: Notify::new(),
            connected: AtomicBool::new(false),
            connect_requested: AtomicBool::new(false),
            connection: AtomicU64::new(0),
            used_ms: AtomicU64::new(0),
            started: Instant::now(),
            throttle: Mutex::default(),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
        }
    }

    /// Queues a message. Drops the oldest messages if the queue is full, and returns how many were dropped.
    pub(super) fn push(&self, message: Vec<u8>) -> usize {
        let mut queue = self.queue.lock();
        let mut dropped = 0;
        while queue.messages.len() >= QUEUE_MESSAGES_MAX || queue.bytes + message.len() > QUEUE_BYTES_MAX {
            let Some(oldest) = queue.messages.pop_front() else { break };
            queue.bytes -= oldest.len();
            dropped += 1;
        }

        queue.bytes += message.len();
        queue.messages.push_back(message);
        drop(queue);
        self.filled.notify_one();
        dropped
    }

    /// Drops all queued messages and returns how many there were.
    pub(super) fn clear(&self) -> usize {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        std::mem::take(&mut queue.messages).len()
    }

    /// Removes the next batch from the queue. Returns the length-prefixed messages and their number.
    fn take(&self) -> Option<(Vec<u8>, usize)> {
        let mut queue = self.queue.lock();
        let mut bytes = Vec::new();
        let mut count = 0;

        while let Some(message) = queue.messages.front() {
            if count > 0 && bytes.len() + message.len() > WRITE_BYTES {
                break;
            }
            let Some(message) = queue.messages.pop_front() else { break };
            queue.bytes -= message.len();
            bytes.extend_from_slice(&(message.len() as u32).to_be_bytes());
            bytes.extend_from_slice(&message);
            count += 1;
        }

        (count > 0).then_some((bytes, count))
    }

    async fn next(&self) -> (Vec<u8>, usize) {
        loop {
            if let Some(taken) = self.take() {
                return taken;
            }
            self.filled.notified().await;
        }
    }

    /// Records a new connection to this peer.
    pub(super) fn record_connection(&self) {
        self.connection.fetch_add(1, Ordering::Relaxed);
        self.record_use();
    }

    fn record_use(&self) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.used_ms.store(now, Ordering::Relaxed);
    }

    /// Returns the time since a message was last sent or received.
    pub(super) fn idle_for(&self) -> Duration {
        self.started.elapsed().saturating_sub(Duration::from_millis(self.used_ms.load(Ordering::Relaxed)))
    }
}

/// Writes one peer's queue to a stream on its newest connection, until the event loop aborts the task.
pub(super) async fn write_messages(
    to: NodeId,
    queue: Arc<SendQueue>,
    commands: mpsc::UnboundedSender<TransportCommand>,
    counters: Arc<Counters>,
) {
    let mut open: Option<(u64, Stream)> = None;
    loop {
        let (bytes, count) = match timeout(STREAM_IDLE, queue.next()).await {
            Ok(taken) => taken,
            Err(_) => {
                if let Some((_, mut stream)) = open.take() {
                    let _ = timeout(WRITE_TIMEOUT, stream.close()).await;
                }
                queue.next().await
            }
        };

        match write_batch(to, &queue, &commands, &mut open, &bytes).await {
            Ok(()) => {
                queue.record_use();
                queue.throttle.lock().sent(bytes.len(), Instant::now());
                Counters::add(&counters.sent_messages, count);
            }
            Err(error) => {
                debug!(node = %to, %error, count, "cannot send messages");
                Counters::add(&counters.dropped_messages, count);
                if error.kind() == io::ErrorKind::TimedOut {
                    let _ = commands.send(TransportCommand::WriteTimedOut(to));
                }
            }
        }
    }
}

/// Writes one batch. If the open stream fails or is on an old connection, writes the batch to a new stream.
async fn write_batch(
    to: NodeId,
    queue: &SendQueue,
    commands: &mpsc::UnboundedSender<TransportCommand>,
    open: &mut Option<(u64, Stream)>,
    bytes: &[u8],
) -> io::Result<()> {
    let newest = queue.connection.load(Ordering::Relaxed);
    if let Some((connection, mut stream)) = open.take()
        && connection == newest
        && write_all(&mut stream, bytes).await.is_ok()
    {
        *open = Some((connection, stream));
        return Ok(());
    }

    let (reply, opened) = oneshot::channel();
    let gone = || io::Error::from(io::ErrorKind::NotConnected);
    commands
        .send(TransportCommand::Open { to, protocol: streams::MESSAGES, dial: false, reply })
        .map_err(|_| gone())?;
    let mut stream = timeout(WRITE_TIMEOUT, opened).await?.map_err(|_| gone())??;

    write_all(&mut stream, bytes).await?;
    *open = Some((newest, stream));
    Ok(())
}

async fn write_all(stream: &mut Stream, bytes: &[u8]) -> io::Result<()> {
    timeout(WRITE_TIMEOUT, async {
        stream.write_all(bytes).await?;
        stream.flush().await
    })
    .await?
}

/// Reads a peer's messages from one stream until the stream ends.
pub(super) async fn read_messages(
    from: NodeId,
    mut stream: Stream,
    queue: Arc<SendQueue>,
    events: mpsc::Sender<TransportEvent>,
    counters: Arc<Counters>,
) {
    loop {
        let bytes = match read_message(&mut stream).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                warn!(node = %from, %error, "a peer violated the protocol; closing its stream");
                return;
            }
            Err(error) => {
                debug!(node = %from, %error, "a peer's stream ended");
                return;
            }
        };

        queue.record_use();
        Counters::add(&counters.received_messages, 1);

        let delay = queue.throttle.lock().read(bytes.len(), Instant::now());
        if let Some((wait, should_log)) = delay {
            if should_log {
                warn!(node = %from, "a member is sending or requesting too much data; throttling it");
            }
            tokio::time::sleep(wait).await;
        }

        if events.send(TransportEvent::Message { from, bytes }).await.is_err() {
            return;
        }
    }
}

/// Reads one message, or returns `None` at the end of the stream. Allocates only for bytes that actually arrive.
async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut length = [0; 4];
    if stream.read(&mut length[..1]).await? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut length[1..]).await?;

    let length = u32::from_be_bytes(length) as usize;
    if length > PAYLOAD_BYTES_MAX {
        let what = format!("a message of {length} bytes exceeds the limit of {PAYLOAD_BYTES_MAX}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }

    let mut bytes = Vec::new();
    (&mut *stream).take(length as u64).read_to_end(&mut bytes).await?;
    if bytes.len() < length { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(Some(bytes)) }
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::Cursor;

    use super::*;

    fn read(bytes: &[u8]) -> io::Result<Option<Vec<u8>>> {
        block_on(read_message(&mut Cursor::new(bytes)))
    }

    #[test]
    fn oversized_and_truncated_messages_fail() {
        for bytes in crate::corrupt::corrupted(b"\0\0\0\x05hello") {
            assert!(read(&bytes).ok().flatten().is_none_or(|message| bytes[4..].starts_with(&message)), "{bytes:?}");
        }

        assert_eq!(read(b"").expect("the end of a stream"), None);
        assert_eq!(read(b"\0\0\0\x02ab").expect("whole"), Some(b"ab".to_vec()));
        assert_eq!(read(b"\0\0\0\0").expect("empty"), Some(Vec::new()));

        let too_long = (PAYLOAD_BYTES_MAX as u32 + 1).to_be_bytes();
        assert_eq!(read(&too_long).expect_err("too long").kind(), io::ErrorKind::InvalidData);
        assert_eq!(read(&[0xff; 64]).expect_err("far too long").kind(), io::ErrorKind::InvalidData);
        for cut in [b"\0".as_slice(), b"\0\0\0\x05abc", &(PAYLOAD_BYTES_MAX as u32).to_be_bytes()] {
            assert_eq!(read(cut).expect_err("cut").kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[test]
    fn full_queue_drops_oldest_messages() {
        let queue = SendQueue::new();
        for number in 0..QUEUE_MESSAGES_MAX {
            assert_eq!(queue.push(vec![number as u8]), 0);
        }
        assert_eq!(queue.push(vec![0xff]), 1);
        assert_eq!(queue.take().map(|(bytes, count)| (bytes[4], count)), Some((1, QUEUE_MESSAGES_MAX)));

        for _ in 0..20 {
            queue.push(vec![0; PAYLOAD_BYTES_MAX]);
        }
        assert!(queue.queue.lock().bytes <= QUEUE_BYTES_MAX);
        assert!(queue.clear() <= QUEUE_BYTES_MAX / PAYLOAD_BYTES_MAX);
        assert!(queue.take().is_none());
    }

    #[test]
    fn small_messages_are_batched() {
        let queue = SendQueue::new();
        queue.push(vec![1; WRITE_BYTES * 2]);
        queue.push(vec![2; 10]);
        queue.push(vec![3; 10]);
        assert_eq!(queue.take().map(|(bytes, count)| (bytes.len(), count)), Some((WRITE_BYTES * 2 + 4, 1)));
        assert_eq!(queue.take().map(|(bytes, count)| (bytes.len(), count)), Some((28, 2)));
    }
}
