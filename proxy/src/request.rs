//! Decides what to do with a request: reject it, answer it, or forward it to a task.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::body::Body;
use hyper::header::{self, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Version};

use crate::body::{Content, RequestBody, ResponseBody};
use crate::connection::{Connection, OpenRequest};
use crate::forward::Forward;
use crate::log::Record;
use crate::routing::{self, Route};
use crate::server::Scheme;
use crate::{challenge, compress, headers, interim};

/// The path at which a load balancer can check a node, with any host name.
const HEALTH_PATH: &str = "/.well-known/shoal/health";

/// An error response of the proxy itself.
pub(crate) struct Rejection(pub(crate) StatusCode, pub(crate) &'static str);

enum Decision {
    Answer(Response<Content>),
    Forward { route: Arc<Route>, authority: HeaderValue },
}

pub(crate) async fn handle(mut open: OpenRequest, mut request: Request<RequestBody>) -> Response<ResponseBody> {
    let has_body = !request.body().is_end_stream();
    open.connection.has_body.store(has_body, Relaxed);
    let expects_continue = has_body && interim::expects_continue(request.headers());
    // The scanner of an HTTP/1.1 connection stops at an offer to switch protocols, so no request may follow it.
    let is_last = request.headers().contains_key(header::UPGRADE);

    let mut gzip = None;
    let mut response = match decide(&open.connection, &mut open.record, &mut request) {
        Ok(Decision::Answer(response)) => response,
        Err(rejection) => rejection.into_response(&mut open.record),
        Ok(Decision::Forward { route, authority }) => {
            let counters = Arc::clone(&route.counters);
            let unrouted = Arc::clone(&route.unrouted);
            let policy = Arc::clone(&route.policy);
            let negotiation = policy.options.compresses.then(|| compress::Negotiation::new(request.headers()));

            let served = serve_route(&mut open, route, authority, request).await;
            let is_from_task = served.is_ok();
            let mut response = served.unwrap_or_else(|rejection| rejection.into_response(&mut open.record));

            let latency = open.record.started.elapsed();
            counters.count_response(response.status(), latency);
            // The first test spares other requests a reading of the clock.
            open.record.is_slow = latency >= open.connection.shared.limits.slow
                && open.attempt.as_ref().is_some_and(|attempt| attempt.is_slow(&open));
            match open.attempt.take() {
                Some(attempt) if is_from_task => open.delivery = attempt.respond(&response, latency, &mut open.record),
                Some(attempt) => attempt.reject(response.status(), latency, &open.record),
                None => unrouted.count_response(response.status(), latency),
            }

            policy.set_headers(response.headers_mut());
            if let Some(negotiation) = negotiation
                && matches!(response.body(), Content::Task { .. })
            {
                gzip = negotiation.finish(response.status(), response.headers_mut());
            }
            response
        }
    };

    let status = response.status();
    let is_own = matches!(response.body(), Content::Text(_));
    // After these responses, the start of the next request on the connection is uncertain.
    let is_uncertain =
        is_own && (has_body || status == StatusCode::BAD_REQUEST) || expects_continue && !status.is_success();
    if open.record.version != Version::HTTP_2
        && status != StatusCode::SWITCHING_PROTOCOLS
        && (is_last || is_uncertain || open.connection.shared.retired.is_cancelled())
    {
        response.headers_mut().append(header::CONNECTION, HeaderValue::from_static("close"));
    }

    if open.record.method == Method::HEAD {
        *response.body_mut() = Content::Text(None);
        gzip = None;
    }
    open.record.status = Some(status);
    response.map(|content| ResponseBody { content, gzip, request: open })
}

fn decide(
    connection: &Connection,
    record: &mut Record,
    request: &mut Request<RequestBody>,
) -> Result<Decision, Rejection> {
    check_framing(connection, request)?;
    if connection.slot.has_too_many_requests() {
        return Err(Rejection(StatusCode::TOO_MANY_REQUESTS, "this address has too many open requests"));
    }
    if request.method() == Method::CONNECT {
        return Err(Rejection(StatusCode::METHOD_NOT_ALLOWED, "the method CONNECT is not supported"));
    }

    let path = request.uri().path();
    if path == HEALTH_PATH {
        record.is_health_check = true;
        return health(connection).map(Decision::Answer);
    }
    if !path.starts_with('/') && (path != "*" || request.method() != Method::OPTIONS) {
        return Err(bad_request("invalid request target"));
    }

    let authority = authority(request).ok_or(bad_request("the request needs exactly one valid Host header"))?;
    record.authority = Some(authority.clone());
    let host = host(&authority).ok_or(bad_request("invalid host name"))?;
    let normal = routing::normalize(path).ok_or(bad_request("the path contains a . or .. segment"))?;

    let routing = connection.shared.routing.read();
    let route = routing.find(&host, &normal);
    if route.is_none() && !routing.has_host(&host) {
        return Err(Rejection(StatusCode::NOT_FOUND, "unknown host name"));
    }

    let mut is_trusted = false;
    if let Some(route) = route {
        record.policy = Some(Arc::clone(&route.policy));
        record.client = connection.peer_for(&route.policy).address;
        is_trusted = route.trusted_proxies.contains(record.client);
    }

    // The CA follows a CDN's redirect to HTTPS, so a challenge can arrive on either port.
    if let Some(token) = challenge::token(path)
        && routing.has_exact_host(&host)
        && let Some(thumbprint) = connection.shared.keys.thumbprint()
    {
        return Ok(Decision::Answer(text(StatusCode::OK, format!("{token}.{thumbprint}"))));
    }

    // A load balancer that has terminated TLS itself would follow a redirect for ever.
    let was_secure = is_trusted && headers::has_token(request.headers(), &headers::FORWARDED_PROTO, "https");
    if connection.scheme == Scheme::Http && !was_secure {
        return redirect(&host, request).map(Decision::Answer);
    }

    // A CDN may connect with the name of its origin, and would pass status 421 on instead of connecting again.
    if let Some(name) = &connection.server_name
        && *name != host
        && !is_trusted
        && connection.shared.keys.is_misdirected(name, &host)
    {
        return Err(Rejection(StatusCode::MISDIRECTED_REQUEST, "this connection's certificate is for another host"));
    }

    let route = Arc::clone(route.ok_or(Rejection(StatusCode::NOT_FOUND, "no service has a route for this path"))?);
    Ok(Decision::Forward { route, authority })
}

/// Applies the rules of a route, and forwards the request if they allow it.
async fn serve_route(
    open: &mut OpenRequest,
    route: Arc<Route>,
    authority: HeaderValue,
    mut request: Request<RequestBody>,
) -> Result<Response<Content>, Rejection> {
    let client = headers::client_address(request.headers(), open.record.client, &route.trusted_proxies);
    open.record.client = client.unwrap_or(open.record.client);
    if route.allowed.as_ref().is_some_and(|allowed| !client.is_some_and(|client| allowed.contains(client))) {
        return Err(Rejection(StatusCode::FORBIDDEN, "this address is not allowed"));
    }

    // A list of private networks often contains the load balancer of another service, but not its clients.
    if let Some(allowed) = &route.allowed
        && let Some(ignored) = open.connection.ignored_client(&route.policy)
        && !allowed.contains(ignored)
    {
        return Err(Rejection(StatusCode::FORBIDDEN, "the address that the load balancer reports is not allowed"));
    }

    if let Some(main) = &route.policy.options.main_host
        && host(&authority).is_some_and(|host| host != *main)
    {
        let port = authority.to_str().unwrap_or_default().trim_start_matches(|character| character != ':');
        return redirect(&format!("{main}{port}"), &request);
    }
    if let Some(passwords) = &route.policy.passwords {
        open.record.user = Some(Box::pin(passwords.check(&open.connection, request.headers())).await?);
    }
    if let Some(response) = count_hop(&mut request) {
        return response;
    }

    Forward::new(open, route, authority, &mut request)?.send(request).await
}

/// Reports on the node to which the client has connected, which need not be this node.
fn health(connection: &Connection) -> Result<Response<Content>, Rejection> {
    let routing = connection.shared.routing.read();
    if connection.passing_node.or(routing.own_address).is_some_and(|node| routing.draining.contains(&node)) {
        return Err(Rejection(StatusCode::SERVICE_UNAVAILABLE, "this node is draining"));
    }
    Ok(text(StatusCode::OK, "ok\n".to_owned()))
}

/// Lowers `Max-Forwards`, and returns a response if the request must end here (RFC 9110, section 7.6.2).
fn count_hop(request: &mut Request<RequestBody>) -> Option<Result<Response<Content>, Rejection>> {
    let is_trace = request.method() == Method::TRACE;
    if !is_trace && request.method() != Method::OPTIONS {
        return None;
    }

    let hops = request.headers_mut().get_mut(header::MAX_FORWARDS)?;
    match hops.to_str().ok()?.parse::<u64>().ok()? {
        0 if is_trace => {
            return Some(Err(Rejection(StatusCode::METHOD_NOT_ALLOWED, "the proxy does not answer TRACE")));
        }
        0 => return Some(Ok(text(StatusCode::OK, String::new()))),
        count => *hops = (count - 1).into(),
    }
    None
}

/// Rejects the ambiguous lengths that the parsers accept. They reject the others themselves.
fn check_framing(connection: &Connection, request: &mut Request<RequestBody>) -> Result<(), Rejection> {
    let fields = request.headers_mut();
    if !headers::merge_lengths(fields) {
        return Err(bad_request("the request has different values of Content-Length"));
    }
    if !fields.contains_key(header::TRANSFER_ENCODING) {
        return Ok(());
    }

    if !headers::is_only_chunked(fields) {
        return Err(bad_request("the only supported Transfer-Encoding is chunked"));
    }
    if connection.is_ambiguous.load(Relaxed) {
        return Err(bad_request("the request has both Content-Length and Transfer-Encoding, or an invalid chunk"));
    }
    Ok(())
}

/// Returns the host and port that a request is for, unless they are missing or ambiguous.
fn authority(request: &Request<RequestBody>) -> Option<HeaderValue> {
    let mut hosts = request.headers().get_all(header::HOST).iter();
    let first = hosts.next();
    if hosts.next().is_some() {
        return None;
    }

    match (request.uri().authority(), first) {
        (Some(target), None) => HeaderValue::from_str(target.as_str()).ok(),
        (Some(target), Some(host)) if !host.as_bytes().eq_ignore_ascii_case(target.as_str().as_bytes()) => None,
        (_, host) => host.cloned(),
    }
}

/// Returns the host name in lower case, without a port or a trailing dot.
fn host(authority: &HeaderValue) -> Option<Cow<'_, str>> {
    let authority = authority.to_str().ok()?;
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };

    // A wildcard route would otherwise put any text into a redirect.
    let is_name = host.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_'));
    let is_ipv6 = host.starts_with('[') && host.ends_with(']');
    if !is_name && !is_ipv6 {
        return None;
    }

    let host = host.trim_suffix('.');
    let has_capitals = host.bytes().any(|byte| byte.is_ascii_uppercase());
    Some(if has_capitals { Cow::Owned(host.to_ascii_lowercase()) } else { Cow::Borrowed(host) })
}

fn redirect(host: &str, request: &Request<RequestBody>) -> Result<Response<Content>, Rejection> {
    let target = request.uri().path_and_query().map(|target| target.as_str()).filter(|target| target.starts_with('/'));
    let location = format!("https://{host}{}", target.unwrap_or("/"));
    let location = HeaderValue::try_from(location).map_err(|_| bad_request("invalid path"))?;

    let mut response = Response::new(Content::Text(None));
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

fn text(status: StatusCode, text: String) -> Response<Content> {
    let length = text.len();
    let mut response = Response::new(Content::Text(Some(text.into())));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

pub(crate) fn bad_request(reason: &'static str) -> Rejection {
    Rejection(StatusCode::BAD_REQUEST, reason)
}

impl Rejection {
    fn into_response(self, record: &mut Record) -> Response<Content> {
        let Self(status, reason) = self;
        // The log may have a more exact reason, which is not meant for clients.
        record.error.get_or_insert(reason.into());

        let mut response = text(status, format!("{status}: {reason}\n"));
        let (name, value) = match status {
            StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, r#"Basic realm="Restricted", charset="UTF-8""#),
            StatusCode::METHOD_NOT_ALLOWED => (header::ALLOW, "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS"),
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}
