//! The bodies of requests and responses. They are streamed frame by frame, including trailers, and never buffered.

use std::error::Error;
use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Sleep, sleep};

use crate::backend::Lease;
use crate::connection::OpenRequest;

/// The body of a request on its way to a task.
#[derive(Default)]
pub(crate) struct RequestBody {
    incoming: Option<Incoming>,
    pub(crate) stall_limit: Option<Duration>,
    /// Runs while the task waits for the client.
    stall: Option<Pin<Box<Sleep>>>,
}

/// The client did not send a complete request body.
#[derive(Debug)]
pub(crate) enum ClientError {
    Stalled,
    Invalid,
}

impl RequestBody {
    pub(crate) fn new(incoming: Incoming) -> Self {
        Self { incoming: Some(incoming), ..Self::default() }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = ClientError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, ClientError>>> {
        let Some(incoming) = &mut self.incoming else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(incoming).poll_frame(cx) {
            self.stall = None;
            return Poll::Ready(frame.map(|frame| frame.map_err(|_| ClientError::Invalid)));
        }

        let Some(limit) = self.stall_limit else { return Poll::Pending };
        ready!(self.stall.get_or_insert_with(|| Box::pin(sleep(limit))).as_mut().poll(cx));
        Poll::Ready(Some(Err(ClientError::Stalled)))
    }

    fn is_end_stream(&self) -> bool {
        self.incoming.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.incoming.as_ref().map_or(SizeHint::with_exact(0), Body::size_hint)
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
        _lease: Lease,
    },
}

/// The body of a response on its way to a client.
pub(crate) struct ResponseBody {
    pub(crate) content: Content,
    pub(crate) request: OpenRequest,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let polled = match &mut self.content {
            Content::Text(text) => Poll::Ready(text.take().map(|text| Ok(Frame::data(text)))),
            Content::Task { incoming, .. } => Pin::new(incoming).poll_frame(cx),
        };

        // hyper asks for the next frame as soon as the client has room for it.
        self.request.set_waits_for_client(polled.is_ready());
        polled
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Text(text) => text.is_none(),
            Content::Task { incoming, .. } => incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Text(text) => SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64)),
            Content::Task { incoming, .. } => incoming.size_hint(),
        }
    }
}
