//! Searches the access log and the error log of this node's HTTPS proxy.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_api::requests::{ENTRIES_MAX, RequestEntry};
use shoal_proxy::log::{Kind, Position, Ring};
use shoal_sys::readers::{self, Caller};

use crate::https::{self, Https};

/// The size of the lines in one response, which must stay below the limit of a query.
const BYTES_MAX: usize = 8 << 20;
/// Two proxies write in turns during an upgrade, so the entries are only nearly in order.
const DISORDER_MS_MAX: u64 = 60_000;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Filter {
    pub limit: usize,
    pub only_errors: bool,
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
}

pub(super) async fn local(proxy: &Https, data_dir: &Path, filter: Filter) -> io::Result<Found> {
    let directory = https::log_directory(data_dir);
    let searching = readers::RECORDS.run(move |caller| search(&directory, &filter, caller));
    let (searched, status) = tokio::join!(searching, proxy.metrics());
    Ok(Found { failure: status.and_then(|status| status.log_failure), ..searched?? })
}

fn search(directory: &Path, filter: &Filter, caller: &Caller) -> io::Result<Found> {
    let mut found = Found::default();
    let ring = match Ring::open(directory, if filter.only_errors { Kind::Errors } else { Kind::Access }) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        opened => opened?,
    };

    let needles = filter.needles()?;
    let since_ms = filter.since_ms.unwrap_or(0);
    let mut bytes = 0;
    found.end = ring.read(filter.after, |line| {
        if caller.has_left() {
            return ControlFlow::Break(());
        }
        let Some(entry) = parse_matching(line, &needles) else { return ControlFlow::Continue(()) };
        if entry.time_ms < since_ms.saturating_sub(DISORDER_MS_MAX) {
            return ControlFlow::Break(());
        }

        if (since_ms..filter.until_ms.unwrap_or(u64::MAX)).contains(&entry.time_ms) && filter.has_text(&entry) {
            bytes += line.len();
            if found.entries.len() == filter.limit.min(ENTRIES_MAX) || bytes > BYTES_MAX {
                found.has_more = true;
                return ControlFlow::Break(());
            }
            found.entries.push(entry);
        }
        ControlFlow::Continue(())
    })?;

    found.entries.reverse();
    Ok(found)
}

impl Filter {
    /// A needle can also match the name of a field, or a part of a number.
    fn has_text(&self, entry: &RequestEntry) -> bool {
        let Some(text) = &self.text else { return true };
        let RequestEntry { service, client, user, method, host, path, task, referer, user_agent, error, .. } = entry;
        let values = [service, client, user, method, host, path, task, &entry.task_name, referer, user_agent, error];
        text.parse() == Ok(entry.status) || values.iter().any(|value| value.contains(text))
    }

    /// Returns the texts that a stored line must contain. Looking for them is much faster than parsing every line.
    fn needles(&self) -> serde_json::Result<Vec<String>> {
        let mut needles = Vec::new();
        if let Some(service) = &self.service {
            // No other value can contain this, because its quotes would be escaped.
            needles.push(format!("\"service\":{}", serde_json::to_string(service)?));
        }
        if let Some(text) = &self.text {
            let quoted = serde_json::to_string(text)?;
            needles.push(quoted[1..quoted.len() - 1].to_owned());
        }
        Ok(needles)
    }
}

/// Skips a line that a crash has cut short.
fn parse_matching(line: &[u8], needles: &[String]) -> Option<RequestEntry> {
    let line = str::from_utf8(line).ok()?;
    if needles.iter().all(|needle| line.contains(needle)) { serde_json::from_str(line).ok() } else { None }
}
