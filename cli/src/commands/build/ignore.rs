//! Matches paths against the patterns of a `.dockerignore` file.
//!
//! A pattern starts at the root of the context, and matches everything below a directory that it matches. The last
//! matching pattern decides. A pattern that starts with `!` is an exception, which includes its paths again.

use anyhow::Context;
use regex::Regex;
use shoal_api::paths::clean;

use crate::commands::pack::Selection;

pub(super) struct Rules(Vec<Rule>);

struct Rule {
    pattern: String,
    expression: Regex,
    is_exception: bool,
}

impl Rules {
    pub(super) fn parse(text: &str) -> anyhow::Result<Self> {
        let mut rules = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')).map(str::trim) {
            let pattern = clean(line.strip_prefix('!').unwrap_or(line).trim()).split_off(1);
            if pattern.is_empty() {
                continue;
            }

            let expression = compile(&pattern).with_context(|| format!("invalid pattern in .dockerignore: {line}"))?;
            rules.push(Rule { pattern, expression, is_exception: line.starts_with('!') });
        }
        Ok(Self(rules))
    }

    /// Decides about a path that is relative to the context.
    pub(super) fn select(&self, path: &str) -> Selection {
        let mut excluded = Selection::Exclude;
        for rule in self.0.iter().rev() {
            if rule.expression.is_match(path) {
                return if rule.is_exception { Selection::Include } else { excluded };
            }
            if rule.is_exception && rule.may_match_below(path) {
                excluded = Selection::Search;
            }
        }
        Selection::Include
    }
}

impl Rule {
    /// Returns `false` if the rule cannot match in a directory, which may be large or unreadable.
    fn may_match_below(&self, directory: &str) -> bool {
        let mut parts = self.pattern.split('/');
        for name in directory.split('/') {
            match parts.next() {
                Some(part) if part.contains("**") => return true,
                Some(part) if part == name || part.contains(['*', '?', '[', '\\']) => {}
                _ => return false,
            }
        }
        parts.next().is_some()
    }
}

/// Converts a pattern to a regular expression. Returns `None` if the pattern is invalid.
fn compile(pattern: &str) -> Option<Regex> {
    let literal = |character: char| regex::escape(&character.to_string());
    let mut expression = String::new();
    let mut characters = pattern.chars().peekable();
    let mut in_class = false;

    while let Some(character) = characters.next() {
        match character {
            '\\' => expression += &literal(characters.next()?),
            ']' | '-' | '^' if in_class => {
                in_class = character != ']';
                expression.push(character);
            }
            _ if in_class => expression += &literal(character),
            '[' => {
                in_class = true;
                expression.push(character);
            }
            '*' if characters.next_if_eq(&'*').is_some() => {
                expression += if characters.next_if_eq(&'/').is_some() { "(?:.*/)?" } else { ".*" };
            }
            '*' => expression += "[^/]*",
            '?' => expression += "[^/]",
            _ => expression += &literal(character),
        }
    }
    Regex::new(&format!("(?s)^{expression}(?:/|$)")).ok()
}

#[cfg(test)]
mod tests {
    use super::Selection::{Exclude, Include, Search};
    use super::*;

    #[test]
    fn patterns_select_paths() {
        for (rules, path, expected) in [
            ("# a\n\n.", "# a", Include),
            (" /logs/ ", "logs/today", Exclude),
            ("./logs", "logs2", Include),
            ("*.key", "a.key", Exclude),
            ("*.key", "sub/a.key", Include),
            ("**/*.key", "a.key", Exclude),
            ("**/*.key", "a/b\n/c.key", Exclude),
            ("**.key", "sub/a.key", Exclude),
            ("logs/**", "logs", Include),
            ("v?.[0-3]", "v1.2", Exclude),
            ("v[^0-3]", "v2", Include),
            (r"a\*+(b)", "a*+(b)", Exclude),
            ("*\n!src", "src/main.rs", Include),
            ("!src\n*", "src", Exclude),
            ("*\n!src/main.rs", "src", Search),
            ("*\n!src/main.rs\n!*.toml", "target", Exclude),
            ("*\n!**/*.rs", "a/b", Search),
        ] {
            assert_eq!(Rules::parse(rules).unwrap().select(path), expected, "{rules:?} {path}");
        }
    }

    #[test]
    fn invalid_patterns_are_errors() {
        for pattern in ["[a", "a\\", "[z-a]"] {
            assert!(Rules::parse(pattern).is_err(), "{pattern}");
        }
    }
}
