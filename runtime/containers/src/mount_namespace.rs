//! Runs code in another mount namespace.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use libcontainer::syscall::linux::{AT_RECURSIVE, MOVE_MOUNT_F_EMPTY_PATH, MOVE_MOUNT_T_EMPTY_PATH};
use libcontainer::syscall::syscall::create_syscall;
use nix::fcntl::{OFlag, open};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::Mode;

/// Opens the mount namespace of a process. Its mounts exist for as long as the file is open.
pub(super) fn of(pid: i32) -> io::Result<File> {
    File::open(format!("/proc/{pid}/ns/mnt"))
}

/// Runs `work` on a short-lived thread, whose paths resolve inside the root directory of `namespace`.
pub(super) fn inside<T: Send>(namespace: &File, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            unshare(CloneFlags::CLONE_FS)?;
            setns(namespace, CloneFlags::CLONE_NEWNS)?;
            work()
        })?;
        thread.join().map_err(|_| io::Error::other("the thread in the container's namespace panicked"))?
    })
}

/// Returns a detached copy of the mount at `path`, without the mounts below it.
pub(super) fn copy_mount(path: &str) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    create_syscall().open_tree(libc::AT_FDCWD, Some(path), flags).map_err(io::Error::other)
}

/// Returns a detached copy of the mounts at and below `path`.
pub(super) fn copy_tree(path: &Path) -> io::Result<OwnedFd> {
    let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | AT_RECURSIVE;
    create_syscall().open_tree(libc::AT_FDCWD, path.to_str(), flags).map_err(io::Error::other)
}

/// Mounts a detached copy at `target`, which must exist.
pub(super) fn attach(tree: &OwnedFd, target: &str) -> io::Result<()> {
    let mount_point = open(Path::new(target), OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let flags = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
    create_syscall().move_mount(tree.as_fd(), None, mount_point.as_fd(), None, flags).map_err(io::Error::other)
}
