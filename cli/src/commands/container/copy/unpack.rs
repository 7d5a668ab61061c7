//! Unpacks an archive from a container on this machine.
//!
//! The archive is untrusted. Each path is opened one component at a time without following symbolic links, and an
//! existing file is replaced instead of written to, so nothing outside the copy can change.

use std::ffi::OsStr;
use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, fchown};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use rustix::fs::{AtFlags, Mode, OFlags, linkat, mkdirat, openat, symlinkat, unlinkat};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType, Header};

/// The place of the copy.
pub(super) struct Destination {
    /// An existing directory.
    pub(super) directory: PathBuf,
    /// The name that every path in the archive starts with. It is empty for a container's root directory.
    pub(super) old_name: PathBuf,
    /// The name that replaces `old_name`. If it is empty, the contents go directly into `directory`.
    pub(super) name: PathBuf,
    pub(super) keep_owners: bool,
}

/// The flags for opening a directory to look up names in it. On Linux, this needs no read permission.
#[cfg(target_os = "linux")]
const SEARCH: OFlags = OFlags::PATH.union(OFlags::DIRECTORY);
#[cfg(not(target_os = "linux"))]
const SEARCH: OFlags = OFlags::DIRECTORY;

/// A directory that gets its mode and time after its contents have been written.
struct OpenDirectory {
    path: PathBuf,
    file: File,
    header: Header,
}

impl Destination {
    /// Unpacks an archive, and returns the number of device files that were skipped.
    pub(super) fn unpack(&self, archive: impl Read) -> anyhow::Result<u64> {
        let root = rustix::fs::open(&self.directory, SEARCH, Mode::empty());
        let root = root.with_context(|| format!("cannot open the directory {}", self.directory.display()))?;

        let mut archive = Archive::new(archive);
        let mut ancestors: Vec<OpenDirectory> = Vec::new();
        let mut skipped = 0;
        for entry in archive.entries()? {
            let mut entry = entry?;
            let path = self.rename(&entry.path()?)?;
            while let Some(done) = ancestors.pop_if(|directory| !path.starts_with(&directory.path)) {
                self.set_attributes(&done.file, &done.header)?;
            }

            let header = entry.header().clone();
            let cannot_write = || format!("cannot write {}", self.directory.join(&path).display());
            match header.entry_type() {
                EntryType::Char | EntryType::Block => skipped += 1,
                EntryType::Directory if path.as_os_str().is_empty() => {}
                EntryType::Directory => {
                    let file = create_directory(&root, &path).with_context(cannot_write)?;
                    ancestors.push(OpenDirectory { path, file, header });
                }
                _ => self.create_file(&root, &path, &mut entry).with_context(cannot_write)?,
            }
        }

        for done in ancestors.iter().rev() {
            self.set_attributes(&done.file, &done.header)?;
        }

        // A failed transfer can be reported after the archive's end marker.
        io::copy(&mut archive.into_inner(), &mut io::sink())?;
        Ok(skipped)
    }

    /// Converts a path in the archive to a path relative to the destination directory.
    fn rename(&self, path: &Path) -> anyhow::Result<PathBuf> {
        let outside = || format!("the archive contains {}, which is outside the requested path", path.display());
        ensure!(path.components().all(|part| part != Component::ParentDir), outside());

        let normal: PathBuf = path.components().filter(|part| matches!(part, Component::Normal(_))).collect();
        let rest = normal.strip_prefix(&self.old_name).ok().with_context(outside)?;
        Ok(self.name.iter().chain(rest).collect())
    }

    fn create_file(&self, root: &OwnedFd, path: &Path, entry: &mut Entry<'_, impl Read>) -> anyhow::Result<()> {
        let (parent, name) = open_parent(root, path)?;
        match unlinkat(&parent, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => return Err(error.into()),
        }

        let link = entry.link_name()?.map_or_default(|link| link.into_owned());
        let private = Mode::RUSR | Mode::WUSR;
        match entry.header().entry_type() {
            EntryType::Regular | EntryType::GNUSparse => {
                let mut file =
                    File::from(openat(&parent, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, private)?);
                let written = io::copy(entry, &mut file)?;
                ensure!(written == entry.size(), "the archive is incomplete");
                self.set_attributes(&file, entry.header())?;
            }
            #[cfg(target_os = "linux")]
            EntryType::Fifo => {
                rustix::fs::mknodat(&parent, name, rustix::fs::FileType::Fifo, private, 0)?;
                let pipe = openat(&parent, name, OFlags::NONBLOCK | OFlags::NOFOLLOW, Mode::empty())?;
                self.set_attributes(&File::from(pipe), entry.header())?;
            }
            EntryType::Symlink => symlinkat(&link, &parent, name)?,
            EntryType::Link => {
                let original = self.rename(&link)?;
                let (original_parent, original_name) = open_parent(root, &original)?;
                linkat(&original_parent, original_name, &parent, name, AtFlags::empty())?;
            }
            other => bail!("the file type {other:?} is not supported"),
        }
        Ok(())
    }

    fn set_attributes(&self, file: &File, header: &Header) -> anyhow::Result<()> {
        if self.keep_owners {
            let user = u32::try_from(header.uid()?)?;
            let group = u32::try_from(header.gid()?)?;
            fchown(file, Some(user), Some(group)).context("cannot keep a file's owner: --archive requires root")?;
        }

        // With a new owner, a setuid program from the container would run as the user who copied it.
        let mask = if self.keep_owners { 0o7777 } else { 0o1777 };
        file.set_permissions(Permissions::from_mode(header.mode()? & mask))?;

        if let Some(modified) = UNIX_EPOCH.checked_add(Duration::from_secs(header.mtime()?)) {
            file.set_modified(modified)?;
        }
        Ok(())
    }
}

/// Opens the directory that contains `path`, and returns it with the last component of the path.
fn open_parent<'a>(root: &OwnedFd, path: &'a Path) -> anyhow::Result<(OwnedFd, &'a OsStr)> {
    let mut components = path.iter();
    let name = components.next_back().context("a file in the archive has no name")?;

    let mut parent = root.try_clone()?;
    for component in components {
        parent = openat(&parent, component, SEARCH | OFlags::NOFOLLOW, Mode::empty())?;
    }
    Ok((parent, name))
}

fn create_directory(root: &OwnedFd, path: &Path) -> anyhow::Result<File> {
    let (parent, name) = open_parent(root, path)?;
    match mkdirat(&parent, name, Mode::RWXU) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(error) => return Err(error.into()),
    }
    Ok(File::from(openat(&parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Unpacks the directory `data` with these entries (type, path and link target) as `copy`.
    fn unpack(directory: &Path, entries: &[(EntryType, &str, &str)]) -> anyhow::Result<u64> {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, path, link) in [(EntryType::Directory, "data", "")].iter().chain(entries) {
            let mut header = Header::new_gnu();
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
            header.set_entry_type(*kind);
            header.set_mode(0o755);
            header.set_size(0);
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }

        let directory = directory.to_owned();
        let destination = Destination { directory, old_name: "data".into(), name: "copy".into(), keep_owners: false };
        destination.unpack(builder.into_inner().unwrap().as_slice())
    }

    #[test]
    fn nothing_outside_the_copy_changes() {
        use EntryType::{Directory, Link, Regular, Symlink};

        for (entries, is_accepted) in [
            (vec![(Regular, "data/../other", "")], false),
            (vec![(Regular, "other", "")], false),
            (vec![(Link, "data/link", "other")], false),
            (vec![(Symlink, "data/up", ".."), (Regular, "data/up/other", "")], false),
            (vec![(Symlink, "data/up", ".."), (Directory, "data/up", "")], false),
            (vec![(Symlink, "data/up", ".."), (Link, "data/link", "data/up/other")], false),
            (vec![(Symlink, "data/file", "../other"), (Regular, "data/file", "")], true),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let other = directory.path().join("other");
            fs::write(&other, "unchanged").unwrap();

            assert_eq!(unpack(directory.path(), &entries).is_ok(), is_accepted, "{entries:?}");
            assert_eq!(fs::read_to_string(&other).unwrap(), "unchanged", "{entries:?}");
        }
    }
}
