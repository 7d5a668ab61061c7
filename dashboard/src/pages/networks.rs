//! The list of networks.

use askama::Template;

use super::{Content, Context};
use crate::address::matches;
use crate::snapshot::Network;
use crate::widgets::{Empty, Pager, Search};

#[derive(Template)]
#[template(path = "networks.html")]
struct Networks<'a> {
    search: Search<'a>,
    networks: Vec<&'a Network>,
    pager: Pager,
    empty: Empty,
}

pub(super) fn render(context: &Context<'_>) -> Content {
    let is_wanted = |network: &&Network| {
        matches(context.term(), [&network.name].into_iter().chain(&network.services).map(String::as_str))
    };
    let mut networks: Vec<&Network> = context.snapshot.networks.iter().filter(is_wanted).collect();
    let pager = Pager::cut(&mut networks, context.address);

    let page = Networks { search: context.search("Search networks"), networks, pager, empty: Empty::no_matches() };
    Content::new("Networks", "Networks", &page)
}
