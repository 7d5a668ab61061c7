//! The newest entries of the access log and the error log of the HTTPS proxies.

use askama::Template;
use shoal_api::requests::RequestEntry;

use super::{Content, Context};
use crate::widgets::{Empty, Time};

#[derive(Template)]
#[template(path = "requests.html")]
struct Requests<'a> {
    services: Vec<&'a str>,
    chosen: &'a str,
    term: &'a str,
    only_errors: bool,
    is_loading: bool,
    rows: Vec<(Time, &'static str, &'a RequestEntry)>,
    notes: Vec<String>,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let with_routes = context.snapshot.services.iter().filter(|service| !service.routes.is_empty());
    let mut page = Requests {
        services: with_routes.map(|service| service.name.as_str()).collect(),
        chosen: context.address.get("of"),
        term: context.term(),
        only_errors: context.address.given("errors").is_some(),
        is_loading: false,
        rows: Vec::new(),
        notes: Vec::new(),
        empty: Empty::new("No requests", "Matching requests appear here as they arrive."),
    };

    match &context.measurements.requests {
        None => page.is_loading = true,
        Some(Err(error)) => page.notes.push(error.clone()),
        Some(Ok(found)) => {
            page.rows = found.entries.iter().rev().map(|entry| (Time::at(entry.time_ms), tone(entry), entry)).collect();
            for (node, reason) in &found.unanswered {
                page.notes.push(format!("The entries of {node} may be missing: {reason}."));
            }
            if !found.has_access_log && !page.only_errors {
                let service = page.services.iter().find(|name| **name == page.chosen).unwrap_or(&"SERVICE");
                let advice = "To see every request, turn on the access log. In a stack, add the label to the file.";
                page.empty = Empty::new("Only errors are logged", advice)
                    .with_command(&format!("shoal service update --label-add shoal.https.access-log=on {service}"));
            }
        }
    }
    Content::new("Requests", "Requests", &page)
}

fn tone(entry: &RequestEntry) -> &'static str {
    match entry.status {
        400..500 => "warn",
        _ if entry.error.is_empty() => "ok",
        _ => "bad",
    }
}
