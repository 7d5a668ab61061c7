//! The secrets and configs that are mounted into a task's container as files.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::container::is_path;
use crate::id::ObjectId;
use crate::intent::model::object::{DataKind, ObjectName};
use crate::limits::ATTACHMENTS_MAX;

/// The directory for secrets whose target is a relative path.
const SECRETS_FOLDER: &str = "/run/secrets/";

/// The container label that names a reload signal. When the data of a mounted secret or config changes, the container
/// receives this signal instead of being replaced.
pub const RELOAD_LABEL: &str = "shoal.reload-signal";

/// A secret or config that is mounted as a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileMount {
    pub kind: DataKind,
    /// Identifies the secret or config even if its name is reused later.
    pub id: ObjectId,
    /// The name of the secret or config when the spec was written.
    pub name: ObjectName,
    /// An absolute path, or a path relative to `/run/secrets` for secrets and to `/` for configs.
    pub target: String,
    pub uid: u32,
    pub gid: u32,
    /// The file mode, from 0 to 0o7777.
    pub mode: u32,
}

impl FileMount {
    /// Returns the absolute path of the file in the container.
    pub fn path(&self) -> String {
        if self.target.starts_with('/') {
            return self.target.clone();
        }

        match self.kind {
            DataKind::Secret => format!("{SECRETS_FOLDER}{}", self.target),
            DataKind::Config => format!("/{}", self.target),
        }
    }
}

/// Validates paths and modes, and checks that no two files have the same path.
pub(super) fn check(files: &[FileMount]) -> Result<(), SpecError> {
    if files.len() > ATTACHMENTS_MAX {
        let reason = format!("too many ({}); a service may have at most {ATTACHMENTS_MAX}", files.len());
        return Err(SpecError::Option { what: "secrets and configs", reason });
    }

    let mut paths = BTreeSet::new();
    for file in files {
        let bad = |reason: &str| {
            let reason = format!("{}: {reason}", file.target.chars().take(256).collect::<String>());
            Err(SpecError::Option { what: file.kind.word(), reason })
        };

        let path = file.path();
        if file.target.is_empty() || !is_path(&path) || path.ends_with('/') {
            return bad("the target is not a valid file path");
        }
        if file.mode > 0o7777 {
            return bad("the mode must be at most 7777");
        }
        if !paths.insert(path) {
            return bad("two secrets or configs have the same target");
        }
    }

    Ok(())
}

/// Returns an upper bound on the size of the mounts' text, in bytes.
pub(super) fn weight(files: &[FileMount]) -> usize {
    files.iter().map(|file| file.name.as_str().len() + file.target.len() + 48).sum()
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    fn file(kind: DataKind, target: &str) -> FileMount {
        let name = ObjectName::new("it").unwrap();
        FileMount { kind, id: ObjectId([1; 16]), name, target: target.to_string(), uid: 0, gid: 0, mode: 0o444 }
    }

    #[test]
    fn targets_are_resolved_and_validated() {
        assert_eq!(file(DataKind::Secret, "key").path(), "/run/secrets/key");
        assert_eq!(file(DataKind::Secret, "/etc/key").path(), "/etc/key");
        assert_eq!(file(DataKind::Config, "app.conf").path(), "/app.conf");

        for bad in ["", "/", "../a", "a/../b", "/a/", "a\0"] {
            assert!(check(&[file(DataKind::Secret, bad)]).is_err(), "{bad:?}");
        }

        let one = file(DataKind::Secret, "a");
        let other = file(DataKind::Config, "/run/secrets/a");
        assert!(check(&[one.clone(), file(DataKind::Config, "a")]).is_ok());
        assert!(check(&[one.clone(), other]).unwrap_err().to_string().contains("two secrets"));
        assert!(check(&[FileMount { mode: 0o10000, ..one }]).is_err());
    }
}
