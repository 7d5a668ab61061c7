//! Creates the files, links, devices and whiteouts of a layer that is being unpacked.
//!
//! Parent directories are opened with `openat2` and confined to the root. The last path component is passed only to
//! calls that do not follow links. A link created by one entry therefore cannot lead a later entry out of the tree.
//! No other process writes to the tree during unpacking.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::{Path, PathBuf},
};

use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, Uid, XattrFlags, chmodat, chownat, fsetxattr,
        futimens, linkat, makedev, mkdirat, mknodat, openat, openat2, readlinkat, statat, symlinkat, unlinkat,
        utimensat,
    },
    io::Errno,
};

use super::{LayerError, acl, metadata, path::LayerPath};
use crate::{
    limits::Limits,
    tar_stream::{AclKind, Entry, Kind, shown},
};

const OPAQUE_XATTR: &str = "trusted.overlay.opaque";
/// The mode of a directory that has no entry in this layer or any lower layer. Such a directory belongs to root.
const DIRECTORY_MODE: u32 = 0o755;
const FIND: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);
const READ_DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);
const UNDER_ROOT: ResolveFlags = ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS);
const IN_ROOT: ResolveFlags = ResolveFlags::IN_ROOT.union(ResolveFlags::NO_MAGICLINKS);
/// Maximum attempts for a confined lookup, which can fail with `EAGAIN` after any concurrent rename on the machine.
const LOOKUPS_MAX: usize = 1000;

/// The source of a directory's final metadata. It is applied last, because creating files changes the timestamp.
enum Directory {
    /// The layer has an entry for the directory, with this modification time and default ACL. If that ACL were set
    /// earlier, the layer's own files would inherit it.
    Described { mtime_s: i64, mtime_ns: u32, default_acl: Option<Vec<u8>> },
    /// The layer has no entry for the directory, so it inherits its metadata from the lower layers.
    Inherited,
}

/// A directory tree that is being filled.
pub(super) struct Tree {
    root: OwnedFd,
    root_path: PathBuf,
    directories: BTreeMap<Vec<u8>, Directory>,
    directory_bytes: u64,
    directory_bytes_max: u64,
    depth_max: usize,
    /// The number of ACLs that could not be restored, and the path of the first.
    dropped_acls: Option<(u64, String)>,
}

impl Tree {
    pub(super) fn open(root: &Path, limits: &Limits) -> Result<Self, LayerError> {
        let at_root = |source| LayerError::Entry { path: root.display().to_string(), source };
        let root_path = fs::canonicalize(root).map_err(at_root)?;
        let fd = openat(CWD, &root_path, READ_DIRECTORY, Mode::empty()).map_err(|errno| at_root(errno.into()))?;

        Ok(Self {
            root: fd,
            root_path,
            directories: BTreeMap::new(),
            directory_bytes: 0,
            directory_bytes_max: limits.layer_directory_bytes_max,
            depth_max: limits.layer_depth_max,
            dropped_acls: None,
        })
    }

    pub(super) const fn depth_max(&self) -> usize {
        self.depth_max
    }

    /// Creates a directory, or updates the metadata of an existing directory.
    pub(super) fn directory(&mut self, path: &LayerPath, entry: &Entry) -> Result<(), LayerError> {
        let directory = match path.split() {
            None => self.root.try_clone().map_err(|error| path.error(error))?,
            Some((parent, name)) => {
                let parent = self.parent(&parent)?;
                create_directory(&parent, name).map_err(|errno| path.error(errno))?
            }
        };

        metadata::apply(&directory, entry).map_err(|error| path.error(error))?;
        if let Some(value) = self.acl_of(entry, AclKind::Access, path) {
            self.set_acl(&directory, AclKind::Access, &value, path)?;
        }

        let default_acl = self.acl_of(entry, AclKind::Default, path);
        self.directory_bytes += default_acl.as_ref().map_or(0, |value| value.len() as u64);
        self.remember(path, Directory::Described { mtime_s: entry.mtime_s, mtime_ns: entry.mtime_ns, default_acl })
    }

    /// Creates an empty file, replacing any existing entry.
    pub(super) fn file(&mut self, path: &LayerPath) -> Result<File, LayerError> {
        let (parent, name) = self.clear_path(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(&parent, name, flags, metadata::mode(0o600)).map_err(|errno| path.error(errno))?;
        Ok(File::from(file))
    }

    /// Sets the owner, mode, attributes and modification time of a file after its contents have been written.
    pub(super) fn finish_file(&mut self, file: &File, path: &LayerPath, entry: &Entry) -> Result<(), LayerError> {
        metadata::apply(file, entry).map_err(|error| path.error(error))?;
        if let Some(value) = self.acl_of(entry, AclKind::Access, path) {
            self.set_acl(file, AclKind::Access, &value, path)?;
        }
        futimens(file, &metadata::times(entry.mtime_s, entry.mtime_ns)).map_err(|errno| path.error(errno))
    }

    /// Creates a symbolic link. Any target is allowed, because links are resolved only inside the root.
    pub(super) fn symlink(&mut self, path: &LayerPath, entry: &Entry) -> Result<(), LayerError> {
        let (parent, name) = self.clear_path(path)?;
        symlinkat(OsStr::from_bytes(&entry.link), &parent, name).map_err(|errno| path.error(errno))?;
        finish_node(&parent, name, entry).map_err(|errno| path.error(errno))
    }

    /// Creates a hard link to a file in this layer.
    pub(super) fn hard_link(&mut self, path: &LayerPath, target: &LayerPath) -> Result<(), LayerError> {
        let Some((target_parent, target_name)) = target.split() else {
            return Err(path.error(Errno::PERM));
        };
        let target_parent = self.find(&target_parent)?.ok_or_else(|| path.error(Errno::NOENT))?;

        // A link to itself only requires that the file exists. Replacing it would delete the file.
        if path == target {
            statat(&target_parent, target_name, AtFlags::SYMLINK_NOFOLLOW).map_err(|errno| path.error(errno))?;
            return Ok(());
        }

        let (parent, name) = self.clear_path(path)?;
        linkat(&target_parent, target_name, &parent, name, AtFlags::empty()).map_err(|errno| path.error(errno))
    }

    /// Creates a device node or a FIFO.
    pub(super) fn node(&mut self, path: &LayerPath, entry: &Entry) -> Result<(), LayerError> {
        let file_type = match entry.kind {
            Kind::CharDevice => FileType::CharacterDevice,
            Kind::BlockDevice => FileType::BlockDevice,
            Kind::Fifo => FileType::Fifo,
            Kind::File | Kind::Directory | Kind::Symlink | Kind::HardLink => return Err(path.error(Errno::INVAL)),
        };

        let (parent, name) = self.clear_path(path)?;
        let device = makedev(entry.device.0, entry.device.1);
        let mode = metadata::mode(entry.mode);
        mknodat(&parent, name, file_type, mode, device).map_err(|errno| path.error(errno))?;
        finish_node(&parent, name, entry).map_err(|errno| path.error(errno))?;

        // Setting an ACL would require opening the device.
        if acl::of(entry, AclKind::Access).is_some() {
            self.drop_acl(path);
        }

        // Set the mode again, because mknodat applies the umask.
        chmodat(&parent, name, mode, AtFlags::empty()).map_err(|errno| path.error(errno))
    }

    /// Hides `path` in the lower layers. Files in this layer are kept, whether they come before or after the marker.
    pub(super) fn whiteout(&mut self, path: &LayerPath) -> Result<(), LayerError> {
        let Some((parent, name)) = path.split() else { return Ok(()) };
        let parent = self.parent(&parent)?;

        let hidden = match stat(&parent, name).map_err(|errno| path.error(errno))? {
            None => mknodat(&parent, name, FileType::CharacterDevice, Mode::empty(), makedev(0, 0)),
            Some(stat) if is_directory(&stat) => {
                openat(&parent, name, READ_DIRECTORY, Mode::empty()).and_then(|directory| set_opaque(&directory))
            }
            Some(_) => Ok(()),
        };
        hidden.map_err(|errno| path.error(errno))
    }

    /// Hides the contents of the directory `path` in the lower layers.
    pub(super) fn opaque(&mut self, path: &LayerPath) -> Result<(), LayerError> {
        let found = self.parent(path)?;
        let directory = openat(&found, ".", READ_DIRECTORY, Mode::empty());
        directory.and_then(|directory| set_opaque(&directory)).map_err(|errno| path.error(errno))
    }

    /// Sets the timestamps of all directories. Directories without an entry inherit their metadata from the lower
    /// layers. Returns the number of such directories.
    pub(super) fn finish(mut self, lowers: &[PathBuf]) -> Result<usize, LayerError> {
        let mut inherited = 0;
        let directories = std::mem::take(&mut self.directories);
        if !directories.contains_key(&b""[..]) {
            self.finish_root()?;
        }

        for (bytes, state) in directories {
            let path = LayerPath::parse(&bytes, self.depth_max)?;
            // A later entry may have replaced the directory.
            let Some(found) = self.find(&path)? else { continue };
            let directory = openat(&found, ".", READ_DIRECTORY, Mode::empty()).map_err(|errno| path.error(errno))?;
            match state {
                Directory::Described { mtime_s, mtime_ns, default_acl } => {
                    if let Some(value) = default_acl {
                        self.set_acl(&directory, AclKind::Default, &value, &path)?;
                    }
                    futimens(&directory, &metadata::times(mtime_s, mtime_ns)).map_err(|errno| path.error(errno))?;
                }
                Directory::Inherited => {
                    inherited += 1;
                    if let Some(lower) = find_lower(lowers, &path) {
                        metadata::copy(lower, &directory).map_err(|error| path.error(error))?;
                    } else {
                        futimens(&directory, &metadata::times(0, 0)).map_err(|errno| path.error(errno))?;
                    }
                }
            }
        }

        if let Some((count, first)) = &self.dropped_acls {
            tracing::warn!(
                count,
                ?first,
                "cannot restore some ACLs of an image layer: they name users instead of IDs, are invalid, or are not \
                 supported by the file system"
            );
        }
        Ok(inherited)
    }

    fn acl_of(&mut self, entry: &Entry, kind: AclKind, path: &LayerPath) -> Option<Vec<u8>> {
        acl::of(entry, kind)?.inspect_err(|_| self.drop_acl(path)).ok()
    }

    fn set_acl(&mut self, file: impl AsFd, kind: AclKind, value: &[u8], path: &LayerPath) -> Result<(), LayerError> {
        if acl::set(file, kind, value).map_err(|errno| path.error(errno))?.is_err() {
            self.drop_acl(path);
        }
        Ok(())
    }

    fn drop_acl(&mut self, path: &LayerPath) {
        let (count, _) = self.dropped_acls.get_or_insert_with(|| (0, shown(path.as_bytes())));
        *count += 1;
    }

    /// Gives the root directory default metadata. Most layers have no entry for it.
    fn finish_root(&self) -> Result<(), LayerError> {
        rustix::fs::fchmod(&self.root, metadata::mode(DIRECTORY_MODE))
            .and_then(|()| futimens(&self.root, &metadata::times(0, 0)))
            .map_err(|errno| LayerError::Entry { path: "/".into(), source: errno.into() })
    }

    fn remember(&mut self, path: &LayerPath, directory: Directory) -> Result<(), LayerError> {
        if self.directories.insert(path.as_bytes().to_vec(), directory).is_none() {
            self.directory_bytes += path.as_bytes().len() as u64;
        }
        if self.directory_bytes > self.directory_bytes_max {
            return Err(LayerError::Directories { max: self.directory_bytes_max });
        }
        Ok(())
    }

    /// Removes any existing entry at `path`, and returns the parent directory and the file name.
    fn clear_path<'a>(&mut self, path: &'a LayerPath) -> Result<(OwnedFd, &'a OsStr), LayerError> {
        let Some((parent, name)) = path.split() else { return Err(path.error(Errno::ISDIR)) };
        let parent = self.parent(&parent)?;
        match stat(&parent, name).map_err(|errno| path.error(errno))? {
            None => {}
            Some(stat) if is_directory(&stat) => {
                // `remove_dir_all` does not follow links, and the descriptor pins the parent directory.
                let tree = Path::new("/proc/self/fd").join(parent.as_raw_fd().to_string()).join(name);
                fs::remove_dir_all(tree).map_err(|error| path.error(error))?;
            }
            Some(_) => unlinkat(&parent, name, AtFlags::empty()).map_err(|errno| path.error(errno))?,
        }
        Ok((parent, name))
    }

    /// Opens a directory, creating it and any missing ancestors.
    fn parent(&mut self, path: &LayerPath) -> Result<OwnedFd, LayerError> {
        if let Some(directory) = self.find(path)? {
            return Ok(directory);
        }

        let mut directory = self.root.try_clone().map_err(|error| path.error(error))?;
        for prefix in path.prefixes() {
            directory = match self.find(&prefix)? {
                Some(found) => found,
                None => {
                    let Some((_, name)) = prefix.split() else { continue };
                    let created = create_missing_directory(&directory, name).map_err(|errno| prefix.error(errno))?;
                    self.remember(&prefix, Directory::Inherited)?;
                    created
                }
            };
        }
        Ok(directory)
    }

    /// Opens a directory, following links without leaving the root. Returns `None` if the directory does not exist or
    /// is hidden by a whiteout in this layer.
    fn find(&self, path: &LayerPath) -> Result<Option<OwnedFd>, LayerError> {
        let found = match confined(&self.root, path.as_path(), UNDER_ROOT) {
            Err(Errno::LOOP) => confined(&self.root, path.as_path(), IN_ROOT).map(|found| (found, true)),
            found => found.map(|found| (found, false)),
        };
        match found {
            Ok((found, false)) => Ok(Some(found)),
            Ok((found, true)) => self.check_depth(&found, path).map(|()| Some(found)),
            Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
            Err(Errno::NOSYS) => Err(LayerError::Kernel),
            Err(Errno::XDEV) => Err(LayerError::Escape { path: shown(path.as_bytes()) }),
            Err(errno) => Err(path.error(errno)),
        }
    }

    /// Checks the real depth of a directory that was reached through links. Links could otherwise nest directories too
    /// deeply to be removed.
    fn check_depth(&self, directory: &OwnedFd, path: &LayerPath) -> Result<(), LayerError> {
        let too_deep = || LayerError::Depth { path: shown(path.as_bytes()), max: self.depth_max };
        let link = Path::new("/proc/self/fd").join(directory.as_raw_fd().to_string());
        let real = readlinkat(CWD, link, Vec::new()).map_err(|_| too_deep())?;
        let real = Path::new(OsStr::from_bytes(real.as_bytes()));
        match real.strip_prefix(&self.root_path) {
            Ok(below) if below.components().count() < self.depth_max => Ok(()),
            Ok(_) | Err(_) => Err(too_deep()),
        }
    }
}

fn confined(root: &OwnedFd, path: &Path, resolve: ResolveFlags) -> Result<OwnedFd, Errno> {
    let mut result = Err(Errno::AGAIN);
    for _ in 0..LOOKUPS_MAX {
        result = openat2(root, path, FIND, Mode::empty(), resolve);
        if !matches!(result, Err(Errno::AGAIN | Errno::INTR)) {
            break;
        }
    }
    result
}

fn stat(parent: &OwnedFd, name: &OsStr) -> Result<Option<Stat>, Errno> {
    match statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno),
    }
}

fn is_directory(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Directory
}

fn is_whiteout(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::CharacterDevice && stat.st_rdev == makedev(0, 0)
}

fn set_opaque(directory: &OwnedFd) -> Result<(), Errno> {
    fsetxattr(directory, OPAQUE_XATTR, b"y", XattrFlags::empty())
}

/// Creates a directory for an entry. An existing directory is kept, and any other file is replaced. A directory that
/// replaces a whiteout becomes opaque, so that the lower layers stay hidden.
fn create_directory(parent: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    match stat(parent, name)? {
        Some(stat) if is_directory(&stat) => return openat(parent, name, READ_DIRECTORY, Mode::empty()),
        Some(stat) if is_whiteout(&stat) => return create_missing_directory(parent, name),
        Some(_) => unlinkat(parent, name, AtFlags::empty())?,
        None => {}
    }
    create_missing_directory(parent, name)
}

/// Creates a directory at a name that is unused or holds a whiteout.
fn create_missing_directory(parent: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    let whiteout = stat(parent, name)?.as_ref().is_some_and(is_whiteout);
    if whiteout {
        unlinkat(parent, name, AtFlags::empty())?;
    }

    mkdirat(parent, name, metadata::mode(0o700))?;
    let directory = openat(parent, name, READ_DIRECTORY, Mode::empty())?;
    // Set the mode explicitly, so that it does not depend on the umask.
    rustix::fs::fchmod(&directory, metadata::mode(DIRECTORY_MODE))?;
    if whiteout {
        set_opaque(&directory)?;
    }
    Ok(directory)
}

/// Sets the owner and modification time of a link or special file, which cannot be opened.
fn finish_node(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<(), Errno> {
    let flags = AtFlags::SYMLINK_NOFOLLOW;
    chownat(parent, name, Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)), flags)?;
    utimensat(parent, name, &metadata::times(entry.mtime_s, entry.mtime_ns), flags)
}

/// Opens the directory at `path` in the highest lower layer that has it, unless another entry hides it. Overlayfs
/// merges that directory with this layer's directory.
fn find_lower(lowers: &[PathBuf], path: &LayerPath) -> Option<OwnedFd> {
    for lower in lowers.iter().rev() {
        let root = openat(CWD, lower, FIND, Mode::empty()).ok()?;
        match confined(&root, path.as_path(), UNDER_ROOT) {
            Ok(found) => return openat(&found, ".", READ_DIRECTORY, Mode::empty()).ok(),
            Err(Errno::NOENT) => {}
            // A file, link or whiteout hides the directory in all layers below.
            Err(_) => return None,
        }
    }
    None
}
