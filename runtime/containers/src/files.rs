//! Reads the files of a container: their metadata, archives of them, and their differences from the image.
//!
//! The container may change its files at any time. The kernel resolves each requested path inside the container's
//! root, and everything below it is opened by descriptor without following links. All functions block.

mod archive;
mod changes;
mod walk;

use std::io::{self, Write};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use caps::CapSet;
use nix::errno::Errno;
use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};
use nix::unistd::{setfsgid, setfsuid};
use serde::{Deserialize, Serialize};

use self::archive::Archive;
pub use self::changes::{write_changes, write_layer};
use self::walk::Entry;
use crate::log::rfc3339;
use crate::rootfs::Root;
use crate::{ContainerSpec, user};

/// Maximum number of symbolic links in one path, as in the kernel.
const LINKS_MAX: usize = 40;

/// The file system of a container, with its volumes. See [`Runtime::files`](crate::Runtime::files).
#[derive(Debug)]
pub struct ContainerFiles {
    root: Root,
    /// The root file system without the mounts on it.
    layers: Root,
    /// Keeps the volumes mounted.
    _namespace: OwnedFd,
}

/// The metadata of a file, in the format of the Docker API.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PathStat {
    pub name: String,
    pub size: u64,
    /// The type and permissions, as Go's `fs.FileMode`.
    pub mode: u32,
    pub mtime: String,
    /// The absolute path that a symbolic link finally leads to. It is empty for other files.
    pub link_target: String,
}

impl ContainerFiles {
    pub(crate) fn new(spec: &ContainerSpec, [namespace, root, layers]: [OwnedFd; 3]) -> Self {
        let owner = spec.host_id(0);
        Self { root: Root::new(root, owner), layers: Root::new(layers, owner), _namespace: namespace }
    }

    /// Returns the root directory. Paths below it must be resolved with `RESOLVE_IN_ROOT`.
    #[must_use]
    pub fn root(&self) -> BorrowedFd<'_> {
        self.root.descriptor()
    }

    /// Returns the metadata of a file. A final symbolic link is followed only if the path ends in `/` or `/.`.
    pub fn stat(&self, path: &str) -> io::Result<PathStat> {
        let (path, name) = normalise(path);
        let metadata = self.open(&path)?.metadata;

        Ok(PathStat {
            name: name.to_owned(),
            size: metadata.len(),
            mode: go_mode(metadata.mode()),
            mtime: rfc3339(metadata.modified()?),
            link_target: if metadata.is_symlink() { self.resolve(&path)? } else { String::new() },
        })
    }

    /// Writes a tar archive of a file or directory. All names in it start with the last component of `path`.
    pub fn write_archive(&self, path: &str, out: impl Write) -> io::Result<()> {
        let (path, name) = normalise(path);
        let top = self.open(&path)?;
        let mut archive = Archive::new(out, self.root.owner);
        archive.append(Path::new(name), &top)?;

        let devices = (path == "/").then(|| Path::new(name).join("dev"));
        top.walk(Path::new(name), &mut |path, entry| {
            archive.append(path, entry)?;
            Ok(Some(path) != devices.as_deref())
        })?;
        archive.finish()
    }

    /// Writes a tar archive of the root file system, without the contents of volumes and other mounts.
    pub fn export(&self, out: impl Write) -> io::Result<()> {
        let mut archive = Archive::new(out, self.layers.owner);
        let top = Entry::new(self.layers.open_entry("/")?)?;
        top.walk(Path::new(""), &mut |path, entry| archive.append(path, entry).map(|()| true))?;
        archive.finish()
    }

    /// Checks that a path leads to a directory, and returns it as an absolute path.
    pub fn directory(&self, path: &str) -> io::Result<String> {
        let (path, _) = normalise(&format!("{path}/"));
        self.open(&path).map(|_| path)
    }

    /// Returns the UID and GID in the container of a user in the format of [`ContainerSpec::user`].
    pub fn user(&self, name: &str) -> Result<(u32, u32), String> {
        let user = user::resolve(name, &self.root.read_text("/etc/passwd"), &self.root.read_text("/etc/group"))?;
        Ok((user.uid, user.gid))
    }

    /// Makes the calling thread create files as the container's root user, with the usual umask. This cannot be
    /// undone, so the thread must not be used for other work afterwards.
    pub fn create_files_as_root(&self) -> io::Result<()> {
        unshare(CloneFlags::CLONE_FS)?;
        umask(Mode::from_bits_truncate(0o022));

        // ID-mapped volumes reject files of the host's root. Changing the IDs clears the file capabilities.
        let capabilities = caps::read(None, CapSet::Effective).map_err(io::Error::other)?;
        setfsgid(self.root.owner.into());
        setfsuid(self.root.owner.into());
        caps::set(None, CapSet::Effective, &capabilities).map_err(io::Error::other)
    }

    fn open(&self, path: &str) -> io::Result<Entry> {
        let entry = Entry::new(self.root.open_entry(path)?)?;
        if entry.belongs_to_kernel()? { Err(io::ErrorKind::NotFound.into()) } else { Ok(entry) }
    }

    /// Follows all symbolic links in a path. The result does not have to exist.
    fn resolve(&self, path: &str) -> io::Result<String> {
        let mut pending: Vec<String> = path.rsplit('/').map(str::to_owned).collect();
        let mut resolved = "/".to_owned();
        let mut links = 0;

        while let Some(name) = pending.pop() {
            let next = format!("/{}", components(&format!("{resolved}/{name}")).join("/"));
            let Some(link) = self.open(&next).ok().filter(|entry| entry.metadata.is_symlink()) else {
                resolved = next;
                continue;
            };

            links += 1;
            if links > LINKS_MAX {
                return Err(Errno::ELOOP.into());
            }
            let target = link.link_target()?;
            if Path::new(&target).is_absolute() {
                resolved.truncate(1);
            }
            pending.extend(target.to_string_lossy().rsplit('/').map(str::to_owned));
        }
        Ok(resolved)
    }
}

/// Splits a path into names. As in Docker, `..` removes the previous name even if that is a link.
fn components(path: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for name in path.split('/').filter(|name| !matches!(*name, "" | ".")) {
        if name == ".." {
            names.pop();
        } else {
            names.push(name);
        }
    }
    names
}

/// Returns the absolute form of a path, which ends in a slash if it must be a directory, and its name in an archive.
fn normalise(path: &str) -> (String, &str) {
    let names = components(path);
    let wants_contents = path.trim_end_matches('/').rsplit('/').next() == Some(".");
    let slash = if !names.is_empty() && (wants_contents || path.ends_with('/')) { "/" } else { "" };

    let name = if wants_contents { "." } else { names.last().copied().unwrap_or("/") };
    (format!("/{}{slash}", names.join("/")), name)
}

fn go_mode(mode: u32) -> u32 {
    let kind: u32 = match mode & libc::S_IFMT {
        libc::S_IFDIR => 1 << 31,
        libc::S_IFLNK => 1 << 27,
        libc::S_IFBLK => 1 << 26,
        libc::S_IFCHR => (1 << 26) | (1 << 21),
        libc::S_IFIFO => 1 << 25,
        libc::S_IFSOCK => 1 << 24,
        _ => 0,
    };

    let flag = |bit: u32, position: u32| u32::from(mode & bit != 0) << position;
    kind | flag(libc::S_ISUID, 23) | flag(libc::S_ISGID, 22) | flag(libc::S_ISVTX, 20) | (mode & 0o777)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_endings_keep_their_meaning() {
        for (path, absolute, name) in [
            ("a/b", "/a/b", "b"),
            ("/a//b/", "/a/b/", "b"),
            ("/a/.", "/a/", "."),
            ("../../a/../b", "/b", "b"),
            ("/", "/", "/"),
            (".", "/", "."),
        ] {
            assert_eq!(normalise(path), (absolute.to_owned(), name));
        }
    }
}
