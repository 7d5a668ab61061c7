//! Fetches an HTTP-01 challenge as the CA would, to explain failures and to wait until all nodes can answer.
//!
//! The result never prevents an order. Many routers do not let a machine reach its own public address.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use http_body_util::{BodyExt, Limited};
use hyper::header::LOCATION;
use hyper::{Response, StatusCode};
use reqwest::Url;
use reqwest::redirect::Policy;
use shoal_api::escape::short_line;
use shoal_cluster::Views;
use shoal_cluster::intent::model::certificates::Challenge;
use shoal_cluster::membership::member::Member;
use shoal_cluster::plan::https::{HTTP_PORT, HTTPS_PORT};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use super::usable_account;

const TOKEN: &str = "shoal-check";
const PATH: &str = "/.well-known/acme-challenge/";
const REDIRECTS_MAX: usize = 10;
const URL_BYTES_MAX: usize = 200;
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const BODY_BYTES_MAX: usize = 1_024;
const ADDRESSES_MAX: usize = 8;
/// The number of nodes that are asked before a validation.
const NODES_MAX: usize = 32;
const NODES_TIMEOUT: Duration = Duration::from_secs(3);
const NODES_INTERVAL: Duration = Duration::from_millis(200);
/// The time in which the digest for TLS-ALPN-01 reaches every proxy.
const DIGEST_SPREAD: Duration = Duration::from_millis(1_500);

/// The response of one address to a challenge.
#[derive(Debug, PartialEq, Eq)]
enum Answer {
    Correct,
    Wrong,
    Closed,
    /// The last redirect led to this URL.
    Redirected(Url, RedirectFailure),
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum RedirectFailure {
    #[error("does not respond")]
    Unreachable,
    #[error("responds with status {0} and without the answer")]
    Wrong(StatusCode),
    #[error("redirects in a loop")]
    Loop,
    #[error("the cluster does not serve")]
    Foreign,
}

/// Waits briefly until the nodes that are up can answer a challenge. Their proxies may still be starting.
pub(super) async fn wait_for_nodes(views: &Views, host: &str, challenge: Challenge) {
    let wait = async |address: IpAddr| loop {
        let is_ready = match challenge {
            Challenge::Http => fetch(views, address, host).await == Answer::Correct,
            Challenge::TlsAlpn => TcpStream::connect((address, HTTPS_PORT)).await.is_ok(),
            Challenge::Dns => true,
        };
        if is_ready {
            break;
        }
        sleep(NODES_INTERVAL).await;
    };

    let up = views.listed().filter(|member| member.state.is_up());
    let waits: Vec<_> = up.take(NODES_MAX).map(|member| wait(member.meta.gossip.ip())).collect();
    let spread = if challenge == Challenge::TlsAlpn { DIGEST_SPREAD } else { Duration::ZERO };
    let _ = tokio::join!(timeout(NODES_TIMEOUT, join_all(waits)), sleep(spread));
}

/// Returns the reason why a CA cannot fetch a challenge for a host, or `None` if this node can fetch it.
pub async fn diagnose(views: &Views, host: &str) -> Option<String> {
    // The final dot keeps the resolver from using its search domains, which the CA does not have.
    let found = timeout(DNS_TIMEOUT, lookup_host((format!("{host}."), HTTP_PORT))).await;
    let addresses: BTreeSet<IpAddr> = found.into_iter().flatten().flatten().map(|address| address.ip()).collect();
    if addresses.is_empty() {
        return Some(format!("DNS has no address for {host}: add an A or AAAA record with the address of a node"));
    }

    let addresses: Vec<IpAddr> = addresses.into_iter().take(ADDRESSES_MAX).collect();
    let fetches: Vec<_> = addresses.iter().map(|address| fetch(views, *address, host)).collect();
    let answers = addresses.iter().zip(join_all(fetches).await);
    let problems: Vec<String> =
        answers.filter_map(|(address, answer)| explain(views, host, *address, &answer)).collect();
    (!problems.is_empty()).then(|| problems.join("; "))
}

fn explain(views: &Views, host: &str, address: IpAddr, answer: &Answer) -> Option<String> {
    let has_address = |member: &&Member| {
        member.meta.gossip.ip() == address
            || views.host_addresses.get(&member.id).is_some_and(|addresses| addresses.contains(&address))
    };
    let node = views.listed().filter(has_address).max_by_key(|member| member.state.is_up());
    let node = node.map(|member| (&member.meta.name, member.state.is_up()));

    Some(match (answer, node) {
        (Answer::Correct, _) => return None,
        (_, Some((name, false))) => {
            format!("{host} resolves to node {name} ({address}), which is down: start it, or remove its DNS record")
        }
        (Answer::Redirected(url, failure), None) => format!(
            "the server at {address} redirects the challenge to {}, which {failure}: make that server forward {PATH} \
             to port 80 of the nodes, or set up DNS-01 with `shoal cert dns add`",
            short_line(url.as_str(), URL_BYTES_MAX)
        ),
        (Answer::Closed, Some((name, true))) => {
            format!("port 80 is closed on node {name} ({address}): open ports 80 and 443 in its firewall")
        }
        (Answer::Wrong | Answer::Redirected(..), Some((name, true))) => {
            format!("another program answers on port 80 of node {name} ({address}): stop that program")
        }
        (Answer::Wrong, None) => format!(
            "DNS points elsewhere: {host} resolves to {address}, where another server answers on port 80: change \
             the DNS record to the address of a node, or make that server forward {PATH} to the nodes"
        ),
        (Answer::Closed, None) => format!(
            "DNS points elsewhere: {host} resolves to {address}, which is not the address of a node and does not \
             answer on port 80: change the DNS record, or forward ports 80 and 443 from that address to the nodes"
        ),
    })
}

async fn fetch(views: &Views, address: IpAddr, host: &str) -> Answer {
    if !matches!(timeout(REQUEST_TIMEOUT, TcpStream::connect((address, HTTP_PORT))).await, Ok(Ok(_))) {
        return Answer::Closed;
    }
    // Without an account the proxy has no answer, so an open port is all that can be checked.
    let Some(account) = usable_account(views) else { return Answer::Correct };
    let expected = format!("{TOKEN}.{}", account.thumbprint);

    // Like the CA, accept any certificate after a redirect. The host may not have a valid certificate yet.
    let client = reqwest::Client::builder()
        .no_proxy()
        .redirect(Policy::none())
        .timeout(REQUEST_TIMEOUT)
        .tls_danger_accept_invalid_certs(true)
        .resolve(host, SocketAddr::new(address, 0));
    let Ok(client) = client.build() else { return Answer::Closed };
    let Ok(mut url) = Url::parse(&format!("http://{host}{PATH}{TOKEN}")) else { return Answer::Closed };

    for redirects in 0..=REDIRECTS_MAX {
        match get(&client, &url, &expected).await {
            Ok(None) => return Answer::Correct,
            Ok(Some(next)) if is_served(views, &next) => url = next,
            Ok(Some(next)) => return Answer::Redirected(next, RedirectFailure::Foreign),
            Err(_) if redirects == 0 => return Answer::Wrong,
            Err(failure) => return Answer::Redirected(url, failure),
        }
    }
    Answer::Redirected(url, RedirectFailure::Loop)
}

/// Redirects are followed only to the cluster's host names, so that a server cannot direct this node elsewhere.
fn is_served(views: &Views, url: &Url) -> bool {
    url.port().is_none() && views.https.hosts().any(|host| url.domain() == Some(host))
}

/// Returns the target of a redirect, or `None` if the response is the expected answer.
async fn get(client: &reqwest::Client, url: &Url, expected: &str) -> Result<Option<Url>, RedirectFailure> {
    let response = client.get(url.clone()).send().await.map_err(|_| RedirectFailure::Unreachable)?;
    let (head, body) = Response::from(response).into_parts();

    if head.status.is_redirection() {
        let next = head.headers.get(LOCATION).and_then(|location| url.join(location.to_str().ok()?).ok());
        return next.map(Some).ok_or(RedirectFailure::Wrong(head.status));
    }

    let body = Limited::new(body, BODY_BYTES_MAX).collect().await.unwrap_or_default().to_bytes();
    if body.trim_ascii_end() == expected.as_bytes() { Ok(None) } else { Err(RedirectFailure::Wrong(head.status)) }
}
