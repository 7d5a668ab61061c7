//! Runs code in another mount namespace.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use libcontainer::syscall::syscall::create_syscall;
use nix::sched::{CloneFlags, setns, unshare};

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
