//! Derives the events of a scheduled job from the difference between two versions of its runs.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::runs::{Run, Runs};
use shoal_cluster::intent::model::service::Service;
use shoal_engine::events::{Event, Kind};

use crate::describe::schedules::state;

/// Returns the events that lead from one state of a service to the next, oldest first.
pub(super) fn compare(before: &Service, after: &Service) -> Vec<Event> {
    let Some(scheduled) = &after.scheduled else { return Vec::new() };
    let none = Runs::default();
    let earlier = before.scheduled.as_ref().map_or(&none, |scheduled| &scheduled.runs);

    let mut events = Vec::new();
    for run in scheduled.runs.recent.iter().rev() {
        for (action, detail) in changes(earlier.find(run.revision), run) {
            let mut attributes = BTreeMap::from([
                ("name".to_owned(), after.spec.name.to_string()),
                ("iteration".to_owned(), run.order.to_string()),
            ]);
            attributes.extend(detail.map(|(key, value)| (key.to_owned(), value)));
            events.push(Event::new(Kind::Service, action, after.id.to_string(), attributes));
        }
    }
    events
}

/// An action and its optional attribute.
type Change = (&'static str, Option<(&'static str, String)>);

fn changes(before: Option<&Run>, run: &Run) -> Vec<Change> {
    let mut changes = Vec::new();
    if before.is_none() {
        if run.missed > 0 {
            changes.push(("miss", Some(("count", run.missed.to_string()))));
        }
        changes.push(("run", None));
    }

    let skipped = run.skipped.saturating_sub(before.map_or(0, |before| before.skipped));
    if skipped > 0 {
        changes.push(("skip", Some(("count", skipped.to_string()))));
    }
    if run.end.is_some() && before.is_none_or(|before| state(before) != state(run)) {
        changes.push(("finish", Some(("result", state(run).word().to_owned()))));
    }
    changes
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::runs::Outcome;

    use super::*;

    #[test]
    fn each_change_of_a_run_has_one_event() {
        let actions = |before: Option<&Run>, run: &Run| -> Vec<&str> {
            changes(before, run).into_iter().map(|(action, _)| action).collect()
        };
        let late =
            Run { revision: 1, order: 1, spec: 1, tick_ms: Some(1), started_ms: 1, missed: 2, skipped: 0, end: None };
        let finished = Run { skipped: 1, end: Some((Outcome::Succeeded, 2)), ..late };

        assert_eq!(actions(None, &late), ["miss", "run"]);
        assert_eq!(actions(Some(&late), &finished), ["skip", "finish"]);
        assert_eq!(actions(Some(&finished), &finished), [""; 0]);
    }
}
