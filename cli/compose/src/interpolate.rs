//! Substitutes `$NAME` and `${NAME}` in values, as Docker does. Keys are not interpolated.
//!
//! - `${NAME-default}` uses the default if the variable is not set.
//! - `${NAME?message}` fails with the message if the variable is not set.
//! - `${NAME+other}` uses the other text if the variable is set.
//!
//! With a colon before the operator, as in `${NAME:-default}`, an empty variable is treated as not set. The text after
//! the operator can contain variables too. `$$` is a literal dollar sign. A plain reference to an unset variable
//! produces a [mark](super::unresolved).
//!
//! Errors never contain the text of a value, which may be a password with a dollar sign in it.

use serde_json::Value;

use super::tree::ComposeError;
use super::unresolved::{self, Unresolved};

/// Maximum nesting depth of variables.
const DEPTH_MAX: usize = 8;
/// Maximum size of a value after interpolation.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// The remedy for a dollar sign that was not meant as a variable.
const LITERAL: &str = "write $$ for a literal dollar sign";

/// Looks up a variable.
type Variables<'a> = dyn Fn(&str) -> Option<String> + 'a;

/// Substitutes the variables in all strings of a tree. `path` is the location of `value`, for errors.
pub(super) fn values(value: &mut Value, path: &str, variables: &Variables<'_>) -> Result<(), ComposeError> {
    match value {
        Value::String(text) if text.contains('$') => {
            let replaced = replace(text, variables, 0);
            *text = replaced.map_err(|reason| ComposeError::Value { path: path.to_owned(), reason })?;
        }
        Value::Array(list) => {
            for (index, item) in list.iter_mut().enumerate() {
                values(item, &format!("{path}[{index}]"), variables)?;
            }
        }
        Value::Object(map) => {
            for (key, item) in map {
                let path = if path.is_empty() { key.clone() } else { format!("{path}.{key}") };
                values(item, &path, variables)?;
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
    Ok(())
}

/// Substitutes the variables in a value of an `env_file`. Returns `None` if one is invalid or has no value.
pub(super) fn if_all_set(text: &str, variables: &Variables<'_>) -> Option<String> {
    let mut replaced = replace(text, variables, 0).ok()?;
    let mut found = Unresolved::default();
    found.take_from_text(&mut replaced);
    (!found.has_unset()).then(|| replaced + &found.marks())
}

/// Returns the value of a variable that has no default.
fn plain(name: &str, variables: &Variables<'_>) -> String {
    variables(name).unwrap_or_else(|| unresolved::unset(name))
}

/// Substitutes the variables in one string.
fn replace(text: &str, variables: &Variables<'_>, depth: usize) -> Result<String, String> {
    if depth > DEPTH_MAX {
        return Err(format!("variables are nested more than {DEPTH_MAX} deep"));
    }

    let mut rest = text;
    let mut replaced = String::new();
    while let Some(at) = rest.find('$') {
        replaced.push_str(&rest[..at]);
        rest = &rest[at + 1..];
        if let Some(tail) = rest.strip_prefix('$') {
            replaced.push('$');
            rest = tail;
        } else if let Some(tail) = rest.strip_prefix('{') {
            let end = closing(tail).ok_or_else(|| format!("`${{` has no closing brace: add it, or {LITERAL}"))?;
            replaced.push_str(&braced(&tail[..end], variables, depth)?);
            rest = &tail[end + 1..];
        } else {
            let end = name_end(rest);
            if end == 0 {
                replaced.push('$');
                continue;
            }
            replaced.push_str(&plain(&rest[..end], variables));
            rest = &rest[end..];
        }
        if replaced.len() > VALUE_BYTES_MAX {
            return Err(format!("the value has more than {VALUE_BYTES_MAX} bytes after interpolation"));
        }
    }
    replaced.push_str(rest);
    Ok(replaced)
}

/// Evaluates the expression inside `${…}`.
fn braced(inside: &str, variables: &Variables<'_>, depth: usize) -> Result<String, String> {
    let (name, operation) = inside.split_at(name_end(inside));
    if name.is_empty() {
        return Err(format!("`${{…}}` has no variable name: add it, or {LITERAL}"));
    }

    let colon = operation.starts_with(':');
    let value = variables(name);
    // With a colon, an empty variable is treated as not set.
    let set = value.filter(|value| !(colon && value.is_empty()));
    let mut other = operation.trim_start_matches(':').chars();
    let operator = other.next();
    let other = other.as_str();

    match operator {
        None if !colon => Ok(plain(name, variables)),
        Some('-') => match set {
            Some(value) => Ok(value),
            None => replace(other, variables, depth + 1),
        },
        Some('+') if set.is_some() => replace(other, variables, depth + 1),
        Some('+') => Ok(String::new()),
        Some('?') => match set {
            Some(value) => Ok(value),
            None => {
                let mut message = replace(other, variables, depth + 1)?;
                Unresolved::default().take_from_text(&mut message);
                let message = if message.is_empty() { "it has no value" } else { &message };
                Err(format!("the variable {name} is required: {message}"))
            }
        },
        Some(_) | None => {
            Err(format!("`${{…}}` has invalid syntax: use ${{NAME}} or ${{NAME:-default}}, or {LITERAL}"))
        }
    }
}

/// Returns the position of the brace that closes a `${` immediately before `text`. A default can contain pairs of
/// braces, as JSON does. If the braces do not match, the first one closes it.
fn closing(text: &str) -> Option<usize> {
    let mut open = 0_usize;
    for (at, character) in text.char_indices() {
        match character {
            '{' => open += 1,
            '}' if open == 0 => return Some(at),
            '}' => open -= 1,
            _ => {}
        }
    }
    text.find('}')
}

fn name_end(text: &str) -> usize {
    let is_name = |index: usize, character: char| {
        character == '_' || character.is_ascii_alphabetic() || (index > 0 && character.is_ascii_digit())
    };
    text.char_indices().find(|(index, character)| !is_name(*index, *character)).map_or(text.len(), |(index, _)| index)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(name: &str) -> Option<String> {
        match name {
            "TAG" => Some("2".into()),
            "EMPTY" => Some(String::new()),
            _ => None,
        }
    }

    fn replaced(text: &str) -> Result<String, String> {
        let mut replaced = replace(text, &given, 0)?;
        Unresolved::default().take_from_text(&mut replaced);
        Ok(replaced)
    }

    #[test]
    fn only_unset_variables_without_a_default_are_marked() {
        let mut file =
            serde_json::json!(["$NONE ${NONE} ${X:-$OTHER}", "$TAG $EMPTY ${X-1} ${X:-} ${X+$Y} ${TAG-$Y} $$X"]);
        values(&mut file, "", &given).unwrap();

        let mut found = Unresolved::default();
        found.take(&mut file);
        assert_eq!(found.errors(), [ComposeError::Unset(vec!["NONE".to_owned(), "OTHER".to_owned()])]);
    }

    #[test]
    fn all_variable_forms_are_substituted() {
        for (text, expected) in [
            ("web:$TAG", "web:2"),
            ("web:${TAG}", "web:2"),
            ("${NONE}", ""),
            ("${NONE:-1}", "1"),
            ("${EMPTY:-1}", "1"),
            ("${EMPTY-1}", ""),
            ("${NONE-1}", "1"),
            ("${TAG:+set}${EMPTY:+set}${EMPTY+set}", "setset"),
            ("${NONE:-${TAG:-3}-x}", "2-x"),
            ("${TAG:?needed}", "2"),
            ("$$TAG costs $$5", "$TAG costs $5"),
            ("$ 5 $(date) $1 ^a$", "$ 5 $(date) $1 ^a$"),
            ("${NONE:-{}}", "{}"),
            ("${TAG:-{a:{b:1}}}", "2"),
            ("${NONE:-{}", "{"),
        ] {
            assert_eq!(replaced(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_explain_invalid_variables() {
        for (text, part) in [
            ("${NONE:?say which}", "the variable NONE is required: say which"),
            ("${EMPTY:?}", "the variable EMPTY is required: it has no value"),
            ("${TAG", "has no closing brace"),
            ("${}", "has no variable name"),
            ("${TAG/x}", "has invalid syntax"),
        ] {
            let error = replaced(text).unwrap_err();
            assert!(error.contains(part) && !error.contains("TAG"), "{text}: {error}");
        }
    }

    #[test]
    fn deep_nesting_is_rejected() {
        let text = format!("{}x{}", "${NONE:-".repeat(20), "}".repeat(20));
        assert!(replaced(&text).unwrap_err().contains("nested"));
    }
}
