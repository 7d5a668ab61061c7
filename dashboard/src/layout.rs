//! The frame around every page, and the pages that are shown without a login.

use askama::Template;
use axum::http::StatusCode;
use axum::response::{Html, IntoResponse, Response};

use crate::address::Address;
use crate::assets;
use crate::pages::{Content, Context};

/// The name, the path and the keyboard shortcut of a section, and the route of the API without which its page fails.
/// The shortcut follows the key `g`.
type Entry = (&'static str, &'static str, char, Option<&'static str>);

/// The groups of the menu, each with its title.
const GROUPS: [(&str, &[Entry]); 5] = [
    ("", &[("Overview", "/", 'o', None), ("Search", "/search", 'f', None)]),
    (
        "Workloads",
        &[("Services", "/services", 's', None), ("Jobs", "/jobs", 'j', None), ("Containers", "/containers", 'd', None)],
    ),
    (
        "Monitoring",
        &[
            ("Logs", "/logs", 'l', None),
            ("Requests", "/requests", 'r', None),
            ("Alerts", "/alerts", 'b', Some("/shoal/alerts")),
            ("History", "/history", 'p', None),
            ("Events", "/events", 'e', Some("/events")),
        ],
    ),
    (
        "Cluster",
        &[
            ("Nodes", "/nodes", 'n', None),
            ("What if", "/what-if", 'w', None),
            ("Conflicts", "/conflicts", 'c', Some("/shoal/conflicts")),
            ("Access", "/access", 'u', Some("/shoal/access")),
            ("Audit", "/audit", 'a', None),
        ],
    ),
    (
        "Resources",
        &[
            ("Images", "/images", 'i', None),
            ("Volumes", "/volumes", 'v', None),
            ("Networks", "/networks", 't', None),
            ("Secrets & configs", "/secrets", 'k', None),
            ("Certificates", "/certificates", 'h', Some("/shoal/certificates")),
        ],
    ),
];

#[derive(Template)]
#[template(path = "document.html")]
struct Document<'a> {
    title: &'a str,
    version: &'a str,
    is_live: bool,
    /// Whether the page reloads itself after a few seconds.
    retries: bool,
    body: &'a str,
}

/// The part of a page that live updates replace.
#[derive(Template)]
#[template(path = "frame.html")]
struct Frame<'a> {
    groups: [(&'static str, Vec<Section>); GROUPS.len()],
    served_by: &'a str,
    user: &'a str,
    is_read_only: bool,
    content: &'a str,
}

struct Section {
    name: &'static str,
    path: &'static str,
    key: char,
    is_current: bool,
    /// The number of items that need attention.
    count: usize,
}

fn entries() -> impl Iterator<Item = &'static Entry> {
    GROUPS.into_iter().flat_map(|(_, entries)| entries)
}

/// Returns `true` for the page of a section, and for the pages below it.
pub(crate) fn is_in_section(address: &Address) -> bool {
    let first = address.segments().first().copied().unwrap_or_default();
    entries().any(|(_, path, ..)| path.strip_prefix('/') == Some(first))
}

/// Renders the navigation and the content.
pub(crate) fn frame(context: &Context<'_>, content: &Content) -> String {
    let snapshot = context.snapshot;
    let is_allowed = |(.., route): &&Entry| route.is_none_or(|route| context.backend.may_get(context.login, route));
    let section = |&(name, path, key, _): &Entry| {
        let count = match name {
            "Overview" => snapshot.problems.len(),
            "Conflicts" => snapshot.conflicts,
            _ => 0,
        };
        Section { name, path, key, is_current: name == content.section, count }
    };

    let frame = Frame {
        groups: GROUPS.map(|(title, entries)| (title, entries.iter().filter(is_allowed).map(section).collect())),
        served_by: &snapshot.served_by,
        user: &context.login.user,
        is_read_only: context.login.is_read_only,
        content: &content.html,
    };
    frame.to_string()
}

pub(crate) fn page(context: &Context<'_>, content: &Content) -> Response {
    let body = frame(context, content);
    let document = Document {
        title: &content.title,
        version: &assets::VERSION,
        is_live: content.is_live,
        retries: false,
        body: &body,
    };
    (content.status, Html(document.to_string())).into_response()
}

/// The page of an unused link.
#[derive(Template)]
#[template(path = "welcome.html")]
pub(crate) struct Welcome {
    pub(crate) is_read_only: bool,
}

impl IntoResponse for Welcome {
    fn into_response(self) -> Response {
        let body = &self.to_string();
        let document = Document { title: "Sign in", version: &assets::VERSION, is_live: false, retries: false, body };
        Html(document.to_string()).into_response()
    }
}

/// A page that reveals nothing about the cluster.
#[derive(Template)]
#[template(path = "notice.html")]
pub(crate) struct Notice<'a> {
    title: &'a str,
    /// The reason why the node cannot serve the dashboard, or `None` if the browser is not signed in.
    reason: Option<&'a str>,
}

impl<'a> Notice<'a> {
    pub(crate) fn signed_out(title: &'a str) -> Self {
        Self { title, reason: None }
    }

    pub(crate) fn unavailable(reason: &'a str) -> Self {
        Self { title: "The dashboard is not available", reason: Some(reason) }
    }
}

impl IntoResponse for Notice<'_> {
    fn into_response(self) -> Response {
        let retries = self.reason.is_some();
        let status = if retries { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::UNAUTHORIZED };
        let body = self.to_string();
        let document = Document { title: self.title, version: &assets::VERSION, is_live: false, retries, body: &body };
        (status, Html(document.to_string())).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_section_has_its_own_icon() {
        let page = Document { title: "", version: "", is_live: false, retries: false, body: "" }.to_string();

        for (name, _, key, _) in entries() {
            assert!(page.contains(&format!(r#"<symbol id="icon-{key}""#)), "{name} has no icon");
            assert_eq!(entries().filter(|section| section.2 == *key).count(), 1, "{name} shares its key");
        }
    }
}
