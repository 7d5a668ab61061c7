//! Fetches an HTTP-01 challenge as the CA would, to explain failures and to wait until all nodes can answer.
//!
//! The result never prevents an order. Many routers do not let a machine reach its own public address.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::Request;
use hyper::header::HOST;
use hyper_util::rt::TokioIo;
use shoal_cluster::Views;
use shoal_cluster::intent::model::certificates::Challenge;
use shoal_cluster::membership::member::Member;
use shoal_cluster::plan::https::{HTTP_PORT, HTTPS_PORT};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::{sleep, timeout};

use super::account;

const TOKEN: &str = "shoal-check";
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
}

/// Waits briefly until the nodes that are up can answer a challenge. Their proxies may still be starting.
pub(super) async fn wait_for_nodes(views: &Views, host: &str, challenge: Challenge) {
    let wait = async |address: IpAddr| loop {
        let is_ready = match challenge {
            Challenge::Http => fetch(views, address, host).await == Answer::Correct,
            Challenge::TlsAlpn => TcpStream::connect((address, HTTPS_PORT)).await.is_ok(),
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
        (Answer::Closed, Some((name, true))) => {
            format!("port 80 is closed on node {name} ({address}): open ports 80 and 443 in its firewall")
        }
        (Answer::Wrong, Some((name, true))) => {
            format!("another program answers on port 80 of node {name} ({address}): stop that program")
        }
        (Answer::Wrong, None) => format!(
            "DNS points elsewhere: {host} resolves to {address}, where another server answers on port 80: change \
             the DNS record to the address of a node"
        ),
        (Answer::Closed, None) => format!(
            "DNS points elsewhere: {host} resolves to {address}, which is not the address of a node and does not \
             answer on port 80: change the DNS record, or forward ports 80 and 443 from that address to the nodes"
        ),
    })
}

async fn fetch(views: &Views, address: IpAddr, host: &str) -> Answer {
    let Ok(Ok(stream)) = timeout(REQUEST_TIMEOUT, TcpStream::connect(SocketAddr::new(address, HTTP_PORT))).await else {
        return Answer::Closed;
    };
    // Without an account the proxy has no answer, so an open port is all that can be checked.
    let Some(account) = account(views) else { return Answer::Correct };

    let expected = format!("{TOKEN}.{}", account.thumbprint);
    match timeout(REQUEST_TIMEOUT, get(stream, host)).await {
        Ok(Some(body)) if body.trim_ascii_end() == expected.as_bytes() => Answer::Correct,
        _ => Answer::Wrong,
    }
}

async fn get(stream: TcpStream, host: &str) -> Option<Bytes> {
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.ok()?;
    let request = Request::get(format!("/.well-known/acme-challenge/{TOKEN}")).header(HOST, host);
    let request = request.body(Empty::<Bytes>::new()).ok()?;

    // The connection ends when the exchange drops the sender.
    let exchange = async move {
        let response = sender.send_request(request).await.ok()?;
        Some(Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await.ok()?.to_bytes())
    };
    tokio::join!(exchange, connection).0
}
