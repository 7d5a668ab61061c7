//! Creates a container's mounts on kernels older than 5.12, which lack mount_setattr(2).
//!
//! libcontainer uses that system call to set the flags of every mount. When the call is missing, this module removes
//! the mounts from the OCI configuration and creates them with mount(2). The shim mounts `/dev` first, because
//! libcontainer creates device nodes there. The hook `shim <bundle> mount` creates all other mounts. libcontainer runs
//! the hook in the container's namespaces, before the container's root file system becomes `/`.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sys::statvfs::statvfs;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::protocol::Failure;
use super::rootfs::Root;
use super::{FailureKind, bundle};

/// Mount options that are flags of mount(2).
const FLAGS: [(&str, MsFlags); 9] = [
    ("rw", MsFlags::empty()),
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("nodev", MsFlags::MS_NODEV),
    ("noexec", MsFlags::MS_NOEXEC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("relatime", MsFlags::MS_RELATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];

/// Flags that must be preserved when a bind mount is remounted with more flags.
const KEPT: MsFlags = MsFlags::MS_RDONLY.union(MsFlags::MS_NOSUID).union(MsFlags::MS_NODEV).union(MsFlags::MS_NOEXEC);

/// An entry of `mounts` in the OCI runtime spec.
#[derive(Debug, Serialize, Deserialize)]
struct SpecMount {
    destination: String,
    r#type: String,
    source: PathBuf,
    options: Vec<String>,
}

/// Parsed mount options.
struct Options<'a> {
    flags: MsFlags,
    propagation: Option<MsFlags>,
    is_recursively_readonly: bool,
    /// Options that are passed to the file system driver.
    data: Vec<&'a str>,
}

/// Returns `true` if the kernel lacks mount_setattr(2).
#[expect(unsafe_code, reason = "this system call has no safe wrapper")]
pub(super) fn are_needed() -> bool {
    // SAFETY: The attribute size is 0, so the kernel rejects the call without reading the null pointer.
    let result = unsafe { libc::syscall(libc::SYS_mount_setattr, -1, c"".as_ptr(), 0, std::ptr::null::<u8>(), 0) };
    result == -1 && Errno::last() == Errno::ENOSYS
}

/// Replaces the mounts in an OCI configuration with a hook that creates them.
pub(super) fn defer(config: &mut Value, root: &Root) -> Result<(), Failure> {
    let failed = Failure::doing(FailureKind::Host, "prepare the mounts of the container");
    let mounts: Vec<SpecMount> =
        serde_json::from_value(config["mounts"].take()).map_err(io::Error::from).map_err(&failed)?;

    let (dev_mounts, deferred): (Vec<_>, Vec<_>) = mounts.into_iter().partition(|mount| mount.destination == "/dev");
    for mount in &dev_mounts {
        mount.create(root)?;
    }
    bundle::write(Path::new(""), bundle::MOUNTS, &deferred).map_err(&failed)?;

    let here = std::env::current_dir().map_err(&failed)?;
    config["mounts"] = json!([]);
    // `/proc/self/exe` is the running binary, even if an upgrade has replaced the file.
    let hook = json!({ "path": "/proc/self/exe", "args": ["shoal", "shim", here, "mount"] });
    // The hooks of devices come afterwards, because they use the mounted libraries.
    let hooks = &mut config["hooks"]["createContainer"];
    let others = hooks.as_array().cloned().unwrap_or_default();
    *hooks = [hook].into_iter().chain(others).collect();
    Ok(())
}

/// Creates the deferred mounts. This runs in the hook, and the shim reads any error with [`failure`].
pub(super) fn create_deferred(bundle: &Path) -> io::Result<()> {
    std::env::set_current_dir(bundle)?;
    let mounts: Vec<SpecMount> = bundle::read(Path::new(""), bundle::MOUNTS)?;
    let root = Root::open(bundle::ROOTFS, 0)?;

    for mount in &mounts {
        if let Err(failure) = mount.create(&root) {
            bundle::write(Path::new(""), bundle::MOUNT_FAILURE, &failure)?;
            return Err(io::Error::other(failure.message));
        }
    }
    Ok(())
}

/// Creates one mount of an OCI configuration in the current namespace.
pub(super) fn create(mount: Value, root: &Root) -> Result<(), Failure> {
    let mount = serde_json::from_value::<SpecMount>(mount);
    mount.map_err(Failure::doing(FailureKind::Host, "prepare the mounts of the container"))?.create(root)
}

/// Returns the error that the hook recorded, if any.
pub(super) fn failure() -> Option<Failure> {
    bundle::read(Path::new(""), bundle::MOUNT_FAILURE).ok()
}

impl SpecMount {
    fn create(&self, root: &Root) -> Result<(), Failure> {
        self.try_create(root).map_err(|error| {
            let source = self.source.display();
            Failure::new(FailureKind::Mount, format!("cannot mount {source} at {}: {error}", self.destination))
        })
    }

    fn try_create(&self, root: &Root) -> io::Result<()> {
        let options = self.parse_options();
        let is_bind = self.r#type == "bind";
        let none = None::<&str>;

        let in_rootfs = Path::new(bundle::ROOTFS).join(self.destination.trim_start_matches('/'));
        if matches!(&*self.r#type, "proc" | "sysfs")
            && fs::symlink_metadata(in_rootfs).is_ok_and(|found| !found.is_dir())
        {
            return Err(io::Error::other("this path is not a directory in the image"));
        }

        root.create_mount_point(&self.destination, !is_bind || self.source.is_dir())?;
        let open = || root.open_mount_point(&self.destination);
        let target = open()?;
        let path = |file: &dyn AsFd| PathBuf::from(format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()));
        if !is_bind {
            let kind = if self.r#type == "cgroup" { "cgroup2" } else { &self.r#type };
            let data = options.data.join(",");
            return Ok(mount(Some(&self.source), &path(&target), Some(kind), options.flags, Some(&*data))?);
        }

        mount(Some(&self.source), &path(&target), none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        // Open the path again, because `target` refers to the file that the new mount now covers.
        let mounted = open()?;
        if let Some(propagation) = options.propagation {
            mount(none, &path(&mounted), none, MsFlags::MS_REC | propagation, none)?;
        }
        add_flags(&path(&mounted), options.flags)?;

        if options.is_recursively_readonly {
            let top = fs::read_link(path(&mounted))?;
            for mount_point in mount_points()? {
                if mount_point.starts_with(&top) {
                    add_flags(&mount_point, MsFlags::MS_RDONLY)?;
                }
            }
        }
        Ok(())
    }

    fn parse_options(&self) -> Options<'_> {
        let mut options =
            Options { flags: MsFlags::empty(), propagation: None, is_recursively_readonly: false, data: Vec::new() };
        for option in &self.options {
            match &**option {
                "rbind" => {}
                "rprivate" => options.propagation = Some(MsFlags::MS_PRIVATE),
                "rslave" => options.propagation = Some(MsFlags::MS_SLAVE),
                "rro" => options.is_recursively_readonly = true,
                option => match FLAGS.iter().find(|(name, _)| *name == option) {
                    Some((_, flag)) => options.flags |= *flag,
                    None => options.data.push(option),
                },
            }
        }
        options
    }
}

/// Adds flags to a mount and preserves its existing restrictions.
pub(super) fn add_flags(path: &Path, flags: MsFlags) -> io::Result<()> {
    if flags.is_empty() {
        return Ok(());
    }

    let current = statvfs(path)?.flags().bits();
    let kept = MsFlags::from_bits_truncate(current) & KEPT;
    let none = None::<&str>;
    Ok(mount(none, path, none, MsFlags::MS_REMOUNT | MsFlags::MS_BIND | flags | kept, none)?)
}

/// Returns all mount points of this process. See proc(5).
fn mount_points() -> io::Result<Vec<PathBuf>> {
    let text = fs::read("/proc/self/mountinfo")?;
    let fields = text.split(|byte| *byte == b'\n').filter_map(|line| line.split(|byte| *byte == b' ').nth(4));
    Ok(fields.map(|field| OsString::from_vec(unescaped(field)).into()).collect())
}

/// Decodes octal escapes such as `\040`, which mountinfo uses for whitespace and backslashes.
fn unescaped(mut field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some((first, rest)) = field.split_first() {
        let octal = rest.get(..3).and_then(|digits| std::str::from_utf8(digits).ok());
        match octal.and_then(|digits| u8::from_str_radix(digits, 8).ok()).filter(|_| *first == b'\\') {
            Some(byte) => {
                bytes.push(byte);
                field = &rest[3..];
            }
            None => {
                bytes.push(*first);
                field = rest;
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mountinfo_escapes_are_decoded() {
        assert_eq!(unescaped(br"/a\040b\134\011c"), b"/a b\\\tc");
        assert_eq!(unescaped(br"/a\04"), br"/a\04");
        assert!(mount_points().unwrap().contains(&"/proc".into()));
    }
}
