//! Rejects the instructions that the installed buildah would misread or run unsafely.
//!
//! Old versions of buildah resolve the source of `RUN --mount` on the host, so a link in the context or in an image
//! would expose the host's files. These versions may use a mount only if its source can be checked in advance.

use std::path::Path;

use super::buildah::Version;
use super::context;
use crate::dockerfile::Instruction;

/// The first version that supports here-documents.
const HEREDOCS: Version = Version(1, 33);
/// The first version that is trusted to confine the sources of mounts.
const CONFINED_MOUNTS: Version = Version(1, 39);

pub(super) fn instruction(instruction: &Instruction, version: Version, context: &Path) -> Result<(), String> {
    if !instruction.heredocs.is_empty() && version < HEREDOCS {
        return Err(too_old("a here-document", HEREDOCS, version));
    }

    match instruction.keyword {
        "ONBUILD" => trigger(&instruction.arguments, version),
        "RUN" if version < CONFINED_MOUNTS => {
            let feature = instruction.flags.iter().find_map(|flag| unconfined(flag, context));
            feature.map_or(Ok(()), |feature| Err(too_old(feature, CONFINED_MOUNTS, version)))
        }
        _ => Ok(()),
    }
}

/// Checks the text of an `ONBUILD` trigger.
pub(super) fn trigger(text: &str, version: Version) -> Result<(), String> {
    let mut words = text.split_whitespace();
    let is_run = words.next().is_some_and(|keyword| keyword.eq_ignore_ascii_case("RUN"));
    let has_flag = words.next().is_some_and(|word| word.starts_with("--"));
    // buildah joins the triggers with line breaks, so several lines can form another instruction.
    let spans_lines = text.contains('\n') || text.trim_end().ends_with(['\\', '`']);

    if version < CONFINED_MOUNTS && (is_run && has_flag || spans_lines) {
        return Err(too_old("an ONBUILD trigger with RUN flags or several lines", CONFINED_MOUNTS, version));
    }
    Ok(())
}

/// Describes why a flag of `RUN` could reach the host's files. Returns `None` if the flag is safe.
fn unconfined(flag: &str, context: &Path) -> Option<&'static str> {
    if flag.contains(['$', '"', '\'', '\\', '`']) || !flag.is_ascii() {
        return Some("a flag with variables, quotes or non-ASCII characters");
    }
    if flag.contains("..") {
        return Some("a mount with .. in a path");
    }

    let options = flag.strip_prefix("--mount=")?.split(',');
    let options: Vec<(&str, &str)> = options.map(|option| option.split_once('=').unwrap_or((option, ""))).collect();
    let has = |wanted: &str| options.iter().any(|(name, _)| *name == wanted);
    let is_bind = !has("type") || options.contains(&("type", "bind"));

    // A writable mount could add links to the context after this check.
    if is_bind && (has("rw") || has("readwrite")) {
        return Some("a writable bind mount");
    }

    let sources = options.iter().filter(|(name, _)| matches!(*name, "src" | "source"));
    for source in sources.map(|(_, source)| source.trim_matches('/')).filter(|source| !matches!(*source, "" | ".")) {
        if has("from") || !is_bind {
            return Some("mounting a path from a stage, an image or a cache");
        }
        if context::resolve(context, source).is_none() {
            return Some("mounting a path that is not in the build context");
        }
    }
    None
}

fn too_old(feature: &str, needed: Version, found: Version) -> String {
    format!("{feature} requires buildah {needed} or newer, but {}", found.upgrade_advice())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_checked_mounts_are_allowed() {
        let context = tempfile::tempdir().unwrap();
        std::fs::write(context.path().join("file"), "").unwrap();
        std::os::unix::fs::symlink("..", context.path().join("link")).unwrap();
        let is_allowed = |mount: &str| unconfined(&format!("--mount={mount},dst=/m"), context.path()).is_none();

        for mount in ["type=cache,id=a,rw", "type=bind", "type=bind,source=/file", "type=bind,from=a,src=/"] {
            assert!(is_allowed(mount), "{mount}");
        }
        for mount in ["type=cache,id=../a", "type=bind,rw", "src=link", "from=a,src=file", "src=$A"] {
            assert!(!is_allowed(mount), "{mount}");
        }
    }

    #[test]
    fn triggers_cannot_mount_with_old_versions() {
        assert!(trigger("RUN make --quiet", Version(1, 28)).is_ok());
        assert!(trigger("run --mount=src=link,dst=/m true", Version(1, 28)).is_err());
        assert!(trigger("RUN --mount=src=link,dst=/m true", CONFINED_MOUNTS).is_ok());
    }
}
