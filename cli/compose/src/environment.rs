//! Builds the environment of a service from its `environment` and `env_file` keys.

use std::collections::HashMap;
use std::path::Path;

use super::dotenv;
use super::service::ServiceContext;
use super::tree::{ComposeError, Located, invalid};

/// Maximum size of an environment file.
pub const ENV_FILE_BYTES_MAX: usize = 1 << 20;

/// One item of `env_file`.
struct Source {
    path: String,
    required: bool,
    /// Values are used verbatim, as by `docker run --env-file`.
    is_raw: bool,
}

/// Reads the files of a service's `env_file`. Ambiguous values have marks, because `environment` may override them.
pub(super) fn env_files(
    service: &str,
    at: &Located<'_>,
    scope: &mut ServiceContext<'_, '_>,
) -> Result<Vec<(String, Option<String>)>, ComposeError> {
    let context = scope.context;
    let mut variables: Vec<(String, Option<String>)> = Vec::new();
    let items = if at.is_map() { vec![at.clone()] } else { at.items_or_one()? };

    for at in items {
        let Source { path, required, is_raw } = source(&at)?;
        let bytes = match (context.read)(Path::new(&path), ENV_FILE_BYTES_MAX) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && !required => continue,
            Err(error) => return Err(invalid(&at, format!("cannot read {path}: {error}"))),
        };
        let text = shoal_api::text::decode(&bytes).map_err(|why| invalid(&at, format!("{path} {why}")))?;
        let bad_line = |line| invalid(&at, format!("{path}: line {line} is not NAME=VALUE"));
        if is_raw {
            variables.extend(env_file(&text).map_err(bad_line)?);
            continue;
        }

        let earlier: HashMap<_, _> = variables.iter().cloned().collect();
        let look_up = |name: &str| earlier.get(name).cloned().flatten();
        for entry in dotenv::parse_after(&text, context.variables, &look_up).map_err(bad_line)? {
            if let (Some(value), Some(verbatim)) = (&entry.value, entry.verbatim) {
                scope.docker_readings.add(&context.scoped(service), entry.name, value, verbatim);
            }
            variables.push((entry.name.to_owned(), entry.marked_value(Path::new(&path))));
        }
    }
    Ok(variables)
}

/// Reads a path, or a map with the keys `path`, `required` and `format`.
fn source(at: &Located<'_>) -> Result<Source, ComposeError> {
    if !at.is_map() {
        return Ok(Source { path: at.text()?, required: true, is_raw: false });
    }

    let mut path = None;
    let mut required = true;
    let mut is_raw = false;
    for (key, at) in at.entries()? {
        match key {
            "path" => path = Some(at.text()?),
            "required" => required = at.boolean()?,
            "format" if at.text()? == "raw" => is_raw = true,
            "format" => return Err(invalid(&at, "expected raw, or no format")),
            _ => return Err(at.unknown()),
        }
    }
    Ok(Source { path: path.ok_or_else(|| invalid(at, "expected a key `path`"))?, required, is_raw })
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
        let line = line.trim_prefix("export ");

        let (name, value) = line.split_once('=').map_or((line, None), |(name, value)| (name, Some(value)));
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(index + 1);
        }
        variables.push((name.to_owned(), value.map(str::to_owned)));
    }
    Ok(variables)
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
