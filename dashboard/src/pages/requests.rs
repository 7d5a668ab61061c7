//! The counts and the newest entries of the logs of the HTTPS proxies.

use askama::Template;
use shoal_api::requests::{Ranking, RequestEntries, RequestEntry, Tally};

use super::{Content, Context};
use crate::address::Address;
use crate::format::counted;
use crate::widgets::{Empty, Missing, Pager, Time};

/// The number of paths and of tasks whose counts are shown.
const RANKED_MAX: usize = 10;

#[derive(Template)]
#[template(path = "requests.html")]
struct Requests<'a> {
    address: &'a Address,
    services: Vec<&'a str>,
    missing: Missing,
    total: Tally,
    rankings: Vec<(&'static str, Ranking<'a>)>,
    rows: Vec<(Time, &'static str, &'a RequestEntry)>,
    pager: Pager,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let address = context.address;
    let with_routes = context.snapshot.services.iter().filter(|service| !service.routes.is_empty());
    let services: Vec<&str> = with_routes.map(|service| service.name.as_str()).collect();

    let (found, missing) = Missing::open(context.measurements.requests.as_deref(), RequestEntries::gaps);
    let counts = found.and_then(|found| found.counts.as_ref());
    let mut entries: Vec<&RequestEntry> = found.iter().flat_map(|found| found.tail.entries.iter().rev()).collect();
    let pager = Pager::cut(&mut entries, address).of_newest(found.is_some_and(|found| found.tail.has_more));

    let is_filtered = ["errors", "slow"].iter().any(|name| address.given(name).is_some());
    let empty = if is_filtered || found.is_some_and(|found| found.has_access_log) {
        Empty::new("No requests", "Matching requests appear here as they arrive.")
    } else {
        let service = services.iter().find(|name| **name == address.get("of")).unwrap_or(&"SERVICE");
        let advice = "To see every request, turn on the access log. In a stack, add the label to the file.";
        Empty::new("Only errors and slow requests are logged", advice)
            .with_command(&format!("shoal service update --label-add shoal.https.access-log=on {service}"))
    };

    let page = Requests {
        address,
        services,
        missing,
        total: counts.map_or_default(|counts| counts.total),
        rankings: counts.into_iter().flat_map(|counts| counts.rankings(RANKED_MAX)).collect(),
        rows: entries.into_iter().map(|entry| (Time::at(entry.time_ms), tone(entry), entry)).collect(),
        pager,
        empty,
    };
    Content::new("Requests", "Requests", &page)
}

impl Requests<'_> {
    fn headline(&self) -> String {
        let Tally { errors, slow, requests } = self.total;
        let errors = counted(errors as usize, "error");
        format!("{}: {errors}, {slow} slow", counted(requests as usize, "logged request"))
    }
}

fn tone(entry: &RequestEntry) -> &'static str {
    if entry.is_error() {
        "bad"
    } else if entry.is_slow || entry.status >= 400 || !entry.error.is_empty() {
        "warn"
    } else {
        "ok"
    }
}
