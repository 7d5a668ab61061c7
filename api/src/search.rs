//! Decides whether a row of a list matches what a user has typed.

use std::collections::BTreeSet;

/// The words of a search. Each must occur in some field, in any ASCII letter case, so a row is found by its own text.
#[derive(Clone, Debug, Default)]
pub struct Search(BTreeSet<String>);

impl Search {
    pub fn new(text: &str) -> Self {
        Self(text.split_whitespace().map(str::to_ascii_lowercase).collect())
    }

    /// Returns the words in lower case.
    pub fn words(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    pub fn matches<'a>(&self, fields: impl IntoIterator<Item = &'a str>) -> bool {
        if self.0.is_empty() {
            return true;
        }
        let fields: Vec<String> = fields.into_iter().map(str::to_ascii_lowercase).collect();
        self.words().all(|word| fields.iter().any(|field| field.contains(word)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_must_occur_in_some_field() {
        for (text, is_match) in
            [("service update api", true), (" API ", true), ("", true), ("update web", false), ("updateapi", false)]
        {
            assert_eq!(Search::new(text).matches(["service update", "Api"]), is_match, "{text}");
        }
    }
}
