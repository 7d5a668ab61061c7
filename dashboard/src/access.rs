//! Decides who may use the dashboard: one-time links, login cookies, and the checks of `Host` and `Origin`.

use std::collections::VecDeque;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use axum::http::uri::Authority;
use axum::http::{HeaderMap, Method, header};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::monitoring::Login;
use shoal_cluster::{ObjectId, hash};

use crate::{Dashboard, Settings};

/// How long a link can be used.
const LINK_LIFETIME: Duration = Duration::from_mins(5);
/// The maximum number of unused links. The oldest link makes room.
const LINKS_MAX: usize = 64;
/// The id of the entry among the logins that marks the last revocation. No token has this hash.
const REVOCATION: ObjectId = ObjectId([0; 16]);
/// How long that entry is kept. It must outlive the links of managers whose clocks differ.
const REVOCATION_LIFETIME_MS: u64 = 24 * 3_600_000;

/// The access that a link gives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Invitation {
    /// The name of the grant, or else the user who created the link.
    pub user: String,
    /// The grant whose role the browser gets.
    pub grant: Option<ObjectId>,
    pub is_read_only: bool,
    /// How long the browser stays signed in.
    pub valid: Duration,
}

/// The unused links. They exist only in this node's memory, which is why each can be used exactly once.
#[derive(Debug, Default)]
pub(crate) struct Links(Mutex<VecDeque<Link>>);

#[derive(Debug)]
struct Link {
    id: ObjectId,
    created: Instant,
    /// The last revocation before the link was created.
    revocation: Option<u64>,
    invitation: Invitation,
}

impl Link {
    fn valid_invitation(&self, now: Instant, revocation: Option<u64>) -> Option<Invitation> {
        let is_revoked = revocation.is_some() && revocation != self.revocation;
        (now.duration_since(self.created) < LINK_LIFETIME && !is_revoked).then(|| self.invitation.clone())
    }
}

impl Links {
    /// Returns the token of a new link.
    pub(crate) fn create(&self, invitation: Invitation, now: Instant, revocation: Option<u64>) -> String {
        let token = random_token();
        let mut links = self.0.lock();
        if links.len() == LINKS_MAX {
            links.pop_front();
        }
        links.push_back(Link { id: id_of(&token), created: now, revocation, invitation });
        token
    }

    /// Returns the access that a link would give, without using it up.
    pub(crate) fn peek(&self, token: &str, now: Instant, revocation: Option<u64>) -> Option<Invitation> {
        self.0.lock().iter().find(|link| link.id == id_of(token))?.valid_invitation(now, revocation)
    }

    fn redeem(&self, token: &str, now: Instant, revocation: Option<u64>) -> Option<Invitation> {
        let mut links = self.0.lock();
        let position = links.iter().position(|link| link.id == id_of(token))?;
        links.remove(position)?.valid_invitation(now, revocation)
    }

    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }
}

pub(crate) fn new_revocation() -> Login {
    Login {
        id: REVOCATION,
        user: String::new(),
        is_read_only: true,
        until_ms: now_ms() + REVOCATION_LIFETIME_MS,
        grant: None,
    }
}

impl Dashboard {
    /// Returns a number that changes whenever any manager revokes all access.
    pub(crate) fn last_revocation(&self) -> Option<u64> {
        self.backend.login(&REVOCATION).map(|revocation| revocation.until_ms)
    }

    /// Uses up the link in a request's cookie, and returns the new login with its `Set-Cookie` header. Returns `None`
    /// if the request has no valid link.
    pub(crate) async fn sign_in(&self, cluster: &str, headers: &HeaderMap) -> Option<Result<(Login, String), String>> {
        // After a double click, the second request waits for the login that the first request stores.
        let _turn = self.signing_in.lock().await;

        for value in cookies(&link_name(cluster), headers) {
            if let Some(login) = self.valid_login(&id_of(&value)) {
                let valid = Duration::from_millis(login.until_ms.saturating_sub(now_ms()));
                return Some(Ok((login, self.cookie(cluster, &value, valid))));
            }

            let Some((token, _)) = value.split_once('.') else { continue };
            let Some(invitation) = self.links.redeem(token, Instant::now(), self.last_revocation()) else { continue };
            let login = Login {
                id: id_of(&value),
                user: invitation.user,
                is_read_only: invitation.is_read_only,
                until_ms: now_ms().saturating_add(invitation.valid.as_millis() as u64),
                grant: invitation.grant,
            };
            let stored = self.backend.add_login(login.clone()).await;
            return Some(stored.map(|()| (login, self.cookie(cluster, &value, invitation.valid))));
        }
        None
    }

    /// Returns the `Set-Cookie` headers that remove the login, and any link that the browser has opened since.
    pub(crate) fn expired_cookies(&self, cluster: &str) -> [String; 2] {
        [cluster, &link_name(cluster)].map(|name| self.cookie(name, "", Duration::ZERO))
    }

    /// Returns a `Set-Cookie` header. Browsers ignore the port of a cookie, so its name identifies the cluster.
    fn cookie(&self, cluster: &str, token: &str, valid: Duration) -> String {
        let is_https = self.settings.origin.as_ref().is_some_and(|origin| origin.starts_with("https:"));
        let secure = if is_https { "; Secure" } else { "" };
        let seconds = valid.as_millis().div_ceil(1_000);
        format!("shoal-{cluster}={token}; Path=/; Max-Age={seconds}; HttpOnly; SameSite=Strict{secure}")
    }

    /// Returns the login that a request's cookie belongs to.
    pub(crate) fn login_of(&self, cluster: &str, headers: &HeaderMap) -> Option<Login> {
        // A script may keep only the link's cookie.
        let tokens = [cookies(cluster, headers), cookies(&link_name(cluster), headers)].concat();
        tokens.iter().find_map(|token| self.valid_login(&id_of(token)))
    }

    /// Returns a `Set-Cookie` header with which the browser can redeem a link in its next request.
    ///
    /// The value becomes the token of the login. Its random suffix excludes everyone else who has seen the link.
    pub(crate) fn link_cookie(&self, cluster: &str, token: &str, valid: Duration) -> String {
        let value = format!("{token}.{}", random_token());
        self.cookie(&link_name(cluster), &value, valid.max(LINK_LIFETIME))
    }

    /// Returns a login unless it has expired or was revoked.
    pub(crate) fn valid_login(&self, id: &ObjectId) -> Option<Login> {
        let login = self.backend.login(id).filter(|login| login.until_ms > now_ms())?;
        Some(Login { is_read_only: login.is_read_only || self.settings.is_read_only, ..login })
    }
}

/// Returns the name of the cookie that holds a link.
fn link_name(cluster: &str) -> String {
    format!("{cluster}-link")
}

/// Returns the values of the cookies `shoal-NAME`.
fn cookies(name: &str, headers: &HeaderMap) -> Vec<String> {
    let prefix = format!("shoal-{name}=");
    let lines = headers.get_all(header::COOKIE).iter().map(|line| String::from_utf8_lossy(line.as_bytes()));
    let all = lines.collect::<Vec<_>>().join(";");
    all.split(';').filter_map(|cookie| cookie.trim().strip_prefix(&prefix)).map(str::to_owned).collect()
}

/// Rejects a request that another site may have caused. The error is a message for the client.
pub(crate) fn check_site(settings: &Settings, method: &Method, headers: &HeaderMap) -> Result<(), &'static str> {
    let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let host = text(header::HOST).unwrap_or_default();
    if !is_known_host(settings, host) {
        return Err("unknown host name: use an IP address, or start the node with --dashboard-url");
    }

    let is_own =
        |origin: &str| origin.strip_prefix("http://") == Some(host) || settings.origin.as_deref() == Some(origin);
    match text(header::ORIGIN) {
        Some(origin) if is_own(origin) => Ok(()),
        None if matches!(*method, Method::GET | Method::HEAD) => Ok(()),
        _ => Err("the request comes from another origin: behind a proxy, start the node with --dashboard-url"),
    }
}

/// Another site can point its own name at this node, but it cannot own an IP address or `localhost`. Any port is
/// accepted, because SSH tunnels change it.
fn is_known_host(settings: &Settings, host: &str) -> bool {
    let name_of =
        |text: &str| Some(text.parse::<Authority>().ok().filter(|_| !text.contains('@'))?.host().to_ascii_lowercase());
    let Some(name) = name_of(host) else { return false };
    let configured = settings.origin.as_ref().and_then(|origin| name_of(origin.split_once("://")?.1));

    name == "localhost"
        || name.parse::<Ipv4Addr>().is_ok()
        || name.trim_matches(['[', ']']).parse::<Ipv6Addr>().is_ok()
        || configured == Some(name)
}

fn random_token() -> String {
    let mut bytes = [0; 32];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system's random number generator works");
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

/// Only hashes are stored and compared, so neither the cluster's state nor the response time reveals a token.
fn id_of(token: &str) -> ObjectId {
    ObjectId(hash::id128("dashboard", &[token.as_bytes()]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_allowed(method: Method, host: &str, origin: Option<&str>) -> bool {
        let settings = Settings { origin: Some("https://shoal.example.com".to_owned()), is_read_only: false };
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, host.parse().unwrap());
        headers.extend(origin.map(|origin| (header::ORIGIN, origin.parse().unwrap())));
        check_site(&settings, &method, &headers).is_ok()
    }

    #[test]
    fn only_addresses_and_the_configured_name_are_hosts() {
        for host in ["127.0.0.1:7980", "localhost:9000", "[::1]:7980", "192.0.2.1", "Shoal.Example.com"] {
            assert!(is_allowed(Method::GET, host, None), "{host}");
        }
        for host in ["", "example.com", "127.0.0.1.example.com", "localhost.example.com", "example.com@127.0.0.1"] {
            assert!(!is_allowed(Method::GET, host, None), "{host}");
        }
    }

    #[test]
    fn changes_need_the_own_origin() {
        assert!(is_allowed(Method::POST, "127.0.0.1:7980", Some("http://127.0.0.1:7980")));
        assert!(is_allowed(Method::POST, "127.0.0.1:7980", Some("https://shoal.example.com")));
        for origin in [None, Some("null"), Some("http://127.0.0.1:8080"), Some("http://example.com")] {
            assert!(!is_allowed(Method::POST, "127.0.0.1:7980", origin), "{origin:?}");
        }
        assert!(!is_allowed(Method::GET, "127.0.0.1:7980", Some("http://127.0.0.1:8080")));
    }

    #[test]
    fn link_works_once_and_expires() {
        let links = Links::default();
        let now = Instant::now();
        let invitation =
            Invitation { user: "ada".to_owned(), grant: None, is_read_only: true, valid: Duration::from_secs(1) };

        let token = links.create(invitation.clone(), now, None);
        assert_eq!(links.peek(&token, now, None), Some(invitation.clone()));
        assert_eq!(links.redeem("other", now, None), None);
        assert_eq!(links.redeem(&token, now, None), Some(invitation.clone()));
        assert_eq!(links.redeem(&token, now, None), None);

        let token = links.create(invitation, now, None);
        assert_eq!(links.redeem(&token, now + LINK_LIFETIME, None), None);
    }
}
