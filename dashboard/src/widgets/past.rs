//! The table of past problems and alerts.

use askama::Template;

use super::{Badge, Prose, Time};
use crate::address::matches;
use crate::format::span;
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
    /// The code, and the time for which the problem was seen.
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
                facts: format!("sent to {receiver}"),
                time: Time::at(*at_ms),
            },
            Entry::Gap { since_ms, until_ms } => Self {
                badge: Badge::new("idle", "No data"),
                title: "This manager recorded nothing".to_owned(),
                detail: Prose(
                    "Its machine was off, its daemon was stopped or locked, or its clock was changed.".into(),
                ),
                facts: format!("for {}", span(until_ms.saturating_sub(*since_ms))),
                time: Time::at(*since_ms),
            },
        }
    }

    fn of_problem(problem: &PastProblem) -> Self {
        let badge = match problem {
            PastProblem { until_ms: Some(_), .. } => Badge::new("idle", "Ended"),
            PastProblem { unknown_since_ms: Some(_), .. } => Badge::new("warn", "Not confirmed"),
            _ => Badge::new(if problem.is_critical { "bad" } else { "warn" }, "Ongoing"),
        };

        let mut facts = problem.code.clone();
        if let Some(failed_ms) = problem.failed_ms() {
            // Release 0.5.0 did not record the time between two occurrences.
            let word = if problem.occurrences > 1 && problem.paused_ms == 0 { "within" } else { "for" };
            facts.push_str(&format!(" · {word} {}", span(failed_ms)));
        }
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
