//! Checks basic authentication (RFC 7617) against bcrypt hashes.
//!
//! A hash is slow by design, so correct passwords are remembered. Other passwords are checked on one extra thread, in
//! turn for each client address. Guessing then delays neither other sites nor the users who have logged in.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::digest::{Digest, SHA256, digest};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{self, HeaderValue};
use hyper::{HeaderMap, StatusCode};
use parking_lot::RwLock;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::request::Rejection;

const WAIT_MAX: Duration = Duration::from_secs(10);

const MISSING: Rejection = Rejection(StatusCode::UNAUTHORIZED, "this site requires a password");
const WRONG: Rejection = Rejection(StatusCode::UNAUTHORIZED, "wrong user name or password");
const BUSY: Rejection = Rejection(StatusCode::TOO_MANY_REQUESTS, "too many passwords are waiting to be checked");
const UNREADABLE: Rejection = Rejection(StatusCode::SERVICE_UNAVAILABLE, "this node cannot read the password file");

pub(crate) struct Passwords {
    hashes: BTreeMap<String, String>,
    /// A salted digest of the last correct password of each user.
    verified: RwLock<HashMap<String, Digest>>,
}

struct Login {
    user: String,
    password: Vec<u8>,
}

impl Passwords {
    pub(crate) fn new(hashes: BTreeMap<String, String>) -> Self {
        Self { hashes, verified: RwLock::default() }
    }

    /// Returns the name of the user who sent a request.
    pub(crate) async fn check(&self, connection: &Connection, fields: &HeaderMap) -> Result<HeaderValue, Rejection> {
        let any_hash = self.hashes.values().next().ok_or(UNREADABLE)?;
        let Login { user, password } = login(fields).ok_or(MISSING)?;
        let name = HeaderValue::from_bytes(user.as_bytes()).map_err(|_| WRONG)?;

        // An unknown user takes as long as a known user.
        let hash = self.hashes.get(&user).unwrap_or(any_hash).clone();
        let salted = digest(&SHA256, &[hash.as_bytes(), &password].concat());
        if self.is_verified(&user, &salted) {
            return Ok(name);
        }

        let _turn = timeout(WAIT_MAX, connection.slot.password_turn.lock()).await.map_err(|_| BUSY)?;
        if self.is_verified(&user, &salted) {
            return Ok(name);
        }

        let thread = Arc::clone(&connection.shared.password_thread).lock_owned();
        let thread = timeout(WAIT_MAX, thread).await.map_err(|_| BUSY)?;
        let checked = tokio::task::spawn_blocking(move || {
            // The check continues even if the client leaves.
            let _thread = thread;
            bcrypt::verify(password, &hash)
        });
        match checked.await {
            Ok(Ok(true)) if self.hashes.contains_key(&user) => {
                self.verified.write().insert(user, salted);
                Ok(name)
            }
            Ok(Ok(_)) => Err(WRONG),
            Ok(Err(_)) | Err(_) => Err(UNREADABLE),
        }
    }

    fn is_verified(&self, user: &str, salted: &Digest) -> bool {
        let verified = self.verified.read();
        verified.get(user).is_some_and(|known| verify_slices_are_equal(known.as_ref(), salted.as_ref()).is_ok())
    }
}

fn login(fields: &HeaderMap) -> Option<Login> {
    let (scheme, encoded) = fields.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let mut parts = decoded.splitn(2, |byte| *byte == b':');
    Some(Login { user: str::from_utf8(parts.next()?).ok()?.to_owned(), password: parts.next()?.to_vec() })
}
