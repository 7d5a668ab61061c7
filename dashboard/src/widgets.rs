//! Small pieces that several pages show.

mod canary;
mod chart;
mod charts;
mod containers;
mod few;
mod meter;
mod missing;
mod pager;
mod past;
mod problems;
mod squares;
mod status;
mod tables;

use askama::Template;
use askama::filters::HtmlSafe;
use shoal_api::timestamp::{now_ms, parse_rfc3339, rfc3339};

pub(crate) use self::canary::Canary;
pub(crate) use self::charts::Charts;
pub(crate) use self::containers::{ContainerTable, containers};
pub(crate) use self::few::Few;
pub(crate) use self::meter::Meter;
pub(crate) use self::missing::Missing;
pub(crate) use self::pager::Pager;
pub(crate) use self::past::{PastRow, PastTable};
pub(crate) use self::problems::Problems;
pub(crate) use self::squares::{Square, Squares};
pub(crate) use self::status::{Badge, page_of, tone_of};
pub(crate) use self::tables::{ServiceTable, TaskTable};
use crate::format;

/// The maximum length of an error or an explanation.
pub(crate) const DETAIL_BYTES_MAX: usize = 1_000;

/// A time, both relative to now and exactly. The browser converts the exact time to its own time zone.
#[derive(Template)]
#[template(path = "widgets/time.html")]
pub(crate) struct Time {
    exact: String,
    text: String,
}

impl Time {
    pub(crate) fn at(ms: u64) -> Self {
        let now_ms = now_ms();
        let span = format::span(now_ms.abs_diff(ms));
        let text = match now_ms.abs_diff(ms) {
            ..5_000 => "just now".to_owned(),
            _ if ms > now_ms => format!("in {span}"),
            _ => format!("{span} ago"),
        };
        Self { exact: rfc3339(ms), text }
    }

    pub(crate) fn parse(text: &str) -> Self {
        Self::at(parse_rfc3339(text).unwrap_or_default())
    }
}

/// A command with a button that copies it.
#[derive(Template)]
#[template(
    source = r#"<div class="command"><code>{{ self.0 }}</code><button type="button" data-copy>Copy</button></div>"#,
    ext = "html"
)]
pub(crate) struct Command(pub(crate) String);

/// Links to the first few of some services or nodes.
#[derive(Template)]
#[template(path = "widgets/chips.html")]
pub(crate) struct Chips<'a> {
    section: &'static str,
    names: Vec<&'a String>,
    more: usize,
}

impl<'a> Chips<'a> {
    pub(crate) fn new(section: &'static str, mut names: impl ExactSizeIterator<Item = &'a String>) -> Self {
        const SHOWN_MAX: usize = 6;
        Self { section, names: names.by_ref().take(SHOWN_MAX).collect(), more: names.len() }
    }
}

/// Takes the place of a list without items.
#[derive(Template)]
#[template(path = "widgets/empty.html")]
pub(crate) struct Empty {
    title: &'static str,
    text: &'static str,
    command: Option<Command>,
}

impl Empty {
    pub(crate) fn new(title: &'static str, text: &'static str) -> Self {
        Self { title, text, command: None }
    }

    /// Suggests the command that creates the first item.
    pub(crate) fn with_command(self, command: &str) -> Self {
        Self { command: Some(Command(command.to_owned())), ..self }
    }

    pub(crate) fn no_matches() -> Self {
        Self::new("Nothing matches", "Change the search, or clear it to see everything.")
    }
}

/// A search field that updates the page while the user types.
#[derive(Template)]
#[template(path = "widgets/search.html")]
pub(crate) struct Search<'a> {
    pub(crate) label: &'a str,
    pub(crate) term: &'a str,
}

/// A message of the command line, whose backticks mark code.
#[derive(Template)]
#[template(
    source = "{% for part in self.0.split('`') %}{% if loop.index0 % 2 == 1 %}<code>{{ part }}</code>{% else %}{{ part }}\
              {% endif %}{% endfor %}",
    ext = "html"
)]
pub(crate) struct Prose(pub(crate) String);

impl HtmlSafe for Chips<'_> {}
impl HtmlSafe for Command {}
impl HtmlSafe for Empty {}
impl HtmlSafe for Prose {}
impl HtmlSafe for Search<'_> {}
impl HtmlSafe for Time {}
