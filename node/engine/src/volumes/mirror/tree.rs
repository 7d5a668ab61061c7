//! Walks a directory tree without following links, and builds a tree from the list of its entries.

use std::ffi::{CStr, CString, OsStr};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat};
use rustix::fs::{fstat, mkdirat, mknodat, openat, readlinkat, statat, symlinkat};
use rustix::io::Errno;

use super::Inode;
use super::attributes::Attributes;

/// Each level needs a descriptor. No path can name a deeper directory.
const DEPTH_MAX: usize = 2_048;

/// An entry that a walk has found. The top directory has the depth 0 and the name `.`.
pub(super) struct Found<'a> {
    directory: BorrowedFd<'a>,
    pub(super) name: &'a CStr,
    pub(super) depth: usize,
    pub(super) stat: Stat,
}

/// An entry in the list of a tree. It belongs to the last directory before it that has a lower depth.
pub(super) struct Entry {
    pub(super) depth: usize,
    pub(super) name: CString,
    pub(super) kind: Kind,
}

pub(super) enum Kind {
    File(Inode),
    Directory(Box<Attributes>),
    Link(CString, Box<Attributes>),
    /// A device with its number, a pipe or a socket.
    Special(u64, Box<Attributes>),
}

impl Found<'_> {
    pub(super) fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    /// Refers to the entry without opening it, which could trigger a device.
    pub(super) fn handle(&self) -> io::Result<OwnedFd> {
        Ok(openat(self.directory, self.name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
    }

    /// Opens a regular file. Fails if another kind of entry has taken its place.
    pub(super) fn open_file(&self) -> io::Result<File> {
        let handle = self.handle()?;
        if FileType::from_raw_mode(fstat(&handle)?.st_mode) != FileType::RegularFile {
            return Err(Errno::NOENT.into());
        }
        File::open(path_of(handle.as_fd()))
    }
}

impl Kind {
    /// Describes an entry that is not a regular file.
    pub(super) fn of_other(found: &Found<'_>) -> io::Result<Self> {
        let attributes = Box::new(Attributes::read(found.handle()?.as_fd(), &found.stat)?);
        Ok(match found.file_type() {
            FileType::Directory => Self::Directory(attributes),
            FileType::Symlink => Self::Link(readlinkat(found.directory, found.name, Vec::new())?, attributes),
            _ => Self::Special(found.stat.st_rdev, attributes),
        })
    }
}

/// Returns a path that leads to an open file, wherever it has been moved.
pub(super) fn path_of(file: BorrowedFd<'_>) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// Returns `true` if an entry was removed or replaced after it had been listed.
pub(super) fn is_replaced(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP))
}

/// Visits each entry, and each directory before its contents. An entry with a harmless error is skipped.
pub(super) fn walk(
    top: &Path,
    is_harmless: fn(&io::Error) -> bool,
    mut visit: impl FnMut(&Found<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut levels = vec![(open_top(top)?, vec![c".".to_owned()])];
    while let depth @ 1.. = levels.len() {
        let (directory, names) = &mut levels[depth - 1];
        let Some(name) = names.pop() else {
            levels.pop();
            continue;
        };

        match step(directory.as_fd(), &name, depth - 1, &mut visit) {
            Ok(below) => levels.extend(below),
            Err(error) if is_harmless(&error) => {}
            Err(error) if error.raw_os_error().is_none() => return Err(error),
            Err(error) => return Err(io::Error::new(error.kind(), format!("{name:?}: {error}"))),
        }
    }
    Ok(())
}

/// Visits one entry. For a directory, it returns the directory and its names.
fn step(
    directory: BorrowedFd<'_>,
    name: &CStr,
    depth: usize,
    visit: &mut impl FnMut(&Found<'_>) -> io::Result<()>,
) -> io::Result<Option<(OwnedFd, Vec<CString>)>> {
    let found = Found { directory, name, depth, stat: statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)? };
    visit(&found)?;
    if found.file_type() != FileType::Directory {
        return Ok(None);
    }
    if depth >= DEPTH_MAX {
        return Err(io::Error::other(format!("it has more than {DEPTH_MAX} levels of directories")));
    }

    let below = open_directory(directory, name)?;
    let mut names = Vec::new();
    for entry in Dir::read_from(&below)? {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            names.push(entry.file_name().to_owned());
        }
    }
    Ok(Some((below, names)))
}

/// Builds a tree in the empty directory `top`. `place` creates each regular file.
pub(super) fn build(
    top: &Path,
    entries: &[Entry],
    mut place: impl FnMut(Inode, BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    let mut levels: Vec<(OwnedFd, &Attributes)> = Vec::new();
    for Entry { depth, name, kind } in entries {
        leave(&mut levels, *depth)?;
        let Some((directory, _)) = levels.last() else {
            let Kind::Directory(attributes) = kind else { unreachable!("a list starts with its top directory") };
            levels.push((open_top(top)?, attributes));
            continue;
        };

        let directory = directory.as_fd();
        let path = path_of(directory).join(OsStr::from_bytes(name.to_bytes()));
        match kind {
            Kind::File(inode) => place(*inode, directory, name)?,
            Kind::Directory(attributes) => {
                mkdirat(directory, name, Mode::RWXU)?;
                levels.push((open_directory(directory, name)?, attributes));
            }
            Kind::Link(target, attributes) => {
                symlinkat(target, directory, name)?;
                attributes.apply(&path)?;
            }
            Kind::Special(device, attributes) => {
                mknodat(directory, name, FileType::from_raw_mode(attributes.mode), Mode::empty(), *device)?;
                attributes.apply(&path)?;
            }
        }
    }
    leave(&mut levels, 0)
}

/// Completes the directories at this depth and below. Their attributes come last, because a new entry changes the
/// time of its directory, and inherits its default ACL.
fn leave(levels: &mut Vec<(OwnedFd, &Attributes)>, depth: usize) -> io::Result<()> {
    for (directory, attributes) in levels.drain(depth..) {
        attributes.apply(&path_of(directory.as_fd()).join("."))?;
    }
    Ok(())
}

/// An operator may have replaced the top directory with a link to another disk.
fn open_top(top: &Path) -> io::Result<OwnedFd> {
    Ok(openat(CWD, top, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?)
}

fn open_directory(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<OwnedFd> {
    Ok(openat(parent, name, OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}
