//! Checks each request and passes it to its handler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use shoal_cluster::intent::model::monitoring::Login;
use tokio::time::timeout;

use crate::address::Address;
use crate::layout::{self, Notice, Welcome};
use crate::pages::Context;
use crate::{Dashboard, access, actions, assets, live, logs, measurements, pages};

/// Pages can load only this node's own files, and can contain no inline script or style.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
const LINK_INVALID: &str = "This link has expired or was already used";
const FORM_BYTES_MAX: usize = 4_096;
const FORM_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) async fn handle(State(dashboard): State<Arc<Dashboard>>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let mut response = match access::check_site(&dashboard.settings, &head.method, &head.headers) {
        Ok(()) => route(dashboard, &head.method, Address::of(&head.uri), &head.headers, body).await,
        Err(message) => (StatusCode::FORBIDDEN, message).into_response(),
    };

    let headers = response.headers_mut();
    headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "same-origin"),
        ("x-content-type-options", "nosniff"),
    ] {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}

async fn route(
    dashboard: Arc<Dashboard>,
    method: &Method,
    address: Address,
    headers: &HeaderMap,
    body: Body,
) -> Response {
    if let Some(asset) = address.path.strip_prefix("/assets/").and_then(assets::get) {
        return asset;
    }

    let cluster = match dashboard.backend.cluster_id() {
        Ok(cluster) => cluster,
        Err(reason) => return Notice::unavailable(reason).into_response(),
    };

    let login = dashboard.login_of(&cluster, headers);

    // A script signs in by requesting any page after the link, but only the button replaces an existing login. A
    // preview also requests icons, possibly with its cookies, so other requests do not use up a link.
    if method == Method::GET
        && login.is_none()
        && layout::is_in_section(&address)
        && let Some(signed_in) = dashboard.sign_in(&cluster, headers).await
    {
        return match signed_in {
            Ok((login, cookie)) => {
                ([(header::SET_COOKIE, cookie)], show(&dashboard, &login, &address, None).await).into_response()
            }
            Err(error) => Notice::unavailable(&error).into_response(),
        };
    }

    match (method.as_str(), address.segments().as_slice(), login) {
        ("GET" | "HEAD", ["login"], login) => welcome(&dashboard, &cluster, address.get("token"), login.is_some()),
        ("GET", ["login", "confirm"], _) => sign_in(&dashboard, &cluster, headers).await,
        ("GET", ["live", ..], login) => live::open(dashboard, login, address),
        (_, _, None) => Notice::signed_out("You are not signed in").into_response(),
        ("GET", ["logs", "download"], Some(login)) => logs::download(&dashboard, &login, &address).await,
        ("GET" | "HEAD", _, Some(login)) => show(&dashboard, &login, &address, None).await,
        ("POST", ["logout"], Some(login)) => sign_out(&dashboard, &cluster, &login).await,
        ("POST", ["confirm", ..], Some(login)) => match timeout(FORM_TIMEOUT, to_bytes(body, FORM_BYTES_MAX)).await {
            Ok(Ok(form)) => show(&dashboard, &login, &address, Some(&form)).await,
            _ => (StatusCode::BAD_REQUEST, "the form is too large or did not arrive").into_response(),
        },
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

/// Shows a button that leads to the dashboard. A chat that fetches a preview stops here, so the link stays valid.
fn welcome(dashboard: &Dashboard, cluster: &str, token: &str, is_signed_in: bool) -> Response {
    match dashboard.links.peek(token, Instant::now(), dashboard.last_revocation()) {
        Some(invitation) => {
            let page = Welcome { is_read_only: invitation.is_read_only };
            ([(header::SET_COOKIE, dashboard.link_cookie(cluster, token, invitation.valid))], page).into_response()
        }
        None if is_signed_in => Redirect::to("/").into_response(),
        None => Notice::signed_out(LINK_INVALID).into_response(),
    }
}

/// Handles the button of a link.
async fn sign_in(dashboard: &Dashboard, cluster: &str, headers: &HeaderMap) -> Response {
    match dashboard.sign_in(cluster, headers).await {
        Some(Ok((_, cookie))) => ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response(),
        Some(Err(error)) => Notice::unavailable(&error).into_response(),
        None => Notice::signed_out(LINK_INVALID).into_response(),
    }
}

async fn sign_out(dashboard: &Dashboard, cluster: &str, login: &Login) -> Response {
    match dashboard.backend.remove_login(login).await {
        Ok(()) => {
            let cookies = dashboard.expired_cookies(cluster).map(|cookie| (header::SET_COOKIE, cookie));
            (AppendHeaders(cookies), Redirect::to("/")).into_response()
        }
        Err(error) => Notice::unavailable(&error).into_response(),
    }
}

/// Renders a page, or carries out an action if its form was submitted.
async fn show(dashboard: &Dashboard, login: &Login, address: &Address, form: Option<&[u8]>) -> Response {
    let snapshot = match dashboard.backend.snapshot_for(login) {
        Ok(snapshot) => snapshot,
        Err(reason) => return Notice::unavailable(reason).into_response(),
    };
    let measurements = measurements::first(dashboard, login, address).await;
    let context = Context::new(dashboard, login, address, &snapshot, &measurements);

    let content = match form {
        None => pages::render(&context).await,
        Some(form) => match actions::submit(dashboard, &context, form).await {
            actions::Outcome::Redirect(path) => return Redirect::to(&path).into_response(),
            actions::Outcome::Page(content) => content,
        },
    };
    layout::page(&context, &content)
}
