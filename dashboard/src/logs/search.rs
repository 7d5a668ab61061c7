//! Finds a search term in a log line, ignoring case.

use shoal_api::escape::short_line;

const LINE_BYTES_MAX: usize = 4_096;
/// How much of a long line is shown before a match that would otherwise be cut off.
const CONTEXT_BYTES: usize = 200;

/// Converts text to lower case, except for the few letters whose length would change. Positions therefore stay valid.
pub(super) fn folded(text: &str) -> String {
    let fold = |letter: char| letter.to_lowercase().next().filter(|lower| lower.len_utf8() == letter.len_utf8());
    text.chars().map(|letter| fold(letter).unwrap_or(letter)).collect()
}

/// Splits a line at the first match of a [`folded`] term into the printable prefix, match and suffix.
pub(super) fn excerpt(line: &str, term: &str) -> [String; 3] {
    let (start, end) = folded(line).find(term).map_or((0, 0), |start| (start, start + term.len()));
    let first = if end > LINE_BYTES_MAX { line.floor_char_boundary(start.saturating_sub(CONTEXT_BYTES)) } else { 0 };

    let show = |text: &str| short_line(&text.replace('\t', "    "), LINE_BYTES_MAX);
    let ellipsis = if first > 0 { "…" } else { "" };
    [format!("{ellipsis}{}", show(&line[first..start])), show(&line[start..end]), show(&line[end..])]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn case_is_ignored_beyond_ascii() {
        assert_eq!(excerpt("İ ÄRGER\x1b", &folded("Ärger")), ["İ ", "ÄRGER", r"\u001b"]);
        assert_eq!(excerpt("plain", ""), ["", "", "plain"]);
    }

    #[test]
    fn match_in_a_long_line_is_shown() {
        let [before, found, after] = excerpt(&format!("{0}needle{0}", "ä".repeat(5_000)), "needle");
        assert_eq!(before, format!("…{}", "ä".repeat(CONTEXT_BYTES / 2)));
        assert_eq!(found, "needle");
        assert!(after.len() <= LINE_BYTES_MAX + '…'.len_utf8());
    }
}
