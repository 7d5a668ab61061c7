//! The table of past problems and alerts.

use askama::Template;
use shoal_api::timestamp::rfc3339;
use shoal_api::units::duration;

use super::{Badge, Prose, Time};
use crate::address::matches;
use crate::history::problems::{Entry, PastProblem};

#[derive(Template)]
#[template(path = "widgets/past_table.html")]
pub(crate) struct PastTable {
    pub(crate) rows: Vec<PastRow>,
}

impl askama::filters::HtmlSafe for PastTable {}

pub(crate) struct PastRow {
    badge: Badge,
    title: String,
    detail: Prose,
    /// The code, the start and the duration.
    facts: String,
    time: Time,
}

impl PastRow {
    pub(crate) fn new(entry: &Entry) -> Self {
        match entry {
            Entry::Problem(problem) => Self::of_problem(problem),
            Entry::Alert { at_ms, receiver, summary, is_resolved } => Self {
                badge: Badge::new("idle", "Alert"),
                title: if *is_resolved { format!("Resolved: {summary}") } else { summary.clone() },
                detail: Prose(String::new()),
                facts: format!("sent to {receiver} at {}", minute(*at_ms)),
                time: Time::at(*at_ms),
            },
            Entry::Gap { since_ms, until_ms } => Self {
                badge: Badge::new("idle", "No data"),
                title: "This manager recorded nothing".to_owned(),
                detail: Prose(
                    "Its machine was off, its daemon was stopped or locked, or its clock was changed.".into(),
                ),
                facts: span(*since_ms, *until_ms),
                time: Time::at(*since_ms),
            },
        }
    }

    fn of_problem(problem: &PastProblem) -> Self {
        let (badge, when) = match problem.until_ms {
            Some(until_ms) => (Badge::new("idle", "Ended"), span(problem.since_ms, until_ms)),
            None => {
                let tone = if problem.is_critical { "bad" } else { "warn" };
                (Badge::new(tone, "Ongoing"), format!("since {}", minute(problem.since_ms)))
            }
        };

        let mut facts = format!("{} · {when}", problem.code);
        if problem.occurrences > 1 {
            facts.push_str(&format!(" · began {} times", problem.occurrences));
        }
        let time = Time::at(problem.since_ms);
        Self { badge, title: problem.summary.clone(), detail: Prose(problem.cause.clone()), facts, time }
    }

    pub(crate) fn matches(&self, term: &str) -> bool {
        matches(term, [self.badge.text, &self.title, &self.detail.0, &self.facts])
    }
}

/// Formats a time such as `2026-03-01 02:14 UTC`.
fn minute(ms: u64) -> String {
    format!("{:.16} UTC", rfc3339(ms).replace('T', " "))
}

fn span(since_ms: u64, until_ms: u64) -> String {
    let length = duration(std::time::Duration::from_millis(until_ms.saturating_sub(since_ms)));
    format!("{}, for {}", minute(since_ms), length.to_lowercase())
}
