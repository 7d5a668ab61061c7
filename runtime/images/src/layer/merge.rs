//! Extracts an archive into the files of a container, as `docker cp` does.
//!
//! The container may change its files meanwhile. The kernel therefore resolves each parent directory inside the
//! container's root, and all later steps use that descriptor and a single name, without following links.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timestamps, Uid, chmod, chownat, fstat, futimens, linkat,
    mkdirat, mknodat, openat, openat2, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::path::LayerPath;
use super::{LayerError, copy_body, copy_sparse, metadata, next_entry};
use crate::compression::Decoder;
use crate::limits::Limits;
use crate::tar_stream::{Entry, Kind, TarLimits, TarStream};

/// Maximum attempts for one lookup. A path with `..` fails with `EAGAIN` after any concurrent rename or mount.
const LOOKUPS_MAX: usize = 1000;
const NO_FOLLOW: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// A directory in a container that receives the contents of an archive.
#[derive(Clone, Copy, Debug)]
pub struct Destination<'a> {
    /// The container's root directory. No path or link leads outside it.
    pub root: BorrowedFd<'a>,
    /// The path of an existing directory in the container.
    pub directory: &'a Path,
    /// The UID and GID that replace the owners in the archive.
    pub owner: Option<(u32, u32)>,
    /// The host ID of the container's root user, which is added to all IDs.
    pub first_id: u32,
    /// Whether it is an error to replace a directory with another type of file, or the reverse.
    pub keeps_types: bool,
}

/// A directory whose modification time is set after its contents have been written.
struct OpenDirectory {
    path: LayerPath,
    directory: OwnedFd,
    times: Timestamps,
}

impl Destination<'_> {
    /// Extracts a tar archive, which may be compressed. After an error, the earlier entries remain.
    pub fn extract(&self, archive: impl Read, limits: &Limits) -> Result<(), LayerError> {
        let tar_limits = TarLimits {
            entries_max: limits.layer_entries_max,
            bytes_max: limits.archive_bytes_max,
            path_bytes_max: limits.layer_path_bytes_max,
            extension_bytes_max: limits.extension_bytes_max,
        };
        let mut stream = TarStream::new(Decoder::new(archive)?, tar_limits);
        let mut parents: Vec<OpenDirectory> = Vec::new();

        while let Some(mut entry) = next_entry(&mut stream)? {
            let path = LayerPath::parse(&entry.path, limits.layer_depth_max)?;
            // The destination itself keeps its owner and mode.
            let Some((parent, name)) = path.split() else { continue };
            while let Some(left) = parents.pop_if(|open| !parent.as_path().starts_with(open.path.as_path())) {
                left.finish()?;
            }

            let failed = |error: io::Error| path.error(error);
            self.choose_owner(&mut entry).map_err(failed)?;
            if matches!(entry.kind, Kind::CharDevice | Kind::BlockDevice) {
                return Err(failed(invalid("device nodes cannot be copied into a container; use --device")));
            }
            let parent = self.create_parents(&parent).map_err(failed)?;
            self.make_room(&parent, name, entry.kind, limits.layer_depth_max).map_err(failed)?;

            match entry.kind {
                Kind::Directory => {
                    let directory = create_directory(&parent, name, &entry).map_err(failed)?;
                    parents.push(OpenDirectory { path, directory, times: times(&entry) });
                }
                Kind::File => {
                    let mut file = create_file(&parent, name).map_err(failed)?;
                    match &entry.sparse {
                        Some(sparse) => copy_sparse(&mut stream, &mut file, &path, sparse)?,
                        None => copy_body(&mut stream, &mut file, &path, entry.size_bytes)?,
                    }
                    metadata::apply(&file, &entry).map_err(failed)?;
                    futimens(&file, &times(&entry)).map_err(|errno| path.error(errno))?;
                }
                Kind::HardLink => {
                    let target = LayerPath::parse(&entry.link, limits.layer_depth_max)?;
                    self.link(&target, &parent, name).map_err(failed)?;
                }
                _ => create_special(&parent, name, &entry).map_err(failed)?,
            }
        }

        parents.into_iter().try_for_each(OpenDirectory::finish)
    }

    fn choose_owner(&self, entry: &mut Entry) -> io::Result<()> {
        let on_host = |id: u32| {
            let is_mapped = self.first_id == 0 || id <= u32::from(u16::MAX);
            let shifted = id.checked_add(self.first_id).filter(|id| is_mapped && *id != u32::MAX);
            shifted.ok_or_else(|| invalid("its owner is outside the container's range of IDs"))
        };

        let (uid, gid) = self.owner.unwrap_or((entry.uid, entry.gid));
        entry.uid = on_host(uid)?;
        entry.gid = on_host(gid)?;
        Ok(())
    }

    fn open_directory(&self, path: &LayerPath) -> Result<OwnedFd, Errno> {
        let path = self.directory.join(path.as_path());
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;

        for _ in 0..LOOKUPS_MAX {
            match openat2(self.root, &path, flags, Mode::empty(), ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS) {
                Err(Errno::AGAIN) => {}
                result => return result,
            }
        }
        Err(Errno::AGAIN)
    }

    /// Opens a directory, and creates it first if the archive had no entry for it.
    fn create_parents(&self, path: &LayerPath) -> io::Result<OwnedFd> {
        match (self.open_directory(path), path.split()) {
            (Err(Errno::NOENT), Some((parent, name))) => {
                match mkdirat(self.create_parents(&parent)?, name, metadata::mode(0o755)) {
                    Ok(()) | Err(Errno::EXIST) => Ok(self.open_directory(path)?),
                    Err(errno) => Err(errno.into()),
                }
            }
            (opened, _) => Ok(opened?),
        }
    }

    /// Removes the file that an entry replaces. Two directories are merged instead.
    fn make_room(&self, parent: &OwnedFd, name: &OsStr, kind: Kind, depth_max: usize) -> io::Result<()> {
        let is_directory = match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => return Ok(()),
            found => FileType::from_raw_mode(found?.st_mode) == FileType::Directory,
        };

        match (is_directory, kind == Kind::Directory) {
            (true, true) => Ok(()),
            (true, false) if self.keeps_types => Err(invalid("cannot overwrite directory with non-directory")),
            (false, true) if self.keeps_types => Err(invalid("cannot overwrite non-directory with directory")),
            _ => remove(parent.as_fd(), name, depth_max),
        }
    }

    fn link(&self, target: &LayerPath, parent: &OwnedFd, name: &OsStr) -> io::Result<()> {
        let (directory, target) = target.split().ok_or_else(|| invalid("a hard link cannot point to a directory"))?;
        Ok(linkat(self.open_directory(&directory)?, target, parent, name, AtFlags::empty())?)
    }
}

impl OpenDirectory {
    fn finish(self) -> Result<(), LayerError> {
        futimens(&self.directory, &self.times).map_err(|errno| self.path.error(errno))
    }
}

fn remove(parent: BorrowedFd<'_>, name: &OsStr, depth_left: usize) -> io::Result<()> {
    // The kernel protects only the mount points of the caller's namespace. It would detach the container's mount.
    let file = match openat2(parent, name, OFlags::PATH | NO_FOLLOW, Mode::empty(), ResolveFlags::NO_XDEV) {
        Err(Errno::XDEV) => return Err(invalid("a mount point cannot be replaced")),
        Err(Errno::NOENT) => return Ok(()),
        opened => File::from(opened?),
    };
    if !file.metadata()?.is_dir() {
        return Ok(unlinkat(parent, name, AtFlags::empty())?);
    }

    let depth_left = depth_left.checked_sub(1).ok_or_else(|| invalid("the existing directory is nested too deeply"))?;
    for child in fs::read_dir(path_of(&file))? {
        remove(file.as_fd(), &child?.file_name(), depth_left)?;
    }
    Ok(unlinkat(parent, name, AtFlags::REMOVEDIR)?)
}

fn create_file(parent: &OwnedFd, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | NO_FOLLOW;
    Ok(openat(parent, name, flags, metadata::mode(0o600))?.into())
}

fn create_directory(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> io::Result<OwnedFd> {
    match mkdirat(parent, name, metadata::mode(0o700)) {
        Ok(()) | Err(Errno::EXIST) => {}
        Err(errno) => return Err(errno.into()),
    }

    let directory = openat(parent, name, OFlags::DIRECTORY | NO_FOLLOW, Mode::empty())?;
    metadata::apply(&directory, entry)?;
    Ok(directory)
}

/// Creates a symbolic link or a FIFO.
fn create_special(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> io::Result<()> {
    let kind = if entry.kind == Kind::Symlink { FileType::Symlink } else { FileType::Fifo };
    match kind {
        FileType::Symlink => symlinkat(entry.link.as_slice(), parent, name)?,
        _ => mknodat(parent, name, kind, metadata::mode(0o600), 0)?,
    }

    let file = openat(parent, name, OFlags::PATH | NO_FOLLOW, Mode::empty())?;
    if FileType::from_raw_mode(fstat(&file)?.st_mode) != kind {
        return Err(io::Error::other("the container has replaced the file"));
    }

    chownat(&file, "", Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)), AtFlags::EMPTY_PATH)?;
    if kind == FileType::Fifo {
        chmod(path_of(&file), metadata::mode(entry.mode))?;
    }
    Ok(utimensat(parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?)
}

fn path_of(file: &impl AsRawFd) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

fn times(entry: &Entry) -> Timestamps {
    metadata::times(entry.mtime_s, entry.mtime_ns)
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}
