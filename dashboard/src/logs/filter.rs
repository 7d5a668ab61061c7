//! Parses the parameters that select log lines, and requests those lines. The nodes do the filtering.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use shoal_api::pattern::{Pattern, PatternError};
use shoal_api::services::LOG_CONTEXT_MAX;
use shoal_api::timestamp::{parse_time, since_epoch};
use shoal_client::Client;
use shoal_client::options::{LogOptions, LogSource};
use shoal_client::streams::Log;
use shoal_sys::readers;

use super::decoder::{Decoder, Line};
use super::window::Position;
use crate::address::Address;

const TERM_CHARACTERS_MAX: usize = 200;

#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    /// The regular expression that the nodes get.
    pub(super) expression: Option<String>,
    pub(crate) context: u32,
    /// A slot number or a task ID.
    pub(super) task: Option<String>,
    /// Times since the Unix epoch.
    pub(crate) since: Option<Duration>,
    pub(crate) until: Option<Duration>,
    /// The end of the page, unless it has the newest lines of the range.
    pub(super) before: Option<Position>,
}

impl Filter {
    /// The error is a message for the user.
    pub(crate) fn parse(address: &Address) -> Result<Self, String> {
        let since = address.given("since").or(address.given("last")).map(time).transpose()?;
        let until = address.given("until").map(time).transpose()?;
        if until.is_some() && since > until {
            return Err("The time range ends before it starts.".to_owned());
        }

        let is_regex = address.given("regex").is_some();
        // A space at the end of a regular expression may be escaped or optional.
        let term = if is_regex { address.get("q") } else { address.get("q").trim() };
        let before = address.given("before").map(|text| {
            Position::parse(text).filter(|end| time(&end.time).is_ok()).ok_or("The link to this page is damaged.")
        });
        Ok(Self {
            before: before.transpose()?,
            expression: Some(term)
                .filter(|term| !term.is_empty())
                .map(|term| expression(term, is_regex))
                .transpose()?,
            context: address.get("context").parse().unwrap_or(0).min(LOG_CONTEXT_MAX),
            task: address.given("task").map(str::to_owned),
            since,
            until,
        })
    }

    /// Compiles the search term, if there is one. The error is a message for the user.
    pub(super) async fn pattern(&self) -> Result<Option<Pattern>, String> {
        let Some(expression) = self.expression.clone() else { return Ok(None) };
        let compiled = readers::PATTERNS.run(move |_| Pattern::new(&expression)).await;
        compiled.map_err(|error| error.to_string())?.map(Some).map_err(invalid)
    }

    /// Returns the lines in order of time. With `tail`, it returns that many lines of each task, and then new lines.
    pub(super) async fn open(
        &self,
        api: &Client,
        source: LogSource<'_>,
        tail: Option<u64>,
    ) -> BoxStream<'static, Line> {
        // The nodes leave out the lines at the time `until`.
        let end = self.before.as_ref().and_then(|end| Some(time(&end.time).ok()? + Duration::from_nanos(1)));
        let [since, until] = [self.since, end.or(self.until)].map(|time| time.map(seconds));
        let options = LogOptions {
            follow: tail.is_some() && until.is_none(),
            tail,
            running_first: false,
            since: since.as_deref(),
            until: until.as_deref(),
            timestamps: true,
            details: true,
            grep: self.expression.as_deref(),
            context: self.context,
            task: self.task.as_deref(),
        };

        let Log { is_raw, chunks } = match api.logs(source, options).await {
            Ok(log) => log,
            Err(error) => return stream::iter([Line::note(error.to_string())]).boxed(),
        };
        let mut decoder = Decoder::new(is_raw);
        let batches = chunks.map(move |chunk| match chunk {
            Ok(bytes) => decoder.push(&bytes),
            Err(error) => vec![Line::note(format!("the log was interrupted: {error}"))],
        });

        let warning = api.warning().map(|warning| Line::note(warning.to_owned()));
        stream::iter(warning).chain(batches.flat_map(stream::iter)).boxed()
    }
}

pub(super) fn time(text: &str) -> Result<Duration, String> {
    parse_time(text, since_epoch(), 0).ok_or_else(|| format!("{text:.40} is not a valid time."))
}

/// Keeps the nanoseconds, because a task can write many lines in one millisecond.
fn seconds(time: Duration) -> String {
    format!("{}.{:09}", time.as_secs(), time.subsec_nanos())
}

fn expression(term: &str, is_regex: bool) -> Result<String, String> {
    if term.chars().count() > TERM_CHARACTERS_MAX {
        return Err(format!("A search can have at most {TERM_CHARACTERS_MAX} characters."));
    }

    // The flag is part of the text, because the text is sent to the nodes.
    let expression = format!("(?i){}", if is_regex { term.to_owned() } else { regex::escape(term) });
    // A page is rendered again every few seconds, so it leaves compiling to its stream of lines.
    Pattern::check_syntax(&expression).map_err(invalid)?;
    Ok(expression)
}

fn invalid(error: PatternError) -> String {
    format!("The regular expression is not valid ({error}).")
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn parse(query: &str) -> Result<Option<Pattern>, String> {
        Filter::parse(&Address::new("/logs", query.as_bytes()))?.pattern().await
    }

    #[tokio::test]
    async fn term_is_literal_unless_asked() {
        for (query, is_match) in [("q=Ä.c", false), ("q=Ä.c&regex=on", true), ("q=C(", true), ("q=bc+", true)] {
            assert_eq!(parse(query).await.unwrap().unwrap().is_match("äbc("), Ok(is_match), "{query}");
        }
    }

    #[tokio::test]
    async fn bad_input_is_an_error() {
        for query in ["q=(&regex=on", r"q=\w{999}{999}&regex=on", "since=soon", "before=x_1", "since=1h&until=2h"] {
            assert!(parse(query).await.is_err(), "{query}");
        }
    }
}
