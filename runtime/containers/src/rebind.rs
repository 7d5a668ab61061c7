//! Replaces a bind mount of a socket in a running container, after the socket has been created again on the host.
//!
//! A bind mount refers to a file, not to its path, so the container would otherwise keep the dead socket. This needs
//! no help from the shim, and therefore also works for containers that an earlier release started.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use libcontainer::syscall::linux::{MOVE_MOUNT_F_EMPTY_PATH, MOVE_MOUNT_T_EMPTY_PATH};
use libcontainer::syscall::syscall::create_syscall;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;

use super::{ContainerSpec, Mount, MountSource, classic_mounts, user_namespace};

/// Mounts `socket` again wherever the container of process `pid` has a bind mount of that path.
///
/// Returns the number of mounts that were replaced. Mounts that are up to date are left alone.
pub(super) fn socket(spec: &ContainerSpec, pid: i32, socket: &Path) -> io::Result<usize> {
    let socket = socket.canonicalize()?;
    let is_of_socket = |mount: &&Mount| match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => path.canonicalize().is_ok_and(|path| path == socket),
        MountSource::Volume { .. } | MountSource::Tmpfs { .. } => false,
    };

    let mounted = String::from_utf8_lossy_owned(fs::read(format!("/proc/{pid}/mountinfo")).unwrap_or_default());
    let mut replaced = 0;
    for mount in spec.mounts.iter().filter(|mount| !is_intact(&mounted, &mount.target, &socket)).filter(is_of_socket) {
        // The thread cannot return from the container's mount namespace, so each mount gets a new one.
        let is_replaced = std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().spawn_scoped(scope, || replace(spec, pid, &socket, mount))?;
            thread.join().map_err(|_| io::Error::other("the thread in the container's namespace panicked"))?
        })?;
        replaced += usize::from(is_replaced);
    }
    Ok(replaced)
}

/// Returns `true` if `mountinfo` shows that the mount at `target` is neither a deleted file nor named like the socket.
/// The source of such a mount must not be accessed, because its file system may hang.
fn is_intact(mountinfo: &str, target: &str, socket: &Path) -> bool {
    let line = mountinfo
        .lines()
        .rfind(|line| line.split(' ').nth(4).is_some_and(|point| Path::new(point) == Path::new(target)));
    let source = line.and_then(|line| line.split(' ').nth(3));
    source.is_some_and(|source| !source.ends_with("//deleted") && Path::new(source).file_name() != socket.file_name())
}

/// Replaces one mount, unless it already shows `socket`. The calling thread stays in the container's mount namespace.
fn replace(spec: &ContainerSpec, pid: i32, socket: &Path, old: &Mount) -> io::Result<bool> {
    let syscall = create_syscall();
    let wanted = fs::metadata(socket)?;
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    let tree = syscall.open_tree(libc::AT_FDCWD, socket.to_str(), flags).map_err(io::Error::other)?;
    if spec.user_namespace.is_some() {
        let namespace = File::open(format!("/proc/{pid}/ns/user"))?;
        user_namespace::map_owners(tree.as_fd(), namespace.as_fd()).map_err(io::Error::other)?;
    }

    // From here on, paths and symbolic links resolve inside the container's root directory.
    let namespace = File::open(format!("/proc/{pid}/ns/mnt"))?;
    unshare(CloneFlags::CLONE_FS)?;
    setns(namespace, CloneFlags::CLONE_NEWNS)?;

    let target = Path::new(&old.target);
    let current = fs::metadata(target)?;
    if (current.dev(), current.ino()) == (wanted.dev(), wanted.ino()) {
        return Ok(false);
    }

    // The kernel cannot mount on top of a deleted file. EINVAL means that an earlier attempt was interrupted here.
    match umount2(target, MntFlags::MNT_DETACH) {
        Ok(()) | Err(Errno::EINVAL) => {}
        Err(errno) => return Err(errno.into()),
    }

    let mount_point = open(target, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let by_descriptors = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    syscall.move_mount(tree.as_fd(), None, mount_point.as_fd(), None, by_descriptors).map_err(io::Error::other)?;

    let none = None::<&str>;
    mount(none, target, none, MsFlags::MS_PRIVATE, none)?;
    if old.readonly {
        classic_mounts::add_flags(target, MsFlags::MS_RDONLY)?;
    }
    Ok(true)
}
