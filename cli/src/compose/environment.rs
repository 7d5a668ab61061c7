//! Builds the environment of a service from its `environment` and `env_file` keys.

use std::collections::HashMap;
use std::path::Path;

use super::ReadContext;
use super::tree::{ComposeError, Located, invalid};

/// Maximum size of an environment file.
pub const ENV_FILE_BYTES_MAX: usize = 1 << 20;

/// Reads the files of `env_file`. Each item is a path, or a map with the keys `path` and `required`.
pub(super) fn env_files(
    at: &Located<'_>,
    context: &ReadContext<'_>,
) -> Result<Vec<(String, Option<String>)>, ComposeError> {
    let mut variables = Vec::new();
    let items = if at.is_map() { vec![at.clone()] } else { at.items_or_one()? };
    for at in items {
        let mut path = None;
        let mut required = true;
        if at.is_map() {
            for (key, at) in at.entries()? {
                match key {
                    "path" => path = Some(at.text()?),
                    "required" => required = at.boolean()?,
                    _ => return Err(at.unknown()),
                }
            }
        } else {
            path = Some(at.text()?);
        }
        let path = path.ok_or_else(|| invalid(&at, "expected a key `path`"))?;

        match (context.read)(Path::new(&path), ENV_FILE_BYTES_MAX) {
            Ok(bytes) => {
                let text = shoal_api::text::decode(&bytes).map_err(|why| invalid(&at, format!("{path} {why}")))?;
                let read = env_file(&text);
                let read = read.map_err(|line| invalid(&at, format!("{path}: line {line} is not NAME=VALUE")))?;
                let plain = |value: String| unquoted(&value).to_owned();
                variables.extend(read.into_iter().map(|(name, value)| (name, value.map(plain))));
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !required => {}
            Err(error) => return Err(invalid(&at, format!("cannot read {path}: {error}"))),
        }
    }
    Ok(variables)
}

/// Parses lines of `NAME=VALUE` or `NAME`, and skips comments and empty lines. Values are returned verbatim.
///
/// # Errors
/// Returns the number of the first invalid line.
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

/// Removes the quotes around a value. Compose does this, but `docker service create --env-file` does not.
fn unquoted(value: &str) -> &str {
    let value = value.trim();
    let inside = |quote| value.strip_prefix(quote).and_then(|value| value.strip_suffix(quote));
    inside('"').or_else(|| inside('\'')).unwrap_or(value)
}

/// Returns the environment as a sorted list of `NAME=value`. If a name occurs twice, the later value wins.
///
/// A name without a value is looked up in `variables`. If it is not set there, an entry from a file is dropped. An
/// entry from `environment` is kept as a bare name, which unsets the image's variable of that name.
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
