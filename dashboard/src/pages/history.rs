//! The history of problems and alerts, newest first.

use askama::Template;

use super::{Content, Context};
use crate::widgets::{Empty, Pager, PastRow, PastTable, Search};

#[derive(Template)]
#[template(path = "history.html")]
struct Page<'a> {
    served_by: &'a str,
    search: Search<'a>,
    table: PastTable,
    pager: Pager,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let log = context.history.problems();
    let mut rows: Vec<PastRow> =
        log.newest_first().map(PastRow::new).filter(|row| row.matches(context.term())).collect();
    let pager = Pager::cut(&mut rows, context.address);

    let empty = if context.term().is_empty() {
        Empty::new("No problems so far", "A problem is listed here once it has lasted for about ten seconds.")
    } else {
        Empty::no_matches()
    };
    let served_by = &context.snapshot.served_by;
    let page = Page { served_by, search: context.search("Search history"), table: PastTable { rows }, pager, empty };
    Content::new("History", "History", &page)
}
