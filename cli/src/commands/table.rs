//! Formats tables as Docker does: columns are at least ten characters wide and three spaces apart, and the last column
//! is not padded. A table that is too wide for the terminal is shrunk to fit.
//!
//! Widths count the cells of a terminal, so a wide character counts twice.

use std::io;

use shoal_api::escape;
use unicode_width::UnicodeWidthStr;

const COLUMN_CHARS_MIN: usize = 10;
const GAP_CHARS: usize = 3;
/// The gap between the columns of a shrunk table.
const NARROW_GAP_CHARS: usize = 2;
/// In a shrunk table, these columns move to separate lines.
const BELOW_THE_ROW: [&str; 2] = ["ERROR", "CHANGES"];
/// These columns are never truncated, because users copy their values into commands.
const NEVER_TRUNCATED: [&str; 9] =
    ["NAME", "NAMES", "HOSTNAME", "NODE", "VOLUME NAME", "REPOSITORY", "TAG", "ADDRESS", "PORTS"];
/// Minimum width of a truncated column.
const CUT_CHARS_MIN: usize = 7;

type Row = Vec<String>;

/// Returns the width of the terminal, or `None` if standard output is not a terminal.
pub(super) fn terminal_chars() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| size.ws_col.into()).filter(|chars| *chars > 0)
}

/// Aligns rows below a header. Cells are escaped, and columns with an empty heading are omitted.
pub(super) fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> Vec<String> {
    let shown = |row: &[String; N]| {
        row.iter().zip(header).filter(|(_, heading)| !heading.is_empty()).map(|(cell, _)| escape::line(cell)).collect()
    };
    let rows: Vec<Row> = std::iter::once(&header.map(str::to_owned)).chain(rows).map(shown).collect();

    let wide = lines(&rows);
    match terminal_chars().filter(|_| !cfg!(test)) {
        Some(chars) if wide.iter().any(|line| line.trim_end().width() > chars) => fit(rows, chars),
        _ => wide,
    }
}

/// Aligns rows in columns.
pub(super) fn lines(rows: &[Row]) -> Vec<String> {
    let widths: Vec<usize> = widths(rows).iter().map(|chars| (chars + GAP_CHARS).max(COLUMN_CHARS_MIN)).collect();
    rows.iter().map(|row| line(row, &widths)).collect()
}

fn widths(rows: &[Row]) -> Vec<usize> {
    let width = |column: usize| rows.iter().filter_map(|row| Some(row.get(column)?.width())).max().unwrap_or_default();
    (0..rows.iter().map(Vec::len).max().unwrap_or_default()).map(width).collect()
}

fn line(row: &Row, widths: &[usize]) -> String {
    let Some((last, others)) = row.split_last() else { return String::new() };

    let mut line = String::new();
    for (cell, width) in others.iter().zip(widths) {
        line.push_str(cell);
        line.push_str(&" ".repeat(width.saturating_sub(cell.width())));
    }
    line + last
}

/// Shrinks a table: omits empty columns, moves long texts below their rows, and truncates the widest columns.
fn fit(mut rows: Vec<Row>, chars: usize) -> Vec<String> {
    let mut notes = vec![String::new(); rows.len()];
    for column in (0..rows[0].len()).rev() {
        let is_note = BELOW_THE_ROW.contains(&rows[0][column].as_str());
        if is_note || rows.len() > 1 && rows[1..].iter().all(|row| row[column].is_empty()) {
            let cells: Row = rows.iter_mut().map(|row| row.remove(column)).collect();
            if is_note {
                notes = cells;
            }
        }
    }

    let mut widths = widths(&rows);
    while widths.iter().map(|width| width + NARROW_GAP_CHARS).sum::<usize>() > chars + NARROW_GAP_CHARS {
        let may_be_cut =
            |column: &usize| widths[*column] > CUT_CHARS_MIN && !NEVER_TRUNCATED.contains(&rows[0][*column].as_str());
        let Some(widest) = (0..widths.len()).filter(may_be_cut).max_by_key(|column| widths[*column]) else { break };
        widths[widest] -= 1;
    }

    let header = &rows[0];
    let spaced: Vec<usize> = widths.iter().map(|width| width + NARROW_GAP_CHARS).collect();
    let mut lines = Vec::new();
    for (number, (row, note)) in rows.iter().zip(notes).enumerate() {
        let cells = row.iter().zip(header).zip(&widths).map(|((cell, heading), width)| cut(cell, heading, *width));
        lines.push(line(&cells.collect(), &spaced));
        if number > 0 && !note.is_empty() {
            lines.push(format!("    {note}"));
        }
    }
    lines
}

/// Truncates a cell. An ID gets no ellipsis because its prefix is still a valid ID, and it keeps its `*` marker.
fn cut(cell: &str, heading: &str, chars: usize) -> String {
    let end = match cell.strip_suffix('*') {
        _ if cell.width() <= chars => return cell.to_owned(),
        Some(_) if heading == "ID" => " *",
        None if heading == "ID" && cell.ends_with(' ') => "  ",
        None if heading.ends_with("ID") => "",
        _ => "…",
    };

    let mut kept = String::new();
    for character in cell.chars() {
        kept.push(character);
        if kept.width() + end.width() > chars {
            kept.pop();
            break;
        }
    }
    kept + end
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected lines are real output of `docker service ls`.
    #[test]
    fn columns_are_aligned_like_docker() {
        let row = ["4xhmd8hf9lyp", "web", "replicated", "2/3", "web:latest", ""].map(str::to_owned);
        assert_eq!(
            table(["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"], &[row]),
            [
                "ID             NAME      MODE         REPLICAS   IMAGE        PORTS",
                "4xhmd8hf9lyp   web       replicated   2/3        web:latest   ",
            ]
        );
    }

    #[test]
    fn wide_and_combining_characters_are_aligned() {
        let rows = [["日本語の名前", "a"], ["e\u{301}", "b"]].map(|row| row.map(str::to_owned));
        assert_eq!(
            table(["TEXT", "NAME"], &rows),
            ["TEXT           NAME", "日本語の名前   a", "e\u{301}              b"]
        );
        assert_eq!(cut("日本語の名前", "TEXT", 8), "日本語…");
    }

    #[test]
    fn narrow_tables_keep_names_and_errors() {
        let header = ["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"];
        let image = "registry.example.org/shop/web:1";
        let row = ["4xhmd8hf9lyp", "shop_web.1", image, "second", "Running", "Ready 3 seconds ago", "no /srv", ""];
        assert_eq!(
            fit([header, row].map(|row| row.map(str::to_owned).to_vec()).to_vec(), 80),
            [
                "ID            NAME        IMAGE            NODE    DESIRED STATE  CURRENT STATE",
                "4xhmd8hf9lyp  shop_web.1  registry.examp…  second  Running        Ready 3 secon…",
                "    no /srv",
            ]
        );
    }
}
