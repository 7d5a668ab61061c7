//! Matches paths against the patterns of a `.dockerignore` file.
//!
//! A pattern starts at the root of the context, and matches everything below a directory that it matches. The last
//! matching pattern decides. A pattern that starts with `!` is an exception, which includes its paths again.

use anyhow::Context;
use regex::{RegexBuilder, RegexSet, RegexSetBuilder};

use crate::paths::clean;

/// Maximum size of the compiled patterns, which is enough for several thousand lines.
const COMPILED_BYTES_MAX: usize = 16 << 20;

/// The decision whether a path goes into an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection {
    Include,
    /// Leave out the path and everything below it.
    Exclude,
    /// Leave out the path, but look for included paths below it.
    Search,
}

pub struct Rules {
    rules: Vec<Rule>,
    /// One expression for each rule.
    expressions: RegexSet,
}

struct Rule {
    pattern: String,
    is_exception: bool,
}

impl Rules {
    pub fn parse(text: &str) -> anyhow::Result<Self> {
        let mut rules = Vec::new();
        let mut expressions = Vec::new();
        for line in text.lines().filter(|line| !line.starts_with('#')).map(str::trim) {
            let pattern = clean(line.trim_prefix('!').trim()).split_off(1);
            if pattern.is_empty() {
                continue;
            }

            expressions
                .push(translate(&pattern).with_context(|| format!("invalid pattern in .dockerignore: {line:.200}"))?);
            rules.push(Rule { pattern, is_exception: line.starts_with('!') });
        }

        let expressions = RegexSetBuilder::new(expressions).size_limit(COMPILED_BYTES_MAX).build();
        Ok(Self { rules, expressions: expressions.context(".dockerignore has too many patterns")? })
    }

    /// Decides about a path that is relative to the context.
    pub fn select(&self, path: &str) -> Selection {
        let Some(last) = self.expressions.matches(path).iter().next_back() else { return Selection::Include };
        if self.rules[last].is_exception {
            Selection::Include
        } else if self.rules[last..].iter().any(|rule| rule.is_exception && rule.may_match_below(path)) {
            Selection::Search
        } else {
            Selection::Exclude
        }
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
fn translate(pattern: &str) -> Option<String> {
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

    let expression = format!("(?s)^{expression}(?:/|$)");
    let is_malformed = matches!(RegexBuilder::new(&expression).size_limit(0).build(), Err(regex::Error::Syntax(_)));
    (!is_malformed).then_some(expression)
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
    fn work_is_bounded() {
        let rules = Rules::parse(&format!("{}b", "*a".repeat(60))).unwrap();
        assert_eq!(rules.select(&format!("{}/Dockerfile", "a".repeat(200))), Include);
        assert!(Rules::parse(&"**/*.log\n".repeat(2_000)).is_ok());
        assert!(Rules::parse(&"*a".repeat(100_000)).is_err());
    }

    #[test]
    fn invalid_patterns_are_errors() {
        for pattern in ["[a", "a\\", "[z-a]"] {
            assert!(Rules::parse(pattern).is_err(), "{pattern}");
        }
    }
}
