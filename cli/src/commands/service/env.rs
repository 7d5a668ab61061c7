//! Reads variables from the command line and from the files of `--env-file`.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_compose::{ENV_FILE_BYTES_MAX, env_file};

use crate::commands::input;

/// Returns the variables of a file as `NAME=value`. As in Docker, a name without a value gets its value from this
/// process's environment, and is skipped if it is not set there.
pub(in crate::commands) fn of_file(path: &Path) -> anyhow::Result<Vec<String>> {
    let text = input::text(path, ENV_FILE_BYTES_MAX)?;
    let variables = env_file(&text);
    let variables = variables.map_err(|line| anyhow::anyhow!("{}: line {line} is not NAME=VALUE", path.display()))?;
    let entry = |(name, value): (String, Option<String>)| {
        let value = value.or_else(|| std::env::var(&name).ok())?;
        Some(format!("{name}={value}"))
    };
    Ok(variables.into_iter().filter_map(entry).collect())
}

/// Returns the last value of each `NAME[=VALUE]` entry. Names without a value are treated as in [`of_file`].
pub(in crate::commands) fn resolve(entries: &[String]) -> BTreeMap<String, String> {
    let pair = |entry: &String| match entry.split_once('=') {
        Some((name, value)) => Some((name.to_owned(), value.to_owned())),
        None => Some((entry.clone(), std::env::var(entry).ok()?)),
    };
    entries.iter().filter_map(pair).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bare_names_use_the_local_environment() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("web.env");
        std::fs::write(&file, "# what it needs\nA=1\nB=\"two words\"\nPATH\nSHOAL_NO_SUCH_VARIABLE\n").unwrap();
        let path = format!("PATH={}", std::env::var("PATH").unwrap());
        assert_eq!(of_file(&file).unwrap(), ["A=1", "B=\"two words\"", path.as_str()]);

        std::fs::write(&file, "A=1\ntwo words\n").unwrap();
        assert!(of_file(&file).unwrap_err().to_string().contains("line 2 is not NAME=VALUE"));
    }
}
