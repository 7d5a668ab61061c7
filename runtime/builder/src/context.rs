//! Reads the Dockerfile from an unpacked build context. No other process uses the context at this point.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use glob::{MatchOptions, Pattern};

/// Maximum size of a Dockerfile or an ignore file.
const FILE_BYTES_MAX: u64 = 1 << 20;
const IGNORE_FILE: &str = ".dockerignore";

/// Returns the text of the Dockerfile.
///
/// Clients send the Dockerfile and `.dockerignore` even if they are ignored. They are removed from the context in that
/// case, so that `COPY` does not see them.
pub(super) fn take_dockerfile(context: &Path, name: Option<&str>) -> Result<String> {
    let name = match name.unwrap_or("Dockerfile") {
        "Dockerfile" if resolve(context, "Dockerfile").is_none() && resolve(context, "dockerfile").is_some() => {
            "dockerfile"
        }
        name => name.trim_start_matches('/'),
    };
    let text = read(context, name)?.with_context(|| format!("Cannot locate specified Dockerfile: {name:.200}"))?;

    let patterns = read(context, IGNORE_FILE)?.unwrap_or_default();
    for file in [name, IGNORE_FILE].map(Path::new) {
        if is_ignored(file, &patterns)
            && let Some(directory) = file.parent().and_then(|parent| resolve(context, parent))
            && let Some(name) = file.file_name()
        {
            fs::remove_file(directory.join(name))?;
        }
    }
    Ok(text)
}

/// Follows all links in a relative path. Returns `None` if the result does not exist or is outside the context.
pub(super) fn resolve(context: &Path, path: impl AsRef<Path>) -> Option<PathBuf> {
    let context = context.canonicalize().ok()?;
    context.join(path).canonicalize().ok().filter(|resolved| resolved.starts_with(&context))
}

/// Reads a regular file. Returns `None` if the context has no such file.
fn read(context: &Path, name: &str) -> Result<Option<String>> {
    let Some(path) = resolve(context, name).filter(|path| path.is_file()) else { return Ok(None) };

    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(bytes.len() as u64 <= FILE_BYTES_MAX, "{name:.200} is larger than {FILE_BYTES_MAX} bytes");
    Ok(Some(String::from_utf8_lossy(&bytes).into_owned()))
}

/// Returns `true` if the last pattern that matches a file or one of its directories is not an exception.
fn is_ignored(file: &Path, patterns: &str) -> bool {
    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
    let file = relative(file);
    let matches = |line: &&str| {
        let pattern = relative(Path::new(line.trim_start_matches('!').trim()));
        let mut paths = file.ancestors().filter(|path| !path.as_os_str().is_empty());
        Pattern::new(&pattern.to_string_lossy())
            .is_ok_and(|pattern| paths.any(|path| pattern.matches_path_with(path, options)))
    };

    let mut lines = patterns.lines().filter(|line| !line.starts_with('#')).map(str::trim);
    lines.rfind(matches).is_some_and(|line| !line.starts_with('!'))
}

fn relative(path: &Path) -> PathBuf {
    path.components().filter(|part| !matches!(part, Component::RootDir | Component::CurDir)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_matching_pattern_decides() {
        let file = Path::new("./docker/Dockerfile");
        for patterns in ["*", " /docker/ ", "**/Dockerfile", "!docker\ndocker/D*"] {
            assert!(is_ignored(file, patterns), "{patterns}");
        }
        for patterns in ["\n \n", "Dockerfile", "#*", "*\n! docker"] {
            assert!(!is_ignored(file, patterns), "{patterns}");
        }
    }
}
