//! The path and the query of a page.

use axum::http::Uri;
use shoal_api::search::Search;

#[derive(Clone, Debug, Default)]
pub(crate) struct Address {
    pub(crate) path: String,
    query: Vec<(String, String)>,
}

impl Address {
    pub(crate) fn of(uri: &Uri) -> Self {
        Self::new(uri.path(), uri.query().unwrap_or_default().as_bytes())
    }

    /// `query` can also be the body of a form.
    pub(crate) fn new(path: &str, query: &[u8]) -> Self {
        Self { path: path.to_owned(), query: form_urlencoded::parse(query).into_owned().collect() }
    }

    pub(crate) fn segments(&self) -> Vec<&str> {
        self.path.split('/').filter(|segment| !segment.is_empty()).collect()
    }

    /// Returns the first value of a parameter, or an empty string.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.query.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value)
    }

    /// Returns the first value of a parameter, unless it is empty.
    pub(crate) fn given(&self, name: &str) -> Option<&str> {
        Some(self.get(name)).filter(|value| !value.is_empty())
    }

    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.query.iter().filter(move |(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    pub(crate) fn without(&self, name: &str) -> Self {
        Self { path: self.path.clone(), query: self.query.iter().filter(|(key, _)| key != name).cloned().collect() }
    }

    /// Returns a relative link to this page with one parameter replaced. Any other list starts at its first page.
    pub(crate) fn with(&self, name: &str, value: &str) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(self.query.iter().filter(|(key, _)| key != name && key != "page"));
        query.append_pair(name, value);
        format!("?{}", query.finish())
    }
}

/// Returns `true` if the texts contain all words of a search term.
pub(crate) fn matches<'a>(term: &str, texts: impl IntoIterator<Item = &'a str>) -> bool {
    Search::new(term).matches(texts)
}
