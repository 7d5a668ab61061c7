//! Rewrites the headers of requests and responses for the next hop.

use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::{self, HeaderName, HeaderValue};

use crate::routing::Networks;

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const FORWARDED_USER: HeaderName = HeaderName::from_static("x-forwarded-user");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// Returns the comma-separated values of a header. A value that is not text is empty.
pub(crate) fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a str> + use<'a> {
    let values = headers.get_all(name).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    values.map(|value| str::from_utf8(value).unwrap_or_default().trim())
}

pub(crate) fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|other| other.eq_ignore_ascii_case(token))
}

fn remove_matching(headers: &mut HeaderMap, matches: impl Fn(&HeaderName) -> bool) {
    // There is rarely more than one, and an empty vector allocates nothing.
    let mut names = headers.keys().filter(|name| matches(name)).cloned();
    let Some(first) = names.next() else { return };
    let others: Vec<HeaderName> = names.collect();

    headers.remove(first);
    for name in others {
        headers.remove(name);
    }
}

/// Removes the headers that apply to only one connection (RFC 9110, section 7.6.1).
pub(crate) fn remove_hop_by_hop(headers: &mut HeaderMap) {
    const NAMES: [&str; 8] = [
        "connection",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "transfer-encoding",
        "upgrade",
    ];

    // A client must not be able to remove the headers that a trusted proxy has added.
    let named = tokens(headers, &header::CONNECTION).filter(|token| !token.eq_ignore_ascii_case("keep-alive"));
    let named: Vec<HeaderName> = named.filter_map(|token| token.parse().ok()).collect();
    remove_matching(headers, |name| NAMES.contains(&name.as_str()) || named.contains(name) && !is_forwarding(name));
}

/// Returns `true` for headers that describe the client. CGI servers read an underscore as a hyphen.
fn is_forwarding(name: &HeaderName) -> bool {
    let name = name.as_str();
    let starts_with = |prefix: &str| {
        let is_same = |(own, other): (u8, u8)| own == other || own == b'_' && other == b'-';
        name.len() >= prefix.len() && name.bytes().zip(prefix.bytes()).all(is_same)
    };
    name == "forwarded" || starts_with("x-forwarded-") || starts_with("x-real-ip")
}

/// Returns the address of the client: the last address in the chain of proxies that is not trusted.
///
/// Returns `None` if a trusted proxy has named its client with something other than an address.
pub(crate) fn client_address(headers: &HeaderMap, peer: IpAddr, trusted: &Networks) -> Option<IpAddr> {
    let mut chain = tokens(headers, &FORWARDED_FOR);
    let mut client = peer;

    while trusted.contains(client)
        && let Some(text) = chain.next_back()
    {
        // Some load balancers add the client's port.
        let address = text.parse().or_else(|_| text.parse().map(|address: SocketAddr| address.ip()));
        client = address.ok()?.to_canonical();
    }
    Some(client)
}

/// Sets the `X-Forwarded-*` headers. `trusted_client` is the client's address if the peer is a trusted proxy.
pub(crate) fn set_forwarded(
    headers: &mut HeaderMap,
    peer: &HeaderValue,
    trusted_client: Option<IpAddr>,
    authority: &HeaderValue,
) {
    if let Some(client) = trusted_client {
        let chain = join(headers.get_all(FORWARDED_FOR).iter().chain([peer]), b", ");
        headers.insert(FORWARDED_FOR, chain);
        headers.insert(REAL_IP, address_value(client));
    } else {
        remove_forwarded(headers);
        headers.insert(FORWARDED_FOR, peer.clone());
        headers.insert(REAL_IP, peer.clone());
    }

    headers.entry(FORWARDED_PROTO).or_insert(HeaderValue::from_static("https"));
    headers.entry(FORWARDED_HOST).or_insert_with(|| authority.clone());
    headers.entry(FORWARDED_PORT).or_insert_with(|| port_of(authority));
}

pub(crate) fn remove_forwarded(headers: &mut HeaderMap) {
    remove_matching(headers, is_forwarding);
}

/// Replaces the password with the name of its user. Not even a trusted proxy may name another user.
pub(crate) fn set_user(headers: &mut HeaderMap, user: HeaderValue) {
    remove_matching(headers, |name| is_forwarding(name) && name.as_str().replace('_', "-") == FORWARDED_USER.as_str());
    headers.remove(header::AUTHORIZATION);
    headers.insert(FORWARDED_USER, user);
}

/// Returns the length of a body, unless it is missing, invalid or ambiguous.
pub(crate) fn content_length(headers: &HeaderMap) -> Option<u64> {
    let mut lengths = tokens(headers, &header::CONTENT_LENGTH);
    let first = lengths.next()?;
    if first.starts_with('+') || lengths.any(|other| other != first) { None } else { first.parse().ok() }
}

/// Reduces a repeated `Content-Length` to one value (RFC 9110, section 8.6). Returns `false` if the values differ.
pub(crate) fn merge_lengths(headers: &mut HeaderMap) -> bool {
    if tokens(headers, &header::CONTENT_LENGTH).nth(1).is_some() {
        let Some(length) = content_length(headers) else { return false };
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
    true
}

/// Returns `true` if `chunked` is the only transfer coding. The proxy cannot decode any other.
pub(crate) fn is_only_chunked(headers: &HeaderMap) -> bool {
    let mut codings = tokens(headers, &header::TRANSFER_ENCODING);
    codings.next().is_some_and(|coding| coding.eq_ignore_ascii_case("chunked")) && codings.next().is_none()
}

fn port_of(authority: &HeaderValue) -> HeaderValue {
    let port = authority.to_str().ok().and_then(|text| text.rsplit_once(':')?.1.parse::<u16>().ok());
    port.map_or(HeaderValue::from_static("443"), HeaderValue::from)
}

/// Joins the `Cookie` headers, which HTTP/2 clients split and HTTP/1.1 servers expect in one line.
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(header::COOKIE).iter().nth(1).is_some() {
        let joined = join(headers.get_all(header::COOKIE).iter(), b"; ");
        headers.insert(header::COOKIE, joined);
    }
}

fn join<'a>(values: impl Iterator<Item = &'a HeaderValue>, separator: &[u8]) -> HeaderValue {
    let values: Vec<&[u8]> = values.map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&values.join(separator)).expect("valid header values stay valid when they are joined")
}

pub(crate) fn address_value(address: IpAddr) -> HeaderValue {
    HeaderValue::try_from(address.to_string()).expect("an IP address is a valid header value")
}

pub(crate) fn is_grpc(fields: &HeaderMap) -> bool {
    fields.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}
