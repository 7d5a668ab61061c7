//! The bodies of requests and responses. They are streamed frame by frame, including trailers, and never buffered.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};

use crate::backend::Lease;
use crate::compress::Gzip;
use crate::connection::OpenRequest;
use crate::interim::Permission;
use crate::{headers, log};

type Polled<E> = Poll<Option<Result<Frame<Bytes>, E>>>;
type Failure = Box<dyn Error + Send + Sync>;

/// The body of a request on its way to a task.
#[derive(Default)]
pub(crate) struct RequestBody {
    source: Source,
    pub(crate) permission: Option<Permission>,
    pub(crate) stall_limit: Option<Duration>,
    /// Runs while the task waits for the client.
    stall: Option<Pin<Box<Sleep>>>,
    /// Receives the time at which the last part was passed on.
    pub(crate) ended: Option<Arc<OnceLock<Instant>>>,
}

#[derive(Default)]
enum Source {
    #[default]
    Empty,
    Http1(Incoming),
    Http2(RecvStream),
}

/// The client did not send a complete request body.
#[derive(Debug)]
pub(crate) enum ClientError {
    Stalled,
    Invalid,
}

impl RequestBody {
    pub(crate) fn http1(incoming: Incoming) -> Self {
        Self { source: Source::Http1(incoming), ..Self::default() }
    }

    pub(crate) fn http2(stream: RecvStream) -> Self {
        if stream.is_end_stream() { Self::default() } else { Self { source: Source::Http2(stream), ..Self::default() } }
    }
}

fn poll_stream(stream: &mut RecvStream, cx: &mut Context<'_>) -> Polled<h2::Error> {
    if let Some(data) = ready!(stream.poll_data(cx)?) {
        stream.flow_control().release_capacity(data.len())?;
        return Poll::Ready(Some(Ok(Frame::data(data))));
    }
    Poll::Ready(ready!(stream.poll_trailers(cx)?).map(|trailers| Ok(Frame::trailers(trailers))))
}

/// Removes the trailers that the next recipient could mistake for headers (RFC 9110, section 6.5.1).
fn with_safe_trailers(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        headers::remove_hop_by_hop(trailers);
        headers::remove_forwarded(trailers);
    }
    frame
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = ClientError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<ClientError> {
        if let Some(permission) = &mut self.permission {
            ready!(permission.as_mut().poll(cx));
            self.permission = None;
        }

        let polled = match &mut self.source {
            Source::Empty => Poll::Ready(None),
            Source::Http1(incoming) => Pin::new(incoming).poll_frame(cx).map_err(|_| ClientError::Invalid),
            Source::Http2(stream) => poll_stream(stream, cx).map_err(|_| ClientError::Invalid),
        };
        if polled.is_ready() {
            self.stall = None;
            // hyper does not ask for another frame once it knows that the body has ended.
            if let Some(ended) = &self.ended
                && (matches!(polled, Poll::Ready(None)) || self.is_end_stream())
            {
                ended.get_or_init(Instant::now);
            }
            return polled.map_ok(with_safe_trailers);
        }

        let Some(limit) = self.stall_limit else { return Poll::Pending };
        ready!(self.stall.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(cx));
        Poll::Ready(Some(Err(ClientError::Stalled)))
    }

    fn is_end_stream(&self) -> bool {
        match &self.source {
            Source::Empty => true,
            Source::Http1(incoming) => incoming.is_end_stream(),
            Source::Http2(stream) => stream.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            Source::Empty => SizeHint::with_exact(0),
            Source::Http1(incoming) => incoming.size_hint(),
            Source::Http2(_) => SizeHint::default(),
        }
    }
}

impl fmt::Display for ClientError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("incomplete request body")
    }
}

impl Error for ClientError {}

/// The source of a response's body.
pub(crate) enum Content {
    /// A response of the proxy itself.
    Text(Option<Bytes>),
    Task {
        incoming: Incoming,
        lease: Lease,
    },
    /// The trailers that follow the end of the compressed data.
    Rest(Option<Box<Frame<Bytes>>>),
}

/// The body of a response on its way to a client.
pub(crate) struct ResponseBody {
    pub(crate) content: Content,
    pub(crate) gzip: Option<Gzip>,
    pub(crate) request: OpenRequest,
}

impl ResponseBody {
    fn poll_encoded(&mut self, cx: &mut Context<'_>) -> Polled<Failure> {
        let frame = match &mut self.content {
            Content::Text(text) => text.take().map(Frame::data),
            Content::Task { incoming, .. } => ready!(Pin::new(incoming).poll_frame(cx)?).map(with_safe_trailers),
            Content::Rest(frame) => frame.take().map(|frame| *frame),
        };
        let Some(mut gzip) = self.gzip.take() else { return Poll::Ready(frame.map(Ok)) };

        let Some(data) = frame.as_ref().and_then(Frame::data_ref) else {
            self.content = Content::Rest(frame.map(Box::new));
            return Poll::Ready(Some(Ok(Frame::data(gzip.finish()))));
        };
        let compressed = gzip.compress(data)?;
        self.gzip = Some(gzip);
        Poll::Ready(Some(Ok(Frame::data(compressed))))
    }

    /// Counts the outcome for the task once the body has ended.
    fn judge_task(&mut self, polled: &Polled<Failure>) {
        let Some(mut delivery) = self.request.delivery.take() else { return };
        let is_last = self.is_end_stream();
        let is_node_down = || matches!(&self.content, Content::Task { lease, .. } if lease.backend.is_aborted());

        let record = &mut self.request.record;
        match polled {
            Poll::Ready(Some(Err(_))) if !is_node_down() => delivery.break_off(record),
            Poll::Ready(Some(Err(_)) | None) => delivery.complete(None, record),
            Poll::Ready(Some(Ok(frame))) if is_last || frame.is_trailers() => {
                delivery.complete(frame.trailers_ref(), record);
            }
            Poll::Ready(Some(Ok(_))) | Poll::Pending => {
                delivery.set_waits_for_task(polled.is_pending());
                self.request.delivery = Some(delivery);
            }
        }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let Some(delivery) = self.request.delivery.take() else { return };
        let content = std::mem::replace(&mut self.content, Content::Text(None));

        delivery.abandon(&mut self.request, async {
            // The lease keeps the request in the load of its task.
            let Content::Task { mut incoming, lease: _lease } = content else { return true };
            poll_fn(|cx| Pin::new(&mut incoming).poll_frame(cx)).await.is_none_or(|frame| frame.is_ok())
        });
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Failure;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Failure> {
        let polled = self.poll_encoded(cx);
        let record = &mut self.request.record;
        match &polled {
            Poll::Ready(Some(Ok(frame))) => record.bytes += frame.data_ref().map_or(0, |data| data.len() as u64),
            Poll::Ready(Some(Err(error))) => record.set_failure(log::explain("the response is incomplete", &**error)),
            Poll::Ready(None) | Poll::Pending => {}
        }

        self.judge_task(&polled);

        // hyper asks for the next frame as soon as the client has room for it.
        self.request.set_waits_for_client(polled.is_ready());
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Text(text) => text.is_none(),
            Content::Task { incoming, .. } => self.gzip.is_none() && incoming.is_end_stream(),
            Content::Rest(frame) => frame.is_none(),
        }
    }
}
