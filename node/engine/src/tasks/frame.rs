//! Encodes and decodes the frames of a task stream between two nodes.
//!
//! A frame consists of a kind (u8), a length (u32, big-endian) and a body. The body is either raw stream data or a
//! value in the wire encoding. A frame that is too long, has an unknown kind or fails to decode ends the stream.

use std::io;

use bytes::Bytes;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use serde::{Deserialize, Serialize};
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_cluster::wire;
use shoal_containers::WindowSize;

use super::files::FileRequest;
use super::{
    AttachRequest, ExecRequest, LogEvent, LogRequest, LogSearch, PIECE_BYTES_MAX, StorageRequest, TaskError,
    TaskRequest, TaskResponse, VolumeRequest,
};

/// The maximum body size. The largest bodies are batches of log lines and exec requests with their environment.
pub(super) const BODY_BYTES_MAX: usize = 512 << 10;
const HEAD_BYTES: usize = 5;

const REQUEST: u8 = 1;
const INPUT: u8 = 2;
const INPUT_END: u8 = 3;
const RESIZE: u8 = 4;
const REPLY: u8 = 16;
const LOG: u8 = 17;
const OUT: u8 = 18;
const ERR: u8 = 19;
const EXIT: u8 = 20;
const LOG_END: u8 = 21;

const _: () = assert!(PIECE_BYTES_MAX <= BODY_BYTES_MAX);
// A batch of log lines can end with a line of the greatest length.
const _: () = assert!(shoal_containers::log::LINE_BYTES_MAX <= BODY_BYTES_MAX / 2);

/// The first frame of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum StreamRequest {
    Logs(LogRequest),
    Exec(Box<ExecRequest>),
    Task(TaskId, TaskRequest),
    Attach(AttachRequest),
    Examine,
    Volume(VolumeRequest),
    /// Requests the node's current time. Workers may send this request too.
    Clock,
    Storage(StorageRequest),
    /// A request in JSON. The response follows in output frames and ends with an exit frame.
    Query(Vec<u8>),
    Files(TaskId, FileRequest),
    SearchLogs(LogRequest, LogSearch),
    Debug(Box<ExecRequest>, ImageRef),
}

/// The response to a [`StreamRequest`]. Log requests have no reply: their events start immediately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Reply {
    /// A session has started with this process id.
    Started(i32),
    Response(TaskResponse),
    Failed(TaskError),
    /// The response to [`StreamRequest::Examine`].
    Findings(Vec<String>),
    /// The response to [`StreamRequest::Clock`], in milliseconds since the Unix epoch.
    Clock(u64),
}

/// One frame. The first four variants are sent to the task's node, and the others are sent by it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Request(StreamRequest),
    Input(Bytes),
    InputEnd,
    Resize(WindowSize),
    Reply(Box<Reply>),
    Log(LogEvent),
    /// The last frame of a log stream. Without it, the reader could not tell a complete log from a killed daemon,
    /// whose connections also close normally.
    LogEnd,
    Out(Bytes),
    Err(Bytes),
    Exit(i32),
}

impl Frame {
    fn encoded(&self) -> (u8, Bytes) {
        match self {
            Self::Request(request) => (REQUEST, wire::encode(request).into()),
            Self::Input(piece) => (INPUT, piece.clone()),
            Self::InputEnd => (INPUT_END, Bytes::new()),
            Self::Resize(size) => (RESIZE, wire::encode(size).into()),
            Self::Reply(reply) => (REPLY, wire::encode(reply).into()),
            Self::Log(event) => (LOG, wire::encode(event).into()),
            Self::LogEnd => (LOG_END, Bytes::new()),
            Self::Out(piece) => (OUT, piece.clone()),
            Self::Err(piece) => (ERR, piece.clone()),
            Self::Exit(code) => (EXIT, wire::encode(code).into()),
        }
    }

    fn decoded(kind: u8, body: Vec<u8>) -> Option<Self> {
        Some(match kind {
            REQUEST => Self::Request(wire::decode(&body).ok()?),
            INPUT => Self::Input(body.into()),
            INPUT_END => Self::InputEnd,
            RESIZE => Self::Resize(wire::decode(&body).ok()?),
            REPLY => Self::Reply(wire::decode(&body).ok()?),
            LOG => Self::Log(wire::decode(&body).ok()?),
            LOG_END => Self::LogEnd,
            OUT => Self::Out(body.into()),
            ERR => Self::Err(body.into()),
            EXIT => Self::Exit(wire::decode(&body).ok()?),
            _ => return None,
        })
    }
}

/// Writes a frame and flushes the stream.
pub(super) async fn write(stream: &mut (impl AsyncWrite + Unpin), frame: &Frame) -> io::Result<()> {
    let (kind, body) = frame.encoded();
    if body.len() > BODY_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "the request or response is too long"));
    }

    let length = u32::try_from(body.len()).map_err(io::Error::other)?.to_be_bytes();
    stream.write_all(&[&[kind], length.as_slice(), &body].concat()).await?;
    stream.flush().await
}

/// Reads a frame, or returns `None` at the end of the stream. This function is not cancel-safe.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Frame>> {
    let mut head = [0; HEAD_BYTES];
    if stream.read(&mut head[..1]).await? == 0 {
        return Ok(None);
    }

    stream.read_exact(&mut head[1..]).await?;
    let [kind, a, b, c, d] = head;
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if length > BODY_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    Frame::decoded(kind, body).map(Some).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::Cursor;
    use proptest::prelude::*;

    use shoal_containers::{ContainerSpec, FileSystem, Mount, MountSource};

    use super::super::Details;
    use super::*;

    fn written(frames: &[Frame]) -> Vec<u8> {
        let mut bytes = Cursor::new(Vec::new());
        for frame in frames {
            block_on(write(&mut bytes, frame)).unwrap();
        }
        bytes.into_inner()
    }

    fn all() -> Vec<Frame> {
        let task = TaskId([7; 16]);
        vec![
            Frame::Request(StreamRequest::Task(task, TaskRequest::Stop { signal: Some(15), grace_ms: None })),
            Frame::Input(Bytes::from_static(b"\0\xff")),
            Frame::InputEnd,
            Frame::Resize(WindowSize { rows: 24, columns: 80 }),
            Frame::Reply(Box::new(Reply::Failed(TaskError::Missing(task)))),
            Frame::Log(LogEvent::CompleteUntil("2026-01-01T00:00:00.000000000Z".to_owned())),
            Frame::Out(Bytes::new()),
            Frame::Err(Bytes::from(vec![1; PIECE_BYTES_MAX])),
            Frame::LogEnd,
            Frame::Exit(-1),
        ]
    }

    #[test]
    fn frames_round_trip_unless_truncated() {
        let bytes = written(&all());
        let mut stream = Cursor::new(&bytes);
        for frame in all() {
            assert_eq!(block_on(read(&mut stream)).unwrap(), Some(frame));
        }
        assert_eq!(block_on(read(&mut stream)).unwrap(), None);

        let mut truncated = Cursor::new(&bytes[..bytes.len() - 1]);
        let last = (0..all().len()).map(|_| block_on(read(&mut truncated))).last().unwrap();
        assert!(last.is_err());
    }

    /// Different releases exchange frames during an upgrade, and the encoding is positional, so it must not change.
    #[test]
    fn encoding_matches_the_first_release() {
        let volume = |from| MountSource::Volume { directory: "/v".into(), copy: true, from };
        let share = FileSystem { kind: "nfs".to_owned(), device: ":/a".to_owned(), options: String::new() };
        let mount = |source| Mount { target: "/a".to_owned(), readonly: true, source };
        let mounts = vec![mount(MountSource::Bind("/b".into())), mount(volume(None)), mount(volume(Some(share)))];
        let spec = ContainerSpec { mounts, user_namespace: None, ..ContainerSpec::default() };
        let details = Details { spec, pid: Some(300), started_at_ms: 7, exit: None, health: None };
        let reply = Frame::Reply(Box::new(Reply::Response(TaskResponse::Details(Box::new(details)))));

        let short = all().into_iter().filter(|frame| !matches!(frame, Frame::Err(_)));
        let frames = short.chain([reply]).map(|frame| data_encoding::HEXLOWER.encode(&written(&[frame])));
        let written: String = frames.map(|frame| frame + "\n").collect();
        assert!(written == include_str!("frame.txt"), "the encodings are now:\n{written}");
    }

    #[test]
    fn oversized_frame_is_rejected() {
        let long = Frame::Out(vec![0; BODY_BYTES_MAX + 1].into());
        assert!(block_on(write(&mut Cursor::new(Vec::new()), &long)).is_err());
        let mut head = vec![OUT];
        head.extend(u32::MAX.to_be_bytes());
        assert!(block_on(read(&mut Cursor::new(head))).is_err());
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0..24u8) {
            let _ = block_on(read(&mut Cursor::new(&bytes)));
            let mut framed = vec![kind];
            framed.extend((bytes.len() as u32).to_be_bytes());
            framed.extend(&bytes);
            let _ = block_on(read(&mut Cursor::new(&framed)));
        }
    }
}
