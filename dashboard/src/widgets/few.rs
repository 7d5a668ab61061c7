//! Shortens a list that has no room for pages.

use askama::Template;

/// The first items of a list. Its own text says how many more there are. Templates use it in place of `take`.
#[derive(Template)]
#[template(source = "{% if more > 0 %} <small>and {{ more }} more</small>{% endif %}", ext = "html")]
pub(crate) struct Few<T> {
    pub(crate) shown: Vec<T>,
    more: usize,
}

impl<T> Few<T> {
    pub(crate) fn new(items: impl IntoIterator<Item = T>, limit: usize) -> Self {
        let mut items = items.into_iter();
        Self { shown: items.by_ref().take(limit).collect(), more: items.count() }
    }

    /// Also counts the items that another node has left out.
    pub(crate) fn and_more(self, count: usize) -> Self {
        Self { more: self.more.saturating_add(count), ..self }
    }
}

impl<T> askama::filters::HtmlSafe for Few<T> {}
