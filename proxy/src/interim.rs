//! Forwards interim responses, and lets the task decide on `Expect: 100-continue` (RFC 9110, section 10.1.1).
//!
//! hyper's HTTP/1.1 server sends status 100 when the request body is first read, and can send no other interim
//! response. The body is therefore left unread until the task asks for it.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use h2::server::SendResponse;
use hyper::{HeaderMap, Request, Response, StatusCode, Version, header};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::body::RequestBody;
use crate::headers;

/// Flow control does not apply to interim responses, so their number for one request is limited.
const RESPONSES_MAX: usize = 16;

/// Sends the responses to one HTTP/2 request. It is taken for the final response,
/// which no interim response may follow.
pub(crate) type Responder = Arc<Mutex<Option<SendResponse<Bytes>>>>;
/// Completes when the request body may be read.
pub(crate) type Permission = Pin<Box<dyn Future<Output = ()> + Send + Sync>>;

pub(crate) fn expects_continue(fields: &HeaderMap) -> bool {
    headers::has_token(fields, &header::EXPECT, "100-continue")
}

/// Prepares a request to a task. A task that ignores `Expect` gets the body after `patience`.
pub(crate) fn forward(request: &mut Request<RequestBody>, responder: Option<Responder>, patience: Duration) {
    let asked = expects_continue(request.headers()).then(CancellationToken::new);
    if let Some(asked) = asked.clone() {
        // hyper's HTTP/2 client does not report interim responses.
        if request.version() == Version::HTTP_2 {
            asked.cancel();
        }
        request.body_mut().permission = Some(Box::pin(permission(asked, responder.clone(), patience)));
    } else if responder.is_none() {
        return;
    }

    let count = AtomicUsize::new(0);
    hyper::ext::on_informational(request, move |response| {
        if response.status() == StatusCode::CONTINUE {
            if let Some(asked) = &asked {
                asked.cancel();
            }
        } else if let Some(responder) = &responder
            && count.fetch_add(1, Relaxed) < RESPONSES_MAX
        {
            send(responder, response.status(), response.headers().clone());
        }
    });
}

async fn permission(asked: CancellationToken, responder: Option<Responder>, patience: Duration) {
    let _asked_or_expired = timeout(patience, asked.cancelled()).await;
    if let Some(responder) = responder {
        send(&responder, StatusCode::CONTINUE, HeaderMap::new());
    }
}

fn send(responder: &Responder, status: StatusCode, mut fields: HeaderMap) {
    headers::remove_hop_by_hop(&mut fields);
    fields.remove(header::CONTENT_LENGTH);

    let mut response = Response::new(());
    *response.status_mut() = status;
    *response.headers_mut() = fields;
    if let Some(stream) = responder.lock().as_mut() {
        // This fails only if the client has gone.
        let _ = stream.send_informational(response);
    }
}
