//! Creates user namespaces, in which a container's users (including root) have no privileges or files on the host.
//!
//! A namespace maps the IDs 0 to 65,535 to a range of host IDs and owns the container's network namespace. ID-mapped
//! mounts (mount_setattr(2)) make files appear with their usual owners inside the namespace. Commands enter the
//! namespace as their last step, in [`super::identity`]. See `docs/reference/containers.md#user-namespaces`.

use std::fs::{self, File};
use std::io;
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use libcontainer::syscall::SyscallError;
use libcontainer::syscall::linux::{AT_EMPTY_PATH, MOVE_MOUNT_F_EMPTY_PATH, MOVE_MOUNT_T_EMPTY_PATH, MountAttr};
use libcontainer::syscall::syscall::create_syscall;
use nix::sched::{CloneFlags, clone, setns};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, pause};

use super::protocol::Failure;
use super::user::User;
use super::{FailureKind, bundle};

/// The number of IDs in a namespace.
pub(super) const IDS: u32 = 65_536;

/// The mount_setattr(2) flag for an ID-mapped mount (linux/mount.h).
const MOUNT_ATTR_IDMAP: u64 = 0x0010_0000;

/// Stack size of the temporary process that creates the namespaces. That process only waits to be killed.
const STACK_BYTES: usize = 64 * 1024;

/// A user namespace and the network namespace that it owns.
pub(super) struct UserNamespace {
    user: OwnedFd,
    network: OwnedFd,
}

impl UserNamespace {
    /// Creates a namespace whose ID 0 is the host ID `first`. The calling process must be single-threaded.
    #[expect(unsafe_code, reason = "clone is unsafe with multiple threads, and this process has one")]
    pub(super) fn new(first: u32) -> io::Result<Self> {
        let mut stack = vec![0; STACK_BYTES];
        let flags = CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNET;
        let wait = || {
            let _ = prctl::set_pdeathsig(Signal::SIGKILL);
            loop {
                pause();
            }
        };

        // SAFETY: This process is single-threaded. The child gets a copy of its memory, and `stack` is large enough
        // for `wait`.
        let holder = unsafe { clone(Box::new(wait), &mut stack, flags, Some(libc::SIGCHLD)) }?;
        let namespace = Self::from_process(holder, first);
        kill(holder, Signal::SIGKILL)?;
        waitpid(holder, None)?;
        namespace
    }

    fn from_process(holder: Pid, first: u32) -> io::Result<Self> {
        for map in ["uid_map", "gid_map"] {
            fs::write(format!("/proc/{holder}/{map}"), format!("0 {first} {IDS}"))?;
        }

        let open = |kind: &str| File::open(format!("/proc/{holder}/ns/{kind}")).map(OwnedFd::from);
        Ok(Self { user: open("user")?, network: open("net")? })
    }

    /// Returns a path to the network namespace that this process and its children can open.
    pub(super) fn network(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.network.as_raw_fd()).into()
    }

    /// Enters the namespace, with all capabilities inside it and none outside. The process must be single-threaded.
    pub(super) fn enter(&self) -> io::Result<()> {
        Ok(setns(&self.user, CloneFlags::CLONE_NEWUSER)?)
    }

    /// Creates a recursive, ID-mapped mount of `source` at `name` in the bundle. Files owned by ID 0 appear to belong
    /// to the namespace's root, and files written by that root are stored with ID 0.
    pub(super) fn mount_mapped(&self, source: &Path, name: &str) -> Result<(), Failure> {
        let failed = Failure::doing(FailureKind::Mount, "create a mount point");
        if source.is_dir() {
            bundle::create_private_dir(Path::new(name)).map_err(&failed)?;
        } else {
            File::create(name).map_err(&failed)?;
        }

        self.mount_tree(source, Path::new(name)).map_err(|error| {
            let source = source.display();
            let message = format!(
                "cannot map the owners of {source} into a user namespace: {error}; this requires Linux 5.19 with ext4, \
                 xfs or btrfs, or Linux 6.3 with tmpfs; use another source, or remove --userns private"
            );
            Failure::new(FailureKind::Mount, message)
        })
    }

    fn mount_tree(&self, source: &Path, target: &Path) -> Result<(), Box<dyn std::error::Error>> {
        let syscall = create_syscall();
        let recursive = libc::AT_RECURSIVE as u32;
        let flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC | recursive;
        let tree = syscall.open_tree(libc::AT_FDCWD, source.to_str(), flags)?;
        map_owners(tree.as_fd(), self.user.as_fd())?;

        let target = File::open(target)?;
        let by_descriptors = MOVE_MOUNT_F_EMPTY_PATH | MOVE_MOUNT_T_EMPTY_PATH;
        Ok(syscall.move_mount(tree.as_fd(), None, target.as_fd(), None, by_descriptors)?)
    }
}

/// Turns a detached mount tree into an ID-mapped mount for a user namespace.
pub(super) fn map_owners(tree: BorrowedFd<'_>, namespace: BorrowedFd<'_>) -> Result<(), SyscallError> {
    let attributes = MountAttr {
        attr_set: MOUNT_ATTR_IDMAP,
        attr_clr: 0,
        propagation: libc::MS_PRIVATE,
        userns_fd: namespace.as_raw_fd() as u64,
    };
    let whole = AT_EMPTY_PATH | libc::AT_RECURSIVE as u32;
    create_syscall().mount_setattr(tree, Path::new(""), whole, &attributes, size_of::<MountAttr>())
}

/// Rejects a user whose UID or GIDs are outside the range of a user namespace.
pub(super) fn check(user: &User) -> Result<(), Failure> {
    let ids = user.groups.iter().chain([&user.uid, &user.gid]);
    match ids.copied().find(|id| *id >= IDS) {
        None => Ok(()),
        Some(id) => Err(Failure::new(
            FailureKind::User,
            format!("the id {id} is not in a user namespace, where the highest id is {}", IDS - 1),
        )),
    }
}
