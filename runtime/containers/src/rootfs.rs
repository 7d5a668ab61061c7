//! Mounts a container's root file system with overlayfs, and creates files in it.
//!
//! This module runs in the shim's private mount namespace, with the bundle as the working directory. The image is
//! untrusted, so every path in it is opened with `RESOLVE_IN_ROOT` and no symbolic link can lead outside it.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, chown, fchown, symlink};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2, readlinkat};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::bundle;
use super::protocol::Failure;
use super::user_namespace::UserNamespace;
use super::{ContainerSpec, FailureKind};

/// The maximum number of lower layers that overlayfs supports.
pub(super) const LAYERS_MAX: usize = 500;

/// Maximum size of a file that is read from an image (`passwd` and `group`).
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum attempts for one lookup. A path with `..` fails with `EAGAIN` after any concurrent rename or mount.
const LOOKUPS_MAX: usize = 1000;

/// Mounts the layers at `rootfs` in the bundle.
///
/// The layers get short relative names. This lets 500 layers fit into the single page that mount options may use, and
/// avoids escaping. With a user namespace, each name is an ID-mapped mount instead of a symbolic link.
pub(super) fn mount_layers(spec: &ContainerSpec, namespace: Option<&UserNamespace>) -> Result<(), Failure> {
    let layers = &spec.layers;
    let failed = Failure::doing(FailureKind::Rootfs, "prepare the directories of the root file system");
    for directory in [bundle::LAYERS, bundle::ROOTFS] {
        bundle::create_private_dir(Path::new(directory)).map_err(&failed)?;
    }
    prepare_writable_layer(spec).map_err(&failed)?;

    let mut lower = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        // Overlayfs rejects a repeated directory. The higher copy would hide the lower copy anyway.
        if layers[index + 1..].contains(layer) {
            continue;
        }
        if !layer.is_dir() {
            let message = format!("layer {} is missing; load the image again", layer.display());
            return Err(Failure::new(FailureKind::Rootfs, message));
        }

        let name = format!("{}/{index}", bundle::LAYERS);
        match namespace {
            Some(namespace) => namespace.mount_mapped(layer, &name)?,
            None => symlink(layer, &name).map_err(&failed)?,
        }
        lower.insert(0, name);
    }

    if lower.is_empty() {
        // Overlayfs needs a lower layer, and this directory is empty.
        lower.push(bundle::LAYERS.to_owned());
    }

    let options = format!("lowerdir={},upperdir={},workdir={}", lower.join(":"), bundle::UPPER, bundle::WORK);
    mount_overlay(spec, &options).map_err(|errno| {
        let hint = match errno {
            Errno::EINVAL => "; if the data directory is itself on overlayfs, move it to ext4, xfs, btrfs or tmpfs",
            Errno::ENODEV => "; the kernel has no overlayfs driver, run `modprobe overlay`",
            _ => "",
        };
        Failure::new(FailureKind::Rootfs, format!("cannot mount the layers with overlayfs: {errno}{hint}"))
    })
}

/// Creates the upper and work directories, or reuses those in the storage directory and links them into the bundle.
fn prepare_writable_layer(spec: &ContainerSpec) -> io::Result<()> {
    let upper = spec.stored(bundle::UPPER);
    let work = spec.stored(bundle::WORK);

    // The work directory is created last, so it shows that the upper directory is complete.
    if work.exists() {
        // A volatile mount leaves this marker, which prevents another mount.
        bundle::remove_tree(&work.join("work/incompat"))?;
    } else {
        if !upper.exists() {
            bundle::create_private_dir(&upper)?;
        }
        // The upper directory determines the mode of the container's `/`, which every user must be able to enter.
        fs::set_permissions(&upper, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        chown(&upper, Some(spec.host_id(0)), Some(spec.host_id(0)))?;
        bundle::create_private_dir(&work)?;
    }

    if spec.storage.is_some() {
        symlink(upper, bundle::UPPER)?;
        symlink(work, bundle::WORK)?;
    }
    Ok(())
}

/// Mounts overlayfs at `rootfs`.
///
/// `volatile` skips syncing, for files that are not used after a reboot. `index=off` lets containers share layers.
/// Each option is omitted if the kernel rejects it. `nodev` disables device nodes in the image and does not affect
/// `/dev`, which is a separate mount.
fn mount_overlay(spec: &ContainerSpec, options: &str) -> nix::Result<()> {
    let is_durable = spec.storage.is_some() && !spec.is_disposable;
    let flags = if spec.privileged { MsFlags::empty() } else { MsFlags::MS_NODEV };
    // Without these two features, the upper directory holds whole files and can be read as an image layer. A layer in
    // a bundle is never committed, and keeps the kernel's defaults also when it is mounted again.
    let can_be_committed = spec.storage.is_some() && !spec.stored(bundle::SHIM_LOG).exists();
    let features = if can_be_committed { ",redirect_dir=off,metacopy=off" } else { "" };

    for extra in [",index=off,volatile", ",index=off", ""].into_iter().skip(is_durable.into()) {
        let data = format!("{options}{features}{extra}");
        match mount(Some("overlay"), bundle::ROOTFS, Some("overlay"), flags, Some(data.as_str())) {
            Err(Errno::EINVAL) if !extra.is_empty() => {}
            result => return result,
        }
    }
    Err(Errno::EINVAL)
}

/// Detaches the root file system, if it is mounted.
pub(super) fn unmount() {
    let _ = umount2(bundle::ROOTFS, MntFlags::MNT_DETACH);
}

/// A container's root directory. Paths are resolved so that they cannot escape from it.
#[derive(Debug)]
pub(super) struct Root {
    top: OwnedFd,
    /// The host UID of the container's root user, who owns every file created through this handle.
    pub(super) owner: u32,
}

impl Root {
    pub(super) fn open(path: &str, owner: u32) -> io::Result<Self> {
        let directory = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path)?;
        Ok(Self { top: directory.into(), owner })
    }

    pub(super) fn new(top: OwnedFd, owner: u32) -> Self {
        Self { top, owner }
    }

    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.top.as_fd()
    }

    /// Opens a file with `O_PATH`. If the last component of the path is a symbolic link, the link itself is opened.
    pub(super) fn open_entry(&self, path: &str) -> nix::Result<OwnedFd> {
        self.open_inside(self.top.as_fd(), path, OFlag::O_PATH | OFlag::O_NOFOLLOW, Mode::empty())
    }

    fn open_inside(&self, at: BorrowedFd<'_>, path: &str, flags: OFlag, mode: Mode) -> nix::Result<OwnedFd> {
        // Absolute paths start at `at`, and `..` cannot go above it.
        let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        let open = || openat2(at, path, OpenHow::new().flags(flags | OFlag::O_CLOEXEC).mode(mode).resolve(resolve));

        for _ in 0..LOOKUPS_MAX {
            match open() {
                Err(Errno::EAGAIN) => {}
                result => return result,
            }
        }
        Err(Errno::EAGAIN)
    }

    fn open_dir(&self, path: &str) -> nix::Result<OwnedFd> {
        self.open_inside(self.top.as_fd(), path, OFlag::O_DIRECTORY | OFlag::O_RDONLY, Mode::empty())
    }

    /// Opens a directory, if it exists.
    pub(super) fn directory(&self, path: &str) -> Option<OwnedFd> {
        self.open_dir(path).ok()
    }

    /// Creates a directory and any missing parents, with mode 755.
    pub(super) fn create_dir(&self, path: &str) -> nix::Result<()> {
        let mut reached = String::new();
        for name in path.split('/').filter(|name| !name.is_empty() && *name != ".") {
            let parent = if reached.is_empty() { "/".to_owned() } else { reached.clone() };
            reached = format!("{reached}/{name}");

            match self.open_dir(&reached) {
                Err(Errno::ENOENT) => {
                    let mode = Mode::from_bits_truncate(0o755);
                    match mkdirat(self.open_dir(&parent)?, name, mode) {
                        Ok(()) => self.set_owner(self.open_dir(&reached)?)?,
                        // The name is a dangling symbolic link.
                        Err(Errno::EEXIST) => return Err(Errno::ENOTDIR),
                        Err(errno) => return Err(errno),
                    }
                }
                Err(errno) => return Err(errno),
                Ok(_) => {}
            }
        }
        Ok(())
    }

    /// If a path is a dangling symbolic link, creates the directory that it points to.
    pub(super) fn create_link_target(&self, path: &str) -> nix::Result<()> {
        if let Err(Errno::ENOENT) = self.open_dir(path)
            && let Ok(link) = self.open_entry(path)
        {
            let target = Path::new(path).with_file_name(readlinkat(link, "")?);
            self.create_dir(&target.to_string_lossy())?;
        }
        Ok(())
    }

    /// Creates a directory or an empty file to mount on, and any missing parents.
    pub(super) fn create_mount_point(&self, path: &str, is_directory: bool) -> io::Result<()> {
        if is_directory {
            return Ok(self.create_dir(path)?);
        }

        match self.open_mount_point(path) {
            Err(Errno::ENOENT) => {
                let parent = path.rsplit_once('/').map_or("/", |(parent, _)| parent);
                self.create_dir(parent)?;
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT;
                self.set_owner(self.open_inside(self.top.as_fd(), path, flags, Mode::from_bits_truncate(0o644))?)?;
                Ok(())
            }
            found => Ok(found.map(drop)?),
        }
    }

    /// Opens a path, or the mount on top of it, with `O_PATH`.
    pub(super) fn open_mount_point(&self, path: &str) -> nix::Result<OwnedFd> {
        self.open_inside(self.top.as_fd(), path, OFlag::O_PATH, Mode::empty())
    }

    /// Reads a regular file as text. Returns an empty string if the file is missing, special or too large.
    pub(super) fn read_text(&self, path: &str) -> String {
        let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_NOCTTY;
        let Ok(file) = self.open_inside(self.top.as_fd(), path, flags, Mode::empty()).map(File::from) else {
            return String::new();
        };

        let regular = file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() <= FILE_BYTES_MAX);
        let mut bytes = Vec::new();
        if !regular || file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).is_err() {
            return String::new();
        }
        String::from_utf8_lossy_owned(bytes)
    }

    /// Replaces a file with a new file. The old name is unlinked first, because it may be a symbolic link.
    pub(super) fn replace_file(&self, directory: &str, name: &str, contents: &str) -> io::Result<()> {
        let directory = self.open_dir(directory)?;
        match unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(errno) => return Err(errno.into()),
        }

        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW;
        let file = self.open_inside(directory.as_fd(), name, flags, Mode::from_bits_truncate(0o644))?;
        self.set_owner(&file)?;
        File::from(file).write_all(contents.as_bytes())
    }

    fn set_owner(&self, file: impl AsFd) -> nix::Result<()> {
        fchown(file, Some(self.owner), Some(self.owner)).map_err(|error| Errno::try_from(error).unwrap_or(Errno::EIO))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symlinks_cannot_escape_the_root() {
        let top = tempfile::tempdir().unwrap();
        let inside = top.path().join("root");
        let outside = top.path().join("outside");
        fs::create_dir(&inside).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("passwd"), "secret").unwrap();
        fs::write(outside.join("hosts"), "kept").unwrap();
        symlink(&outside, inside.join("absolute")).unwrap();
        symlink("../outside", inside.join("relative")).unwrap();
        fs::create_dir(inside.join("etc")).unwrap();
        symlink(outside.join("hosts"), inside.join("etc/hosts")).unwrap();

        let root = Root::open(inside.to_str().unwrap(), nix::unistd::geteuid().as_raw()).unwrap();
        assert_eq!(root.read_text("/absolute/passwd"), "");
        assert_eq!(root.read_text("/relative/passwd"), "");
        assert!(root.create_dir("/relative/new").is_err());
        root.create_dir("/../../a/./b/../c").unwrap();
        assert!(inside.join("a/c").is_dir());

        root.replace_file("/etc", "hosts", "new").unwrap();
        assert_eq!(fs::read_to_string(outside.join("hosts")).unwrap(), "kept");
        assert_eq!(fs::read_to_string(inside.join("etc/hosts")).unwrap(), "new");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 2);
    }

    #[test]
    fn fifo_as_passwd_does_not_block() {
        let top = tempfile::tempdir().unwrap();
        nix::unistd::mkfifo(&top.path().join("passwd"), Mode::from_bits_truncate(0o600)).unwrap();
        assert_eq!(Root::open(top.path().to_str().unwrap(), 0).unwrap().read_text("/passwd"), "");
    }

    #[test]
    fn lookup_survives_concurrent_renames() {
        let top = tempfile::tempdir().unwrap();
        let here = top.path().join("here");
        let there = top.path().join("there");
        fs::create_dir(&here).unwrap();
        fs::create_dir(top.path().join("etc")).unwrap();
        let root = Root::open(top.path().to_str().unwrap(), nix::unistd::geteuid().as_raw()).unwrap();

        let renames = std::thread::spawn(move || {
            (0..2_000).try_for_each(|_| fs::rename(&here, &there).and_then(|()| fs::rename(&there, &here)))
        });
        while !renames.is_finished() {
            root.open_dir("/etc/../etc").unwrap();
        }
        renames.join().unwrap().unwrap();
    }
}
