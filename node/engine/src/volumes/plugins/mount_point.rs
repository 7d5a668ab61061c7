//! Inspects the mount points that plugins return. Their file systems can hang, so each check has its own thread.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::errno::Errno;
use nix::mount::{MntFlags, umount2};
use tokio::sync::oneshot;

use super::client::{Failure, excerpt};

/// How long a check for a disconnected mount may take. Such a mount fails at once, so a slow mount is still connected.
const DETACH_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that a mount point is a directory on this host, and returns its real path. `plugin` is the plugin's process.
pub(super) async fn validate(text: String, plugin: Option<i32>, timeout: Duration) -> Result<PathBuf, Failure> {
    let shown = excerpt(&text);
    let checked = tokio::time::timeout(timeout, in_thread(move || check(Path::new(&text), plugin))).await;
    let checked = checked.ok().flatten().unwrap_or_else(|| Err("does not respond".to_owned()));
    checked.map_err(|reason| Failure::BadMountPoint(format!("{shown:?} {reason}")))
}

fn check(path: &Path, plugin: Option<i32>) -> Result<PathBuf, String> {
    if !path.is_absolute() {
        return Err("is not an absolute path".to_owned());
    }

    let real = path.canonicalize().map_err(|error| format!("cannot be opened on this node: {error}"))?;
    if !real.is_dir() || real.parent().is_none() {
        return Err("is not a directory below /".to_owned());
    }

    // If a mount stays inside the plugin's container, the task would write to the empty directory underneath it.
    let is_mounted_for_plugin =
        plugin.is_some_and(|pid| is_mount_point(&Path::new(&format!("/proc/{pid}/root")).join(path.trim_prefix("/"))));
    if is_mounted_for_plugin && !is_mount_point(&real) {
        return Err(
            "is mounted only in the plugin's container: bind its parent with bind-propagation=rshared".to_owned()
        );
    }
    Ok(real)
}

/// Returns `true` if a directory is on another file system than its parent.
fn is_mount_point(path: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    device(path).zip(device(&path.join(".."))).is_some_and(|(own, parent)| own != parent)
}

/// Returns `true` if a path is on a FUSE file system whose server has exited. Such a mount never recovers.
pub(crate) async fn is_disconnected(path: PathBuf) -> bool {
    // Unlike stat(2), statfs(2) is never answered from the kernel's cache.
    let checked = in_thread(move || nix::sys::statfs::statfs(&path).err());
    matches!(checked.await.flatten(), Some(Errno::ENOTCONN | Errno::ECONNABORTED))
}

/// Removes the mount that a killed plugin has left behind, because it would keep the plugin from mounting again.
pub(super) async fn detach_if_disconnected(path: &Path) {
    if tokio::time::timeout(DETACH_TIMEOUT, is_disconnected(path.to_owned())).await == Ok(true) {
        match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => tracing::info!(path = %path.display(), "removed a disconnected mount of a volume plugin"),
            Err(error) => tracing::warn!(path = %path.display(), %error, "cannot remove a disconnected mount"),
        }
    }
}

/// Runs `work` in a new thread. A blocked thread of tokio's pool would keep the daemon from exiting.
async fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().spawn(move || drop(sender.send(work()))).ok()?;
    receiver.await.ok()
}
