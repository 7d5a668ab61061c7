//! Divides a long list into pages.

use askama::Template;

use crate::address::Address;

const PAGE_ROWS: usize = 100;

#[derive(Template)]
#[template(path = "widgets/pager.html")]
pub(crate) struct Pager {
    first: usize,
    last: usize,
    total: usize,
    previous: Option<String>,
    next: Option<String>,
    /// Whether the pages have only the newest items of a longer list.
    has_more: bool,
}

impl askama::filters::HtmlSafe for Pager {}

impl Pager {
    /// Keeps only the items on the page that the parameter `page` selects.
    pub(crate) fn cut<T>(items: &mut Vec<T>, address: &Address) -> Self {
        let total = items.len();
        let pages = total.div_ceil(PAGE_ROWS).max(1);
        let page = address.get("page").parse().unwrap_or(1_usize).clamp(1, pages);

        let skipped = (page - 1) * PAGE_ROWS;
        items.drain(..skipped);
        items.truncate(PAGE_ROWS);

        let link = |page: usize| address.with("page", &page.to_string());
        Self {
            first: skipped + 1,
            last: skipped + items.len(),
            total,
            previous: (page > 1).then(|| link(page - 1)),
            next: (page < pages).then(|| link(page + 1)),
            has_more: false,
        }
    }

    /// Makes the pager say that earlier items are on none of its pages, if there are any.
    pub(crate) fn of_newest(self, has_more: bool) -> Self {
        Self { has_more, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_number_is_clamped() {
        for (query, first, length) in
            [("page=2&q=x", 100, 100), ("page=99", 200, 50), ("page=-1", 0, 100), ("page=0", 0, 100)]
        {
            let mut items: Vec<usize> = (0..250).collect();
            Pager::cut(&mut items, &Address::new("/", query.as_bytes()));
            assert_eq!((items[0], items.len()), (first, length), "{query}");
        }
    }
}
