//! Parses an `env_file` as `docker compose` does, with quotes, comments, escapes, variables and multi-line values.
//!
//! Where Compose would lose a part of a value or reject it, the value is kept as written and has a warning.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use super::{interpolate, unresolved};

/// One variable of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Entry<'a> {
    pub name: &'a str,
    /// The value, or `None` if the line has only a name.
    pub value: Option<String>,
    /// The value as `docker stack deploy` reads it, if it is on one line.
    pub verbatim: Option<&'a str>,
    /// Why the value is ambiguous, after the line number. It never contains the value, which may be a secret.
    pub warning: Option<String>,
}

impl Entry<'_> {
    /// Returns the value, with a mark if it is ambiguous. `path` is the file of the entry.
    pub(super) fn marked_value(&self, path: &Path) -> Option<String> {
        let mark =
            self.warning.as_ref().map(|warning| unresolved::ambiguous(&format!("{}: {warning}", path.display())));
        Some(self.value.clone()? + mark.as_deref().unwrap_or_default())
    }
}

/// The variables that files such as `.env` provide for Compose files.
///
/// An ambiguous value has a mark that [`read`](crate::read) understands, so it is an error only if the stack uses it.
#[derive(Default)]
pub struct FileVariables(BTreeMap<String, String>);

impl FileVariables {
    /// Adds a file, which overrides the earlier files. References in its values prefer `environment`.
    ///
    /// # Errors
    /// Returns the number of the first invalid line.
    pub fn add(&mut self, path: &Path, text: &str, environment: &dyn Fn(&str) -> Option<String>) -> Result<(), usize> {
        for entry in parse_after(text, environment, &|name| self.get(name))? {
            self.0.extend(entry.marked_value(path).map(|value| (entry.name.to_owned(), value)));
        }
        Ok(())
    }

    pub fn get(&self, name: &str) -> Option<String> {
        self.0.get(name).cloned()
    }
}

/// A value, and the text that follows it.
struct Scanned<'a> {
    value: String,
    rest: &'a str,
    /// The reason why the value is kept as written.
    problem: Option<&'static str>,
}

/// Parses a file. Variables in values come from `variables`, or else from earlier lines.
///
/// # Errors
/// Returns the number of the first invalid line.
pub fn parse<'a>(text: &'a str, variables: &dyn Fn(&str) -> Option<String>) -> Result<Vec<Entry<'a>>, usize> {
    parse_after(text, variables, &|_| None)
}

/// Like [`parse`], for one of several files. An earlier line of this file overrides the earlier files.
pub(super) fn parse_after<'a>(
    text: &'a str,
    variables: &dyn Fn(&str) -> Option<String>,
    earlier_files: &dyn Fn(&str) -> Option<String>,
) -> Result<Vec<Entry<'a>>, usize> {
    let mut entries: Vec<Entry<'a>> = Vec::new();
    let mut positions: HashMap<&str, usize> = HashMap::new();
    let mut rest = text;
    let mut number = 1;

    while !rest.is_empty() {
        let (line, after) = rest.split_once('\n').unwrap_or((rest, ""));
        let statement = without_export(line.trim_start());
        if statement.is_empty() || statement.starts_with('#') {
            rest = after;
            number += 1;
            continue;
        }

        let (name, verbatim) = split(statement);
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(number);
        }
        let Some(verbatim) = verbatim else {
            entries.push(Entry { name, value: None, verbatim: None, warning: None });
            rest = after;
            number += 1;
            continue;
        };

        // A value that contains an ambiguous value is ambiguous for the same reason.
        let inherited = Cell::new(None);
        let earlier = |name: &str| {
            let entry = &entries[*positions.get(name)?];
            if entry.warning.is_some() {
                inherited.set(entry.warning.clone());
            }
            entry.value.clone()
        };
        let look_up = |name: &str| variables(name).or_else(|| earlier(name)).or_else(|| earlier_files(name));
        let scanned = value(&rest[line.len() - verbatim.trim_start().len()..], &look_up);
        let line_breaks = rest[..rest.len() - scanned.rest.len()].matches('\n').count();

        let warning = scanned.problem.map(|problem| format!("line {number}: the value of {name} {problem}"));
        let warning = warning.or(inherited.take());

        positions.insert(name, entries.len());
        let verbatim = (line_breaks == 0).then_some(verbatim);
        entries.push(Entry { name, value: Some(scanned.value), verbatim, warning });
        rest = scanned.rest;
        number += line_breaks;
    }
    Ok(entries)
}

fn without_export(line: &str) -> &str {
    line.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).map_or(line, str::trim_start)
}

/// Splits `NAME=value` or `NAME: value`. A colon directly before more of the name, as in `Log:Level=1`, belongs to it.
fn split(statement: &str) -> (&str, Option<&str>) {
    let by_equals = statement.split_once('=').filter(|(name, _)| !name.trim_end().contains(char::is_whitespace));
    match by_equals.or_else(|| statement.split_once(':')) {
        Some((name, value)) => (name.trim_end(), Some(value)),
        None => (statement.trim_end(), None),
    }
}

/// Removes the spaces and one pair of quotes around a value.
fn without_quotes(value: &str) -> &str {
    let value = value.trim();
    let inside = |quote| value.strip_circumfix(quote, quote);
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

/// Reads the value at the start of `text`.
fn value<'a>(text: &'a str, variables: &dyn Fn(&str) -> Option<String>) -> Scanned<'a> {
    let (line, after_line) = text.split_at(text.find('\n').unwrap_or(text.len()));
    let expand = |template: &str, written: String, rest| match interpolate::if_all_set(template, variables) {
        Some(value) => Scanned { value, rest, problem: None },
        None => {
            let problem = "refers to a variable that is not set: set the variable, or put the value in single quotes";
            Scanned { value: written, rest, problem: Some(problem) }
        }
    };

    let Some(quote) = text.chars().next().filter(|first| matches!(first, '"' | '\'')) else {
        let value = line.split_once(" #").map_or(line, |(value, _)| value).trim_end();
        return expand(value, value.to_owned(), after_line);
    };

    // Only a comment may follow the closing quote.
    let closed = quoted(&text[1..], quote).and_then(|(inside, rest)| {
        let (tail, rest) = rest.split_at(rest.find('\n').unwrap_or(rest.len()));
        (tail.trim().is_empty() || tail.trim_start().starts_with('#')).then_some((inside, rest))
    });
    match closed {
        Some((inside, rest)) if quote == '"' => expand(&unescape(&inside, "$$"), unescape(&inside, "$"), rest),
        Some((inside, rest)) => Scanned { value: inside, rest, problem: None },
        None => {
            let problem = Some("has quotes that do not match: escape inner quotes with a backslash");
            Scanned { value: without_quotes(line).to_owned(), rest: after_line, problem }
        }
    }
}

/// Returns the text before the closing quote, with escaped quotes resolved, and the text after it.
fn quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut inside = String::new();
    let mut characters = text.chars();
    loop {
        match characters.next()? {
            '\\' => {
                let escaped = characters.next()?;
                if escaped != quote {
                    inside.push('\\');
                }
                inside.push(escaped);
            }
            character if character == quote => return Some((inside, characters.as_str())),
            character => inside.push(character),
        }
    }
}

/// Resolves the escapes of a double-quoted value. `\$` becomes `dollar`, and unknown escapes are kept.
fn unescape(text: &str, dollar: &str) -> String {
    let mut resolved = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once('\\') {
        resolved.push_str(before);
        let octal = after.strip_prefix('0').and_then(|digits| u8::from_str_radix(digits.get(..3)?, 8).ok());
        let (replacement, length) = match (after.chars().next(), octal) {
            (_, Some(byte)) => (char::from(byte).to_string(), 4),
            (Some('$'), _) => (dollar.to_owned(), 1),
            (letter, _) => match letter.and_then(control_character) {
                Some(character) => (character.to_string(), 1),
                None => ("\\".to_owned(), 0),
            },
        };
        resolved.push_str(&replacement);
        rest = &after[length..];
    }
    resolved + rest
}

fn control_character(letter: char) -> Option<char> {
    Some(match letter {
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        '\\' => '\\',
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the value of the last variable, and its warning.
    fn last(text: &str) -> (String, String) {
        let entry = parse(text, &|name| (name == "SET").then(|| "1".to_owned())).unwrap().pop().unwrap();
        (entry.value.unwrap(), entry.warning.unwrap_or_default())
    }

    /// The expected values are the output of `docker compose config`.
    #[test]
    fn reads_like_compose() {
        for (text, value) in [
            ("A=plain#text ", "plain#text"),
            ("export A='$SET \\n'", "$SET \\n"),
            ("A=\"two words\"", "two words"),
            ("A=5$ or $2", "5$ or $2"),
            ("A = b", "b"),
            ("A: b=c", "b=c"),
            ("A=\"x\" # note", "x"),
            ("A=x # note", "x"),
            ("A=\"one\ntwo=\n#three\"\n", "one\ntwo=\n#three"),
            ("A='it\\'s'", "it's"),
            (r#"A="\t\"\\n\$SET\q\0101""#, "\t\"\\n$SET\\qA"),
            ("B=2\nA=${SET}$B${C:-3}$$", "123$"),
        ] {
            assert_eq!(last(text), (value.to_owned(), String::new()), "{text}");
        }
    }

    #[test]
    fn values_that_compose_would_lose_are_kept() {
        for (text, value, why) in [
            ("\nA=$2y$10$secret", "$2y$10$secret", "line 2: the value of A refers"),
            ("B='x\ny'\nA=\"secret", "\"secret", "line 3: the value of A has quotes"),
            ("A=\"a\"secret\"", "a\"secret", "line 1: the value of A has quotes"),
        ] {
            let (read, warning) = last(text);
            assert_eq!(read, value);
            assert!(warning.starts_with(why) && !warning.contains("secret"), "{warning}");
        }

        assert_eq!(parse("Log:Level=1", &|_| None).unwrap()[0].name, "Log:Level");
        assert_eq!(parse("A=1\ntwo words", &|_| None), Err(2));
    }
}
