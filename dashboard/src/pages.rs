//! Chooses and renders the content of a page.

mod alerts;
mod audit;
mod certificates;
mod conflicts;
mod containers;
mod events;
mod grants;
mod history;
mod images;
mod jobs;
mod logs;
mod networks;
mod nodes;
mod overview;
mod requests;
mod search;
mod secrets;
mod services;
mod task;
mod volumes;
mod what_if;

use askama::Template;
use axum::http::StatusCode;
use shoal_client::Client;
use shoal_cluster::intent::model::monitoring::Login;

use crate::address::Address;
use crate::history::History;
use crate::measurements::Measurements;
use crate::snapshot::Snapshot;
use crate::widgets::Search;
use crate::{Backend, Dashboard, actions};

/// Everything that a page is rendered from.
pub(crate) struct Context<'a> {
    pub(crate) login: &'a Login,
    pub(crate) address: &'a Address,
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) measurements: &'a Measurements,
    pub(crate) history: &'a History,
    pub(crate) backend: &'a dyn Backend,
    pub(crate) api: Client,
}

/// A rendered page without its frame.
pub(crate) struct Content {
    pub(crate) status: StatusCode,
    /// The entry of the navigation that the page belongs to.
    pub(crate) section: &'static str,
    pub(crate) title: String,
    pub(crate) html: String,
    /// Whether the page receives updates. A confirmation must not change while the user reads it.
    pub(crate) is_live: bool,
}

#[derive(Template)]
#[template(path = "message.html")]
struct Message<'a> {
    title: &'a str,
    text: &'a str,
}

impl<'a> Context<'a> {
    pub(crate) fn new(
        dashboard: &'a Dashboard,
        login: &'a Login,
        address: &'a Address,
        snapshot: &'a Snapshot,
        measurements: &'a Measurements,
    ) -> Self {
        let api = dashboard.api(login);
        Self { login, address, snapshot, measurements, history: &dashboard.history, backend: &*dashboard.backend, api }
    }

    pub(crate) fn may_change(&self, stack: Option<&str>) -> bool {
        self.backend.may_change(self.login, stack)
    }

    /// Returns the search term.
    pub(crate) fn term(&self) -> &'a str {
        self.address.get("q")
    }

    fn search(&self, label: &'a str) -> Search<'a> {
        Search { label, term: self.term() }
    }
}

impl Content {
    pub(crate) fn new(section: &'static str, title: &str, page: &impl Template) -> Self {
        Self { status: StatusCode::OK, section, title: title.to_owned(), html: page.to_string(), is_live: true }
    }

    pub(crate) fn message(status: StatusCode, title: &str, text: &str) -> Self {
        Self { status, ..Self::new("", title, &Message { title, text }) }
    }

    pub(crate) fn not_found(what: &str) -> Self {
        Self::message(StatusCode::NOT_FOUND, "Not found", &format!("{what} does not exist. It may have been removed."))
    }
}

pub(crate) async fn render(context: &Context<'_>) -> Content {
    let rendered = match context.address.segments().as_slice() {
        [] => Ok(overview::render(context).await),
        ["nodes"] => Ok(nodes::list(context)),
        ["nodes", name] => Ok(nodes::show(context, name).await),
        ["services"] => Ok(services::list(context)),
        ["services", name] => services::show(context, name).await,
        ["tasks", id] => Ok(task::show(context, id)),
        ["containers"] => Ok(containers::render(context)),
        ["images"] => Ok(images::render(context)),
        ["secrets"] => Ok(secrets::render(context)),
        ["search"] => Ok(search::render(context)),
        ["what-if"] => what_if::render(context).await,
        ["logs"] => Ok(logs::render(context)),
        ["requests"] => Ok(requests::render(context)),
        ["jobs"] => Ok(jobs::render(context)),
        ["volumes"] => Ok(volumes::render(context)),
        ["networks"] => Ok(networks::render(context)),
        ["certificates"] => certificates::render(context).await,
        ["access"] => grants::render(context).await,
        ["alerts"] => alerts::render(context).await,
        ["history"] => Ok(history::render(context)),
        ["events"] => events::render(context).await,
        ["conflicts"] => conflicts::render(context).await,
        ["audit"] => Ok(audit::render(context)),
        ["confirm", ..] => Ok(actions::confirm(context).await),
        _ => Ok(Content::not_found("This page")),
    };
    rendered.unwrap_or_else(|error| {
        if error.is_status(403) {
            Content::message(StatusCode::FORBIDDEN, "Your role cannot see this page", &error.to_string())
        } else {
            Content::message(StatusCode::SERVICE_UNAVAILABLE, "Cannot show this page", &error.to_string())
        }
    })
}
