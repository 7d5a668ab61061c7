//! Reads a file or a small directory of the project.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use shoal_api::paths::clean;
use shoal_api::units::size;
use shoal_cluster::limits::{ATTACHMENTS_MAX, SECRET_BYTES_MAX};

use crate::commands::input;

/// The maximum number of entries that are visited below one path. This also ends a cycle of links.
const ENTRIES_MAX: usize = 1_000;
/// The files that only keep a directory in Git, or that a desktop leaves behind.
const LEFT_OUT: [&str; 4] = [".gitkeep", ".keep", ".gitignore", ".DS_Store"];

/// What the client's machine has at a path.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Local {
    #[default]
    Missing,
    Found(Contents),
    /// The reason why the path cannot be sent.
    Unsendable(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Contents {
    File(File),
    /// The files by their path inside the directory.
    Folder(BTreeMap<String, File>),
}

#[derive(PartialEq, Eq)]
pub(super) struct File {
    pub(super) bytes: Vec<u8>,
    pub(super) is_executable: bool,
}

impl fmt::Debug for File {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the contents, because they may be a key.
        formatter.debug_struct("File").finish_non_exhaustive()
    }
}

impl Contents {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::Folder(files) if files.is_empty())
    }
}

impl fmt::Display for Contents {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(file) => formatter.write_str(&size(file.bytes.len() as u64)),
            Self::Folder(files) => {
                let bytes: usize = files.values().map(|file| file.bytes.len()).sum();
                let noun = if files.len() == 1 { "file" } else { "files" };
                write!(formatter, "{} {noun}, {}", files.len(), size(bytes as u64))
            }
        }
    }
}

/// Reads a path that is relative to `project`, the directory of the first Compose file.
pub(super) fn read(relative: &str, project: &Path) -> Local {
    let path = &project.join(relative);
    if path.symlink_metadata().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
        return Local::Missing;
    }
    contents(path, relative, project).map_or_else(Local::Unsendable, Local::Found)
}

fn contents(path: &Path, relative: &str, project: &Path) -> Result<Contents, String> {
    // A link in a repository must not send a file of the user's home directory. Only `..` can leave the project.
    let project = project.canonicalize().map_err(|error| format!("the project cannot be read ({error})"))?;
    let allowed = [PathBuf::from(clean(&project.join(relative).to_string_lossy())), project];

    if !resolve(path, &allowed, "it")?.is_dir() {
        return file(path, "it").map(Contents::File);
    }

    let mut files = BTreeMap::new();
    let mut open = vec![PathBuf::new()];
    let mut visited = 0;
    while let Some(folder) = open.pop() {
        for entry in fs::read_dir(path.join(&folder)).map_err(|error| format!("it cannot be read ({error})"))? {
            let name = entry.map_err(|error| format!("it cannot be read ({error})"))?.file_name();
            let inside = folder.join(&name);
            let shown = inside.to_str().ok_or("the name of a file is not UTF-8")?;
            visited += 1;

            if resolve(&path.join(&inside), &allowed, shown)?.is_dir() {
                open.push(inside.clone());
            } else if !LEFT_OUT.iter().any(|left_out| name == *left_out) {
                files.insert(shown.to_owned(), file(&path.join(&inside), shown)?);
            }
            if files.len() > ATTACHMENTS_MAX || visited > ENTRIES_MAX {
                return Err(format!("it has more than {ATTACHMENTS_MAX} files"));
            }
        }
    }
    Ok(Contents::Folder(files))
}

fn resolve(path: &Path, allowed: &[PathBuf], shown: &str) -> Result<PathBuf, String> {
    let real = path.canonicalize().map_err(|error| format!("{shown} cannot be read ({error})"))?;
    if allowed.iter().any(|folder| real.starts_with(folder)) {
        Ok(real)
    } else {
        Err(format!("{shown} is a link that leaves the project"))
    }
}

fn file(path: &Path, shown: &str) -> Result<File, String> {
    let unreadable = |error: io::Error| format!("{shown} cannot be read ({error})");
    let metadata = path.metadata().map_err(unreadable)?;
    if !metadata.is_file() {
        return Err(format!("{shown} is not a regular file"));
    }

    match fs::File::open(path).and_then(|file| input::limited(file, SECRET_BYTES_MAX)).map_err(unreadable)? {
        None => Err(format!("{shown} has more than {SECRET_BYTES_MAX} bytes")),
        Some(bytes) if bytes.is_empty() => Err(format!("{shown} is an empty file")),
        Some(bytes) => Ok(File { bytes, is_executable: metadata.permissions().mode() & 0o111 != 0 }),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn folder_is_read_with_its_subfolders_and_links() {
        let project = tempfile::tempdir().unwrap();
        let site = project.path().join("site");
        assert_eq!(read("./site", project.path()), Local::Missing);

        fs::create_dir_all(site.join("css")).unwrap();
        fs::write(site.join("css/.gitkeep"), "").unwrap();
        assert_eq!(read("./site", project.path()), Local::Found(Contents::Folder(BTreeMap::new())));

        fs::write(project.path().join("shared.css"), "a").unwrap();
        symlink("../../shared.css", site.join("css/a.css")).unwrap();
        let file = File { bytes: b"a".to_vec(), is_executable: false };
        assert_eq!(
            read("./site", project.path()),
            Local::Found(Contents::Folder([("css/a.css".to_owned(), file)].into()))
        );
    }

    #[test]
    fn link_cannot_leave_the_project_in_the_middle_of_a_path() {
        let project = tempfile::tempdir().unwrap();
        symlink("/etc", project.path().join("keys")).unwrap();
        std::assert_matches!(read("./keys/passwd", project.path()), Local::Unsendable(_));
    }

    #[test]
    fn unusual_entries_are_named() {
        type Prepare = fn(&Path) -> io::Result<()>;
        let table: [(Prepare, &str); 5] = [
            (|site| symlink("/etc/passwd", site.join("a")), "a is a link that leaves the project"),
            (|site| symlink(".", site.join("a")), "a/a"),
            (|site| fs::write(site.join("a"), ""), "a is an empty file"),
            (|site| fs::write(site.join("a"), vec![1; SECRET_BYTES_MAX + 1]), "a has more than"),
            (|site| (0..70).try_for_each(|name| fs::write(site.join(name.to_string()), "a")), "more than 64 files"),
        ];
        for (prepare, expected) in table {
            let project = tempfile::tempdir().unwrap();
            let site = project.path().join("site");
            fs::create_dir(&site).unwrap();
            prepare(&site).unwrap();

            let local = read("./site", project.path());
            assert!(matches!(&local, Local::Unsendable(reason) if reason.contains(expected)), "{local:?}");
        }
    }
}
