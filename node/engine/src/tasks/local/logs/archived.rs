//! Plans the reading of archived logs. There can be thousands, so only logs that overlap in time are open together.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use shoal_cluster::TaskId;
use shoal_containers::LogStream;
use shoal_containers::log::{LineFilter, LogQuery};

use super::{Part, Sequence};
use crate::log_archive::{ArchivedTask, LogArchive};

/// A part, and the times of the first and the last line of its log.
struct TimedPart {
    part: Part,
    first: String,
    last: String,
}

/// Returns the logs to read. The tasks of one slot share the query's tail, newest first.
pub(super) async fn sequences(archive: &LogArchive, ids: &[TaskId], query: &LogQuery) -> Vec<Sequence> {
    let mut tasks: Vec<ArchivedTask> = ids.iter().filter_map(|id| archive.find(id)).collect();
    tasks.sort_by_key(|task| Reverse(task.outcome.since_ms));

    let mut tails = BTreeMap::new();
    let mut parts = Vec::new();
    for task in tasks {
        let Some((first, last)) = task.logged else { continue };
        let tail = tails.entry((task.service, task.slot)).or_insert(query.tail);
        if *tail == Some(0) {
            continue;
        }

        parts.push(TimedPart { part: Part { task: task.id, tail: *tail }, first, last });
        if let Some(left) = tail {
            *left = left.saturating_sub(count_matches(&archive.directory_of(&task.id), query, *left).await);
        }
    }
    arrange(parts)
}

/// Counts up to `tail` lines that a query selects. An error ends the count, and is reported when the part is read.
async fn count_matches(directory: &Path, query: &LogQuery, tail: usize) -> usize {
    let filter = query.filter.clone().map(LineFilter::without_context);
    let query = LogQuery { tail: Some(tail), filter, ..query.clone() };
    let Ok(mut stream) = LogStream::stored(directory, query).await else { return 0 };

    let mut count = 0;
    while let Some(Ok(lines)) = stream.next().await {
        count += lines.len();
    }
    count
}

/// Distributes the parts over as few sequences as possible.
fn arrange(mut parts: Vec<TimedPart>) -> Vec<Sequence> {
    parts.sort_by(|one, other| one.first.cmp(&other.first));

    let mut sequences: Vec<(String, Sequence)> = Vec::new();
    for TimedPart { part, first, last } in parts {
        match sequences.iter_mut().find(|(end, _)| *end <= first) {
            Some((end, sequence)) => {
                *end = last;
                sequence.push(part);
            }
            None => sequences.push((last, vec![part])),
        }
    }
    sequences.into_iter().map(|(_, sequence)| sequence).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(number: u8) -> Part {
        Part { task: TaskId([number; 16]), tail: None }
    }

    #[test]
    fn only_overlapping_logs_are_open_together() {
        let parts = [(7, 8), (1, 3), (2, 9), (4, 5)].map(|(first, last)| TimedPart {
            part: part(first),
            first: first.to_string(),
            last: last.to_string(),
        });
        assert_eq!(arrange(parts.into()), [vec![part(1), part(4), part(7)], vec![part(2)]]);
    }
}
