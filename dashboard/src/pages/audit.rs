//! The audit log, page by page.

use askama::Template;
use shoal_api::audit::{AuditEntries, AuditEntry, Outcome};
use shoal_api::timestamp::rfc3339;

use super::{Content, Context};
use crate::widgets::{Badge, Empty, Missing, Search, Time};

#[derive(Template)]
#[template(path = "audit.html")]
struct Audit<'a> {
    search: Search<'a>,
    missing: Missing,
    rows: Vec<(Time, Badge, &'a AuditEntry)>,
    /// The links to the first page and to the next page.
    newest: Option<String>,
    earlier: Option<String>,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let (found, missing) = Missing::open(context.measurements.audit.as_ref(), |found| &found.unanswered);
    let (entries, until_ms) = found.map_or_default(page_of);

    let rows = entries.iter().rev().map(|entry| {
        let badge = match entry.outcome() {
            Outcome::Unfinished => Badge::new("idle", "Unfinished"),
            Outcome::Started => Badge::new("idle", "Started"),
            Outcome::Ok => Badge::new("ok", "OK"),
            Outcome::Failed(_) => Badge::new("bad", "Failed"),
        };
        (Time::at(entry.time_ms), badge, entry)
    });

    let page = Audit {
        search: context.search("Search the audit log"),
        missing,
        rows: rows.collect(),
        newest: context.address.given("until").map(|_| context.address.with("until", "")),
        earlier: until_ms.map(|until_ms| context.address.with("until", &rfc3339(until_ms))),
        empty: Empty::no_matches(),
    };
    Content::new("Audit", "Audit log", &page)
}

/// Returns the entries of a page, and the time before which the next page ends.
fn page_of(found: &AuditEntries) -> (&[AuditEntry], Option<u64>) {
    let entries = &found.entries[..];
    let Some(oldest) = entries.first().filter(|_| found.has_more) else { return (entries, None) };

    // The response may lack some entries of its oldest millisecond, so they all go to the next page.
    match entries.iter().position(|entry| entry.time_ms > oldest.time_ms) {
        Some(start) => (&entries[start..], Some(oldest.time_ms + 1)),
        None => (entries, Some(oldest.time_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_do_not_divide_a_millisecond() {
        let all: Vec<_> = (0..20).map(|id| AuditEntry { id, time_ms: id / 3, ..AuditEntry::default() }).collect();
        let mut seen = Vec::new();
        let mut next = Some(u64::MAX);
        while let Some(until_ms) = next {
            let entries = all.iter().filter(|entry| entry.time_ms < until_ms).cloned().collect();
            let mut found = AuditEntries { entries, ..AuditEntries::default() };
            found.keep_last(4);

            let (page, earlier) = page_of(&found);
            seen.splice(..0, page.to_vec());
            next = earlier;
        }
        assert_eq!(seen, all);
    }
}
