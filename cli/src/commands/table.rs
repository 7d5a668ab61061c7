//! Tables as Docker prints them: columns at least ten wide, three spaces apart, the last one as long as it is. On a
//! terminal that is too narrow for that they are made to fit.

use std::io;

const COLUMN_CHARS_MIN: usize = 10;
const GAP_CHARS: usize = 3;
/// The same in a table that is made to fit.
const NARROW_GAP_CHARS: usize = 2;
/// The column that gets lines of its own there, and those that are never cut, since people type what they say.
const ERROR: &str = "ERROR";
const TYPED: [&str; 9] = ["NAME", "HOSTNAME", "MEMBER", "NODE", "VOLUME NAME", "REPOSITORY", "TAG", "ADDRESS", "PORTS"];
/// No other is cut to fewer characters.
const CUT_CHARS_MIN: usize = 7;

type Row = Vec<String>;

/// Returns the width of the terminal that results go to, if they do.
pub(super) fn terminal_chars() -> Option<usize> {
    rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| size.ws_col.into()).filter(|chars| *chars > 0)
}

/// Lines up rows below a header. Columns without a heading are left out.
pub(super) fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> Vec<String> {
    let shown = |row: &[String; N]| {
        row.iter().zip(header).filter(|(_, heading)| !heading.is_empty()).map(|(cell, _)| cell.clone()).collect()
    };
    let rows: Vec<Row> = std::iter::once(&header.map(str::to_owned)).chain(rows).map(shown).collect();
    let wide = lines(&rows);
    match terminal_chars().filter(|_| !cfg!(test)) {
        Some(chars) if wide.iter().any(|line| line.trim_end().chars().count() > chars) => fit(rows, chars),
        _ => wide,
    }
}

/// Lines up rows.
pub(super) fn lines(rows: &[Row]) -> Vec<String> {
    let widths: Vec<usize> = widths(rows).iter().map(|chars| (chars + GAP_CHARS).max(COLUMN_CHARS_MIN)).collect();
    rows.iter().map(|row| line(row, &widths)).collect()
}

fn widths(rows: &[Row]) -> Vec<usize> {
    let width =
        |column: usize| rows.iter().filter_map(|row| Some(row.get(column)?.chars().count())).max().unwrap_or_default();
    (0..rows.iter().map(Vec::len).max().unwrap_or_default()).map(width).collect()
}

fn line(row: &Row, widths: &[usize]) -> String {
    let Some((last, others)) = row.split_last() else { return String::new() };
    others.iter().zip(widths).map(|(cell, width)| format!("{cell:width$}")).collect::<String>() + last
}

/// Leaves out empty columns, puts errors below their rows, and cuts the widest columns until all fit.
fn fit(mut rows: Vec<Row>, chars: usize) -> Vec<String> {
    let mut errors = vec![String::new(); rows.len()];
    for column in (0..rows[0].len()).rev() {
        let is_error = rows[0][column] == ERROR;
        if is_error || rows.len() > 1 && rows[1..].iter().all(|row| row[column].is_empty()) {
            let cells: Row = rows.iter_mut().map(|row| row.remove(column)).collect();
            errors = if is_error { cells } else { errors };
        }
    }
    let mut widths = widths(&rows);
    while widths.iter().map(|width| width + NARROW_GAP_CHARS).sum::<usize>() > chars + NARROW_GAP_CHARS {
        let may_be_cut =
            |column: &usize| widths[*column] > CUT_CHARS_MIN && !TYPED.contains(&rows[0][*column].as_str());
        let Some(widest) = (0..widths.len()).filter(may_be_cut).max_by_key(|column| widths[*column]) else { break };
        widths[widest] -= 1;
    }
    let (header, spaced) = (rows[0].clone(), widths.iter().map(|width| width + NARROW_GAP_CHARS).collect::<Vec<_>>());
    let mut lines = Vec::new();
    for (number, (row, error)) in rows.iter().zip(errors).enumerate() {
        let cells = row.iter().zip(&header).zip(&widths).map(|((cell, heading), width)| cut(cell, heading, *width));
        lines.push(line(&cells.collect(), &spaced));
        lines.extend((number > 0 && !error.is_empty()).then(|| format!("    {error}")));
    }
    lines
}

/// The beginning of an id is an id, and keeps the mark behind it.
fn cut(cell: &str, heading: &str, chars: usize) -> String {
    let end = match cell.strip_suffix('*') {
        _ if cell.chars().count() <= chars => return cell.to_owned(),
        Some(_) if heading == "ID" => " *",
        None if heading == "ID" && cell.ends_with(' ') => "  ",
        None if heading.ends_with("ID") => "",
        _ => "…",
    };
    cell.chars().take(chars - end.chars().count()).chain(end.chars()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines are Docker's own, from `docker service ls`.
    #[test]
    fn tables_are_lined_up_as_docker_does() {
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
    fn on_a_narrow_terminal_names_and_errors_stay_whole() {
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
