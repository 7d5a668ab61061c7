//! The root file system: image layers and a writable layer joined by overlayfs, and the node's own files in `/etc`.
//!
//! Runs in the shim, inside its private mount namespace and with the bundle as working directory. The image is
//! untrusted: every path inside it is opened with `RESOLVE_IN_ROOT`, so that no symbolic link leads out of it.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{OpenOptionsExt, chown, fchown, symlink};
use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::stat::{Mode, mkdirat};
use nix::unistd::{UnlinkatFlags, unlinkat};

use super::bundle;
use super::protocol::Failure;
use super::user_namespace::UserNamespace;
use super::{ContainerSpec, FailureKind};

/// Overlayfs' own limit.
pub(super) const LAYERS_MAX: usize = 500;

/// Largest file of an image that is read (`passwd`, `group`).
const FILE_BYTES_MAX: u64 = 1024 * 1024;
/// Most tries of a lookup through `..`, which a rename or a mount anywhere on the machine makes fail.
const LOOKUPS_MAX: usize = 1000;

/// Mounts the layers at `rootfs` in the bundle.
///
/// The layers get short relative names, so that 500 of them fit into the one page of mount options whatever their real
/// paths are, and no character needs escaping.
///
/// With a user namespace, the layers are mounted under these names with mapped owners.
pub(super) fn mount_layers(spec: &ContainerSpec, namespace: Option<&UserNamespace>) -> Result<(), Failure> {
    let layers = &spec.layers;
    let failed = Failure::doing(FailureKind::Rootfs, "prepare the directories of the root file system");
    for directory in [bundle::LAYERS, bundle::UPPER, bundle::WORK, bundle::ROOTFS] {
        bundle::create_private_dir(Path::new(directory)).map_err(&failed)?;
    }
    // Its mode is that of the container's `/`, which everybody may enter.
    fs::set_permissions(bundle::UPPER, std::os::unix::fs::PermissionsExt::from_mode(0o755)).map_err(&failed)?;
    chown(bundle::UPPER, Some(spec.host_id(0)), Some(spec.host_id(0))).map_err(&failed)?;
    let mut lower = Vec::new();
    for (index, layer) in layers.iter().enumerate() {
        // Overlayfs refuses the same directory twice. The higher one hides the lower one anyway.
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
    let options = format!("lowerdir={},upperdir={},workdir={}", lower.join(":"), bundle::UPPER, bundle::WORK);
    mount_overlay(&options).map_err(|errno| {
        let hint = match errno {
            Errno::EINVAL => "; is the data directory itself on overlayfs? put it on ext4, xfs, btrfs or tmpfs",
            Errno::ENODEV => "; the kernel has no overlayfs: modprobe overlay",
            _ => "",
        };
        Failure::new(FailureKind::Rootfs, format!("cannot mount the layers with overlayfs: {errno}{hint}"))
    })
}

/// Mounts overlayfs at `rootfs`. `volatile` avoids syncing files that nobody reads after a restart, and `index=off`
/// lets containers share layers. Both are left out if the kernel does not know them. Device nodes of the image do not
/// work: `/dev` is a mount of its own.
fn mount_overlay(options: &str) -> nix::Result<()> {
    for extra in [",index=off,volatile", ",index=off", ""] {
        let data = format!("{options}{extra}");
        match mount(Some("overlay"), bundle::ROOTFS, Some("overlay"), MsFlags::MS_NODEV, Some(data.as_str())) {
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

/// Writes the node's own files in `/etc`: `hostname`, `resolv.conf` and `hosts`.
pub(super) fn write_etc(root: &Root, spec: &ContainerSpec, hostname: &str) -> Result<(), Failure> {
    let failed = Failure::doing(FailureKind::Rootfs, "write /etc in the container");
    root.make_dir("/etc").map_err(io::Error::from).map_err(&failed)?;
    root.replace_file("/etc", "hostname", &format!("{hostname}\n")).map_err(&failed)?;
    root.replace_file("/etc", "resolv.conf", &spec.resolv_conf).map_err(&failed)?;
    root.replace_file("/etc", "hosts", &hosts_file(&spec.hosts)).map_err(&failed)
}

fn hosts_file(hosts: &[(IpAddr, String)]) -> String {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    for (address, name) in hosts {
        writeln!(text, "{address}\t{name}").expect("writing to a string cannot fail");
    }
    text
}

/// A container's root directory. No path inside it leads out of it.
pub(super) struct Root {
    top: OwnedFd,
    /// The host's id of the container's root user, who owns all files that are made here.
    pub(super) owner: u32,
}

impl Root {
    pub(super) fn open(path: &str, owner: u32) -> io::Result<Self> {
        let directory = File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path)?;
        Ok(Self { top: directory.into(), owner })
    }

    fn open_inside(&self, at: BorrowedFd<'_>, path: &str, flags: OFlag, mode: Mode) -> nix::Result<OwnedFd> {
        // An absolute path, and every `..` above the top, means the top.
        let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
        let open = || openat2(at, path, OpenHow::new().flags(flags | OFlag::O_CLOEXEC).mode(mode).resolve(resolve));
        let mut tries = std::iter::repeat_with(open).take(LOOKUPS_MAX);
        tries.find(|opened| !matches!(opened, Err(Errno::EAGAIN))).unwrap_or(Err(Errno::EAGAIN))
    }

    fn open_dir(&self, path: &str) -> nix::Result<OwnedFd> {
        self.open_inside(self.top.as_fd(), path, OFlag::O_DIRECTORY | OFlag::O_RDONLY, Mode::empty())
    }

    /// Opens a directory, if it exists.
    pub(super) fn directory(&self, path: &str) -> Option<OwnedFd> {
        self.open_dir(path).ok()
    }

    /// Makes a directory and those above it, mode 755, where they are missing.
    pub(super) fn make_dir(&self, path: &str) -> nix::Result<()> {
        let mut reached = String::new();
        for name in path.split('/').filter(|name| !name.is_empty() && *name != ".") {
            let parent = if reached.is_empty() { "/".to_owned() } else { reached.clone() };
            reached = format!("{reached}/{name}");
            match self.open_dir(&reached) {
                Err(Errno::ENOENT) => {
                    let mode = Mode::from_bits_truncate(0o755);
                    match mkdirat(self.open_dir(&parent)?, name, mode) {
                        Ok(()) => self.own(self.open_dir(&reached)?)?,
                        // A symbolic link to nowhere.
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

    /// Makes a directory or an empty file to mount on, and the directories above it, where they are missing.
    pub(super) fn make_mount_point(&self, path: &str, is_directory: bool) -> io::Result<()> {
        if is_directory {
            return Ok(self.make_dir(path)?);
        }
        match self.open_mount_point(path) {
            Err(Errno::ENOENT) => {
                let parent = path.rsplit_once('/').map_or("/", |(parent, _)| parent);
                self.make_dir(parent)?;
                let flags = OFlag::O_WRONLY | OFlag::O_CREAT;
                self.own(self.open_inside(self.top.as_fd(), path, flags, Mode::from_bits_truncate(0o644))?)?;
                Ok(())
            }
            found => Ok(found.map(drop)?),
        }
    }

    /// Opens a file or directory, or what is mounted there, only to name it in further calls.
    pub(super) fn open_mount_point(&self, path: &str) -> nix::Result<OwnedFd> {
        self.open_inside(self.top.as_fd(), path, OFlag::O_PATH, Mode::empty())
    }

    /// Reads a regular file as text. Returns an empty text if the file is missing, special or too large.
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
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Replaces whatever has this name by a new file: the image's may be a symbolic link.
    fn replace_file(&self, directory: &str, name: &str, contents: &str) -> io::Result<()> {
        let directory = self.open_dir(directory)?;
        match unlinkat(&directory, name, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
        let flags = OFlag::O_WRONLY | OFlag::O_CREAT | OFlag::O_EXCL | OFlag::O_NOFOLLOW;
        let file = self.open_inside(directory.as_fd(), name, flags, Mode::from_bits_truncate(0o644))?;
        self.own(&file)?;
        File::from(file).write_all(contents.as_bytes())
    }

    fn own(&self, made: impl AsFd) -> nix::Result<()> {
        fchown(made, Some(self.owner), Some(self.owner)).map_err(|error| Errno::try_from(error).unwrap_or(Errno::EIO))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_inside_an_image_cannot_lead_out_of_it() {
        let top = tempfile::tempdir().unwrap();
        let (inside, outside) = (top.path().join("root"), top.path().join("outside"));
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
        assert!(root.make_dir("/relative/new").is_err());
        root.make_dir("/../../a/./b/../c").unwrap();
        assert!(inside.join("a/c").is_dir());
        root.replace_file("/etc", "hosts", "new").unwrap();
        assert_eq!(fs::read_to_string(outside.join("hosts")).unwrap(), "kept");
        assert_eq!(fs::read_to_string(inside.join("etc/hosts")).unwrap(), "new");
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 2);
    }

    #[test]
    fn a_fifo_in_place_of_passwd_does_not_hang_the_shim() {
        let top = tempfile::tempdir().unwrap();
        nix::unistd::mkfifo(&top.path().join("passwd"), Mode::from_bits_truncate(0o600)).unwrap();
        assert_eq!(Root::open(top.path().to_str().unwrap(), 0).unwrap().read_text("/passwd"), "");
    }

    #[test]
    fn renames_elsewhere_on_the_machine_fail_no_lookup() {
        let top = tempfile::tempdir().unwrap();
        let (here, there) = (top.path().join("here"), top.path().join("there"));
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
