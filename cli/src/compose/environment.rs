//! The environment of a service: its own variables, and those of environment files.

use std::collections::HashMap;
use std::path::Path;

use super::Surroundings;
use super::tree::{At, ComposeError, wrong};

/// Longest environment file in bytes.
pub const ENV_FILE_BYTES_MAX: usize = 1 << 20;

/// Reads environment files, each a path or a map with `path`, `required` and `format`.
pub(super) fn env_files(
    at: &At<'_>,
    surroundings: &Surroundings<'_>,
) -> Result<Vec<(String, Option<String>)>, ComposeError> {
    let mut variables = Vec::new();
    for at in if at.is_map() { vec![at.clone()] } else { at.items_or_one()? } {
        let (mut path, mut required) = (None, true);
        if at.is_map() {
            for (key, at) in at.entries()? {
                match key {
                    "path" => path = Some(at.text()?),
                    "required" => required = at.truth()?,
                    _ => return Err(at.unknown()),
                }
            }
        } else {
            path = Some(at.text()?);
        }
        let path = path.ok_or_else(|| wrong(&at, "expected a key `path`"))?;
        match (surroundings.read)(Path::new(&path), ENV_FILE_BYTES_MAX) {
            Ok(bytes) => {
                let text = shoal_api::text::decode(&bytes).map_err(|why| wrong(&at, format!("{path} {why}")))?;
                let read = env_file(&text);
                let read = read.map_err(|line| wrong(&at, format!("{path}: line {line} is not NAME=VALUE")))?;
                let plain = |value: String| unquoted(&value).to_owned();
                variables.extend(read.into_iter().map(|(name, value)| (name, value.map(plain))));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !required => {}
            Err(error) => return Err(wrong(&at, format!("cannot read {path}: {error}"))),
        }
    }
    Ok(variables)
}

/// Reads lines of `NAME=VALUE` or `NAME`, comments and empty lines aside. Values are as they are written.
///
/// # Errors
/// The number of the line that is neither.
pub fn env_file(text: &str) -> Result<Vec<(String, Option<String>)>, usize> {
    let mut variables = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim_start();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let line = line.strip_prefix("export ").unwrap_or(line);
        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value)));
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(index + 1);
        }
        variables.push((name.to_owned(), value.map(str::to_owned)));
    }
    Ok(variables)
}

/// Returns a value without quotes around it, which Compose takes off and `docker service create --env-file` does not.
fn unquoted(value: &str) -> &str {
    let value = value.trim();
    let inside = |quote| value.strip_prefix(quote).and_then(|value| value.strip_suffix(quote));
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

/// Returns the environment as `NAME=value`, in order of name; the later of two equal names counts. A name without a
/// value takes the one it has here. If it has none, it is left out of a file; as the service's own it stays a name
/// alone, which takes the image's variable away.
pub(super) fn environment(
    files: Vec<(String, Option<String>)>,
    own: Vec<(String, Option<String>)>,
    variables: &dyn Fn(&str) -> Option<String>,
) -> Vec<String> {
    let valued = |(name, value): (String, Option<String>)| {
        let value = value.or_else(|| variables(&name));
        (name, value)
    };
    let files = files.into_iter().map(valued).filter(|(_, value)| value.is_some());
    let named: HashMap<String, Option<String>> = files.chain(own.into_iter().map(valued)).collect();
    let entry = |(name, value): (String, Option<String>)| match value {
        Some(value) => format!("{name}={value}"),
        None => name,
    };
    let mut environment: Vec<String> = named.into_iter().map(entry).collect();
    environment.sort_unstable();
    environment
}
