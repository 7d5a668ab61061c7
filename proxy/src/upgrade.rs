//! Forwards a switch to another protocol, such as WebSocket (RFC 9110, section 7.8).

use hyper::header::{self, HeaderValue};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Request, Version};
use hyper_util::rt::TokioIo;

use crate::backend::Lease;
use crate::headers;

/// These protocols would carry further requests to the task, past the routes and their passwords.
const FORBIDDEN: [&str; 4] = ["h2", "h2c", "http", "tls"];

/// A client's offer to switch protocols.
pub(crate) struct Offer {
    pub(crate) protocols: HeaderValue,
    client: OnUpgrade,
}

impl Offer {
    pub(crate) fn take<B>(request: &mut Request<B>) -> Option<Self> {
        let fields = request.headers();
        if request.version() != Version::HTTP_11 || !headers::has_token(fields, &header::CONNECTION, "upgrade") {
            return None;
        }
        Some(Self { protocols: protocols(fields)?, client: hyper::upgrade::on(request) })
    }

    /// Copies bytes until both sides have closed the connection.
    pub(crate) async fn tunnel(self, task: OnUpgrade, lease: Lease) {
        let copy = async {
            if let Ok((client, task)) = tokio::try_join!(self.client, task) {
                // An error only means that one side has gone.
                let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(task)).await;
            }
        };
        lease.backend.until_aborted(copy).await;
    }
}

/// Returns the protocols in the `Upgrade` header that may be forwarded, if there are any.
pub(crate) fn protocols(fields: &HeaderMap) -> Option<HeaderValue> {
    let allowed: Vec<&str> = headers::tokens(fields, &header::UPGRADE).filter(|token| is_allowed(token)).collect();
    if allowed.is_empty() { None } else { allowed.join(", ").try_into().ok() }
}

fn is_allowed(protocol: &str) -> bool {
    let mut words = protocol.split(|character: char| !character.is_ascii_alphanumeric());
    let name = words.next().unwrap_or_default().to_ascii_lowercase();
    !name.is_empty() && !FORBIDDEN.contains(&name.as_str()) && !protocol.contains([' ', '\t', ';'])
}

pub(crate) fn set_headers(fields: &mut HeaderMap, protocols: HeaderValue) {
    fields.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    fields.insert(header::UPGRADE, protocols);
}
