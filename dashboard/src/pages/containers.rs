//! The standalone containers of all nodes.

use askama::Template;
use shoal_api::problems::SubjectKind;

use super::{Content, Context};
use crate::widgets::{ContainerTable, Empty, Problems, Search};

#[derive(Template)]
#[template(path = "containers.html")]
struct Containers<'a> {
    search: Search<'a>,
    problems: Problems,
    is_loading: bool,
    table: ContainerTable<'a>,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let empty = if context.term().is_empty() {
        Empty::new("No standalone containers", "Containers from shoal run, docker run and Docker Compose appear here.")
    } else {
        Empty::no_matches()
    };

    let problems = context.snapshot.problems.iter();
    let page = Containers {
        search: context.search("Search containers"),
        problems: Problems::new(
            context,
            problems.filter(|problem| problem.kind.subject_kind() == SubjectKind::Container),
        ),
        is_loading: context.measurements.containers.is_none(),
        table: ContainerTable::new(context),
        empty,
    };
    Content::new("Containers", "Containers", &page)
}
