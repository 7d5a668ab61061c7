//! Divides a log line into pieces of printable text that have one style, and marks the matches of a search.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Instant;

use shoal_api::escape;
use shoal_api::pattern::Pattern;

use super::colours::{self, Style};

/// How much of a line is shown, unless the user has chosen it.
pub(super) const LINE_BYTES_MAX: usize = 4_096;
/// How much of a long line is shown before a match that would otherwise be cut off.
const CONTEXT_BYTES: usize = 200;
/// The maximum number of matches and of style changes that are shown in one line.
const MATCHES_MAX: usize = 16;
const STYLES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Span {
    pub(super) text: String,
    pub(super) style: Style,
    pub(super) is_match: bool,
}

pub(super) struct Split {
    pub(super) spans: Vec<Span>,
    /// Whether the whole line was searched without a match.
    pub(super) has_no_match: bool,
    pub(super) is_cut: bool,
}

/// Looks for no further match after the deadline.
pub(super) fn split(line: &str, bytes_max: usize, pattern: Option<&Pattern>, deadline: Instant) -> Split {
    let (text, styles) = colours::parse(line);
    let found = pattern.into_iter().flat_map(|pattern| pattern.find(&text));
    let mut matches: Vec<Range<usize>> = Vec::new();
    for range in found.take(MATCHES_MAX) {
        matches.push(range);
        if Instant::now() >= deadline {
            break;
        }
    }
    let has_no_match = matches.is_empty() && pattern.is_some_and(|pattern| text.len() <= pattern.find_bytes_max());

    let start = match matches.first() {
        Some(first) if first.end > bytes_max => text.floor_char_boundary(first.start.saturating_sub(CONTEXT_BYTES)),
        _ => 0,
    };
    let end = text.floor_char_boundary(start.saturating_add(bytes_max));

    let mut cuts: BTreeSet<usize> = styles.iter().take(STYLES_MAX).map(|(position, _)| *position).collect();
    cuts.extend(matches.iter().flat_map(|range| [range.start, range.end]).chain([start, end]));
    cuts.retain(|cut| (start..=end).contains(cut));

    let mut spans = Vec::from_iter((start > 0).then(ellipsis));
    for (&from, &to) in cuts.iter().zip(cuts.iter().skip(1)) {
        let earlier = &styles[..styles.partition_point(|(position, _)| *position <= from)];
        spans.push(Span {
            text: escape::line(&text[from..to].replace('\t', "    ")),
            style: earlier.last().map_or_default(|(_, style)| *style),
            is_match: matches.iter().any(|range| range.contains(&from)),
        });
    }
    spans.extend((end < text.len()).then(ellipsis));
    Split { spans, has_no_match, is_cut: end - start < text.len() }
}

fn ellipsis() -> Span {
    Span { text: "…".to_owned(), ..Span::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn search(line: &str, expression: &str) -> Split {
        split(line, LINE_BYTES_MAX, Some(&Pattern::new(expression).unwrap()), Instant::now())
    }

    #[test]
    fn partly_searched_line_may_have_a_match() {
        assert!(search("short", "e.{0,700}timeout").has_no_match);
        assert!(!search(&format!("{}e timeout", "x".repeat(12_000)), "e.{0,700}timeout").has_no_match);
    }

    #[test]
    fn match_can_cross_a_colour() {
        let spans = search("İ \x1b[31mÄR\x1b[mGER\x1b", "(?i)rg").spans;
        let found: Vec<_> = spans.iter().map(|span| (span.text.as_str(), span.style.colour, span.is_match)).collect();
        assert_eq!(found, [("İ ", 0, false), ("Ä", 1, false), ("R", 1, true), ("G", 0, true), (r"ER\u001b", 0, false)]);
    }

    #[test]
    fn match_in_a_long_line_is_shown() {
        let spans = search(&format!("{0}needle{0}", "ä".repeat(5_000)), "needle").spans;
        let texts: Vec<&str> = spans.iter().map(|span| span.text.as_str()).collect();
        assert_eq!(texts[..3], ["…", &"ä".repeat(CONTEXT_BYTES / 2), "needle"]);
        assert!(texts.concat().len() <= LINE_BYTES_MAX + 2 * '…'.len_utf8());
    }
}
