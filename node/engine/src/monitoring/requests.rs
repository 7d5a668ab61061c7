//! Searches the access log and the error log of this node's HTTPS proxy.

#[cfg(test)]
mod tests;

use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use shoal_api::lists::ENTRIES_MAX;
use shoal_api::requests::{Counts, RequestEntry};
use shoal_api::search::Search;
use shoal_proxy::log::{Kind, Position, Ring};
use shoal_sys::readers::{self, Caller};

use crate::https::{self, Https};

/// The size of the lines in one response, which must stay below the limit of a query.
const BYTES_MAX: usize = 8 << 20;
/// Two proxies write in turns during an upgrade, so the entries are only nearly in order.
const DISORDER_MS_MAX: u64 = 60_000;
/// The time after which counting stops, so that the response arrives before the query's timeout.
const COUNTING_MAX: Duration = Duration::from_secs(2);
/// No value can contain these texts, because its quotes would be escaped.
const LOSS: &str = r#""is_loss":true"#;
const SLOW: &str = r#""is_slow":true"#;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Filter {
    pub limit: usize,
    pub only_errors: bool,
    pub only_slow: bool,
    pub with_counts: bool,
    pub service: Option<String>,
    pub text: Option<String>,
    pub since_ms: Option<u64>,
    pub until_ms: Option<u64>,
    pub after: Option<Position>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Found {
    /// The newest matching entries, oldest first.
    pub entries: Vec<RequestEntry>,
    pub has_more: bool,
    pub end: Position,
    /// The reason why the proxy cannot write its logs.
    pub failure: Option<String>,
    /// Release 0.5.0 does not count.
    pub counts: Option<Counts>,
    pub gap: Option<Gap>,
}

/// The reason why entries before a time are missing, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Gap {
    /// The proxy has dropped some entries before it could write them.
    Lost(u64),
    Overwritten(u64),
    Uncounted(u64),
}

pub(super) async fn local(proxy: &Https, data_dir: &Path, filter: Filter) -> io::Result<Found> {
    let directory = https::log_directory(data_dir);
    let searching = readers::RECORDS.run(move |caller| search(&directory, &filter, caller));
    let (searched, status) = tokio::join!(searching, proxy.metrics());
    Ok(Found { failure: status.and_then(|status| status.log_failure), ..searched?? })
}

fn search(directory: &Path, filter: &Filter, caller: &Caller) -> io::Result<Found> {
    let mut found = Found { counts: filter.with_counts.then(Counts::default), ..Found::default() };
    let ring = match Ring::open(directory, if filter.only_errors { Kind::Errors } else { Kind::Access }) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        opened => opened?,
    };

    let search = Search::new(filter.text.as_deref().unwrap_or_default());
    let needles = filter.needles(&search)?;
    let range = filter.since_ms.unwrap_or(0)..filter.until_ms.unwrap_or(u64::MAX);
    let deadline = Instant::now() + COUNTING_MAX;
    let mut bytes = 0;
    let mut oldest = String::new();
    let mut has_stopped = false;

    let mut visit = |line: &str| {
        if found.has_more && Instant::now() >= deadline {
            found.gap = Some(Gap::Uncounted(time_of(&oldest)));
            return ControlFlow::Break(());
        }
        line.clone_into(&mut oldest);
        oldest.make_ascii_lowercase();

        // A loss may have affected any service, so no filter hides it.
        if line.contains(LOSS) && found.gap.is_none() && time_of(line) >= range.start {
            found.gap = Some(Gap::Lost(time_of(line)));
        }
        if !needles.iter().all(|needle| oldest.contains(needle)) {
            return ControlFlow::Continue(());
        }
        // A crash can cut a line short.
        let Ok(mut entry) = serde_json::from_str::<RequestEntry>(line) else { return ControlFlow::Continue(()) };
        if entry.time_ms < range.start.saturating_sub(DISORDER_MS_MAX) {
            return ControlFlow::Break(());
        }
        let is_other = filter.service.as_ref().is_some_and(|service| *service != entry.service);
        if is_other || !range.contains(&entry.time_ms) || !entry.matches(&search) {
            return ControlFlow::Continue(());
        }

        // The lines of earlier releases do not have this field.
        entry.is_failure |= filter.only_errors;
        bytes += line.len();
        found.has_more = found.entries.len() == filter.limit.min(ENTRIES_MAX) || bytes > BYTES_MAX;
        match &mut found.counts {
            Some(counts) => counts.count(&entry),
            None if found.has_more => return ControlFlow::Break(()),
            None => {}
        }
        if !found.has_more {
            found.entries.push(entry);
        }
        ControlFlow::Continue(())
    };
    let end = ring.read(filter.after, |line| {
        has_stopped = caller.has_left() || str::from_utf8(line).is_ok_and(|line| visit(line).is_break());
        if has_stopped { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;

    if !has_stopped && filter.after.is_none() && time_of(&oldest) > range.start && ring.is_full()? {
        found.gap.get_or_insert(Gap::Overwritten(time_of(&oldest)));
    }
    if let Some(counts) = &mut found.counts {
        counts.keep_worst();
    }
    found.entries.reverse();
    Ok(Found { end, ..found })
}

/// Returns 0 for a damaged line.
fn time_of(line: &str) -> u64 {
    serde_json::from_str::<RequestEntry>(line).map_or(0, |entry| entry.time_ms)
}

impl Filter {
    /// Returns the texts that a line must contain in lower case. Looking for them is much faster than parsing it.
    fn needles(&self, search: &Search) -> serde_json::Result<Vec<String>> {
        let mut needles = Vec::from_iter(self.only_slow.then(|| SLOW.to_owned()));
        if let Some(service) = &self.service {
            needles.push(format!("\"service\":{}", serde_json::to_string(&service.to_ascii_lowercase())?));
        }
        // The host and the path are stored separately.
        for piece in search.words().flat_map(|word| word.splitn(2, '/')) {
            let quoted = serde_json::to_string(piece)?;
            needles.push(quoted[1..quoted.len() - 1].to_owned());
        }
        Ok(needles)
    }
}
