//! Shows the progress of all services of a deployment, with one row for each service.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use shoal_compose::{Condition, Dependency};

use crate::commands::output::Output;
use crate::commands::service::{End, Goal, Watch, progress};

/// Maximum number of rows on a terminal. Rows that have scrolled off the screen could not be redrawn.
const ROWS_MAX: usize = 20;
/// Without a terminal, the minimum time between two lines of a service that differ only in their numbers.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The state of one service.
#[derive(Debug)]
pub(super) struct Row<'a> {
    pub(super) name: &'a str,
    pub(super) text: String,
    pub(super) is_finished: bool,
}

impl<'a> Row<'a> {
    pub(super) fn queued(name: &'a str, waits_for: Option<&Dependency>) -> Self {
        let text = match waits_for {
            Some(Dependency { service, condition, .. }) => match condition {
                Condition::Started => format!("waiting for {service} to start"),
                Condition::Healthy => format!("waiting for {service} to become healthy"),
                Condition::Completed => format!("waiting for {service} to complete"),
            },
            None => "deploying".to_owned(),
        };
        Self { name, text, is_finished: false }
    }

    pub(super) fn deployed(watch: &'a Watch) -> Self {
        let is_one_shot = watch.goal == Goal::Completion;
        let canary = watch.canary.as_deref();

        let text = match (&watch.end, &watch.progress) {
            (Some(End::Failed(_) | End::CrashLoop(_)), _) => "failed".to_owned(),
            (Some(End::Succeeded), _) if is_one_shot => "completed".to_owned(),
            (None, Some(latest)) if progress::has_all_tasks(latest) && !is_one_shot => {
                format!("{}, verifying that tasks are stable", progress::summary(latest, canary))
            }
            (_, Some(latest)) => progress::summary(latest, canary),
            (_, None) => "deploying".to_owned(),
        };
        Self { name: &watch.name, text, is_finished: watch.end.is_some() }
    }
}

/// The progress display. It redraws a table on a terminal, and otherwise logs the rows that have changed.
#[derive(Debug, Default)]
pub(super) struct Board {
    /// The last logged text of each service, and when it was logged.
    logged: BTreeMap<String, (String, Instant)>,
}

impl Board {
    pub(super) fn show(&mut self, rows: &[Row<'_>], output: &mut Output) {
        if output.is_terminal() {
            output.progress(&table(rows));
            return;
        }

        for line in self.changes(rows, Instant::now()) {
            output.note(&line);
        }
    }

    fn changes(&mut self, rows: &[Row<'_>], now: Instant) -> Vec<String> {
        let words = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "");

        let mut lines = Vec::new();
        for row in rows {
            let is_due = self.logged.get(row.name).is_none_or(|(text, logged_at)| {
                *text != row.text && (words(text) != words(&row.text) || now - *logged_at >= COUNT_INTERVAL)
            });
            if is_due {
                lines.push(format!("{}: {}", row.name, row.text));
                self.logged.insert(row.name.to_owned(), (row.text.clone(), now));
            }
        }
        lines
    }
}

/// Formats the rows as a table. If there are too many, finished services are left out first.
fn table(rows: &[Row<'_>]) -> String {
    let mut shown: Vec<&Row<'_>> = rows.iter().collect();
    if shown.len() > ROWS_MAX {
        shown.sort_by_key(|row| row.is_finished);
        shown.truncate(ROWS_MAX - 1);
    }

    let width = shown.iter().map(|row| row.name.chars().count()).max().unwrap_or_default();
    let mut lines: Vec<String> = shown.iter().map(|row| format!("{:<width$}  {}", row.name, row.text)).collect();
    if shown.len() < rows.len() {
        lines.push(format!("and {} more services", rows.len() - shown.len()));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row<'a>(name: &'a str, text: &str) -> Row<'a> {
        Row { name, text: text.to_owned(), is_finished: text == "done" }
    }

    #[test]
    fn log_has_a_line_for_each_change() {
        let mut board = Board::default();
        let start = Instant::now();
        let first = [row("db", "0/2 running"), row("web", "waiting")];
        assert_eq!(board.changes(&first, start), ["db: 0/2 running", "web: waiting"]);

        let second = [row("db", "1/2 running"), row("web", "done")];
        assert_eq!(board.changes(&second, start), ["web: done"]);
        assert_eq!(board.changes(&second, start + COUNT_INTERVAL), ["db: 1/2 running"]);
        assert!(board.changes(&second, start + COUNT_INTERVAL * 2).is_empty());
    }

    #[test]
    fn long_table_keeps_unfinished_services() {
        assert_eq!(table(&[row("db", "done"), row("proxy", "waiting")]), "db     done\nproxy  waiting");

        let mut rows: Vec<Row<'_>> = (0..30).map(|_| row("a", "done")).collect();
        rows.push(row("z", "waiting"));
        let shown = table(&rows);
        assert_eq!(shown.lines().count(), ROWS_MAX);
        assert!(shown.starts_with("z  waiting\n") && shown.ends_with("and 12 more services"), "{shown}");
    }
}
