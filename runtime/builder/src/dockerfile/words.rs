//! Splits the arguments of an instruction into words, removes quotes and substitutes variables.

use std::collections::BTreeMap;
use std::iter::Peekable;
use std::str::Chars;

/// Maximum length of a word after substitution.
const WORD_BYTES_MAX: usize = 32 << 10;
/// Maximum nesting of `${A:-${B}}`.
const DEPTH_MAX: usize = 16;

pub(super) type Variables = BTreeMap<String, String>;

/// Returns the first word, with its quotes, and the remaining text.
pub(super) fn split_first(text: &str) -> (&str, &str) {
    let text = text.trim();
    let mut quote = None;
    let mut characters = text.char_indices();

    while let Some((index, character)) = characters.next() {
        match (character, quote) {
            ('\\', None | Some('"')) => _ = characters.next(),
            ('"' | '\'', None) => quote = Some(character),
            (_, Some(open)) if character == open => quote = None,
            (_, None) if character.is_whitespace() => return (&text[..index], text[index..].trim_start()),
            _ => {}
        }
    }
    (text, "")
}

/// Returns all words, with their quotes.
pub(super) fn split(mut text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    while !text.is_empty() {
        let (word, rest) = split_first(text);
        words.push(word);
        text = rest;
    }
    words
}

/// Removes quotes and substitutes `$NAME`, `${NAME}` and the forms with `-`, `+` and `?`.
pub(super) fn expand(word: &str, variables: &Variables) -> Result<String, String> {
    Expander { characters: word.chars().peekable(), variables }.text(0)
}

struct Expander<'a> {
    characters: Peekable<Chars<'a>>,
    variables: &'a Variables,
}

impl Expander<'_> {
    /// Reads to the end of the input or, inside `${`, to the closing brace.
    fn text(&mut self, depth: usize) -> Result<String, String> {
        let mut text = String::new();
        let mut quote = None;

        while let Some(character) = self.characters.next() {
            match (character, quote) {
                ('}', None) if depth > 0 => return Ok(text),
                ('"' | '\'', None) => quote = Some(character),
                (_, Some(open)) if character == open => quote = None,
                ('\\', None) => text.extend(self.characters.next()),
                ('\\', Some('"')) => text.push(self.characters.next_if(|next| "\"$\\".contains(*next)).unwrap_or('\\')),
                ('$', None | Some('"')) => text.push_str(&self.variable(depth)?),
                _ => text.push(character),
            }
            if text.len() > WORD_BYTES_MAX {
                return Err(format!("a value is longer than {WORD_BYTES_MAX} bytes"));
            }
        }

        match quote.or((depth > 0).then_some('}')) {
            Some(missing) => Err(format!("a closing {missing} is missing")),
            None => Ok(text),
        }
    }

    /// Reads a variable after its `$`.
    fn variable(&mut self, depth: usize) -> Result<String, String> {
        let has_brace = self.characters.next_if_eq(&'{').is_some();
        let name: String =
            std::iter::from_fn(|| self.characters.next_if(|c| c.is_alphanumeric() || *c == '_')).collect();
        if name.is_empty() && !has_brace {
            return Ok("$".to_owned());
        }

        let value = self.variables.get(&name).cloned();
        if !has_brace || self.characters.next_if_eq(&'}').is_some() {
            return Ok(value.unwrap_or_default());
        }
        if depth == DEPTH_MAX {
            return Err("variables are nested too deeply".to_owned());
        }

        let empty_is_unset = self.characters.next_if_eq(&':').is_some();
        let value = value.filter(|value| !(empty_is_unset && value.is_empty()));
        let operator = self.characters.next();
        let operand = self.text(depth + 1)?;
        match operator {
            Some('-') => Ok(value.unwrap_or(operand)),
            Some('+') => Ok(value.map_or_default(|_| operand)),
            Some('?') => value.ok_or_else(|| format!("{name:.64} is not set: {operand:.200}")),
            _ => Err(format!("the modifier of ${{{name:.64}}} is not supported here: use :-, :+ or :?")),
        }
    }
}
