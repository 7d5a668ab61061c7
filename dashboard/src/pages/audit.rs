//! The newest entries of the audit log.

use askama::Template;
use shoal_api::audit::AuditEntry;

use super::{Content, Context};
use crate::widgets::{Badge, Empty, Search, Time};

#[derive(Template)]
#[template(path = "audit.html")]
struct Audit<'a> {
    search: Search<'a>,
    is_loading: bool,
    rows: Vec<(Time, Badge, &'a AuditEntry)>,
    notes: Vec<String>,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let audit = context.measurements.audit.as_ref();
    let found = audit.and_then(|audit| audit.as_ref().ok());

    let missing = found.iter().flat_map(|found| &found.unanswered);
    let mut notes: Vec<String> =
        missing.map(|(node, reason)| format!("The newest entries of {node} may be missing: {reason}.")).collect();
    notes.extend(audit.and_then(|audit| audit.as_ref().err()).cloned());

    let rows = found.iter().flat_map(|found| found.entries.iter().rev()).map(|entry| {
        let badge = match entry.status {
            None => Badge::new("idle", "Unfinished"),
            Some(..400) => Badge::new("ok", "OK"),
            Some(_) => Badge::new("bad", "Failed"),
        };
        (Time::at(entry.time_ms), badge, entry)
    });

    let page = Audit {
        search: context.search("Search the audit log"),
        is_loading: audit.is_none(),
        rows: rows.collect(),
        notes,
        empty: Empty::no_matches(),
    };
    Content::new("Audit", "Audit log", &page)
}
