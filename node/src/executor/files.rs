//! Files: the secrets and configs of a task, opened and put where its container gets them from.
//!
//! They are written to a tmpfs of their own that is mounted for as long as the container is being made. The container
//! has bound them by then, and what it has bound is all that is left of the tmpfs: nothing is on a disk, nothing is
//! found on the host, and nothing stays when the container ends. For a task that takes a signal when they change, the
//! tmpfs stays mounted until it ends, and they are written over.

use std::convert::Infallible;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use shoal_cluster::intent::model::service::file::{FileMount, RELOAD_LABEL};
use shoal_cluster::{TaskId, TaskOrder, Views};
use shoal_containers::{Mount, MountSource};

use super::{Executor, spec};

/// How long a task waits for the bytes of its secrets and configs: gossip takes less than a second, a node that was
/// away for long some seconds.
const ARRIVE_MAX: Duration = Duration::from_secs(30);
/// Bytes of a page, which every file takes at least one of.
const PAGE_BYTES: usize = 4096;

/// A tmpfs with the files of one task. It is unmounted when this is dropped, unless it stays.
pub(super) struct TaskFiles {
    directory: PathBuf,
    stays: bool,
}

impl TaskFiles {
    /// Returns where a task's files are while its container is being made.
    pub(super) fn directory(executor: &Executor, order: &TaskOrder) -> PathBuf {
        executor.files.join(order.id.to_string())
    }

    /// Waits for the bytes of a task's secrets and configs, and writes them.
    pub(super) async fn make(executor: &Executor, order: &TaskOrder) -> Result<Option<Self>, String> {
        let mounts = order.spec.container.files.clone();
        if mounts.is_empty() {
            return Ok(None);
        }
        let mut views = executor.views.clone();
        let here = |views: &Arc<Views>| mounts.iter().all(|file| is_here(executor, views, order, file));
        // One that has not come is named below.
        let _ = tokio::time::timeout(ARRIVE_MAX, views.wait_for(here)).await;
        let views = Arc::clone(&views.borrow());
        let opened = mounts.into_iter().map(|file| open(executor, &views, &file).map(|bytes| (file, bytes)));
        let (opened, stays) = (opened.collect::<Result<Vec<_>, _>>()?, reload_signal(order).is_some());
        let directory = Self::directory(executor, order);
        let written = tokio::task::spawn_blocking(move || Self::write(Self { directory, stays }, &opened)).await;
        let files = written.map_err(|error| error.to_string())?;
        files.map(Some).map_err(|error| format!("cannot write the secrets and configs of the task: {error}"))
    }

    fn write(self, files: &[(FileMount, Vec<u8>)]) -> io::Result<Self> {
        fs::create_dir_all(&self.directory)?;
        let bytes: usize = files.iter().map(|(file, _)| file.kind.bytes_max() + 2 * PAGE_BYTES).sum();
        let options = format!("size={bytes},mode=0700");
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        mount(Some("shoal"), &self.directory, Some("tmpfs"), flags, Some(options.as_str()))?;
        for (number, (file, bytes)) in files.iter().enumerate() {
            write_file(&self.directory.join(number.to_string()), file, bytes)?;
        }
        Ok(self)
    }
}

impl Drop for TaskFiles {
    fn drop(&mut self) {
        if !self.stays {
            unmount(&self.directory);
        }
    }
}

/// Returns `true` if this node has a file's bytes as new as the task's service wants them, and their key.
fn is_here(executor: &Executor, views: &Views, order: &TaskOrder, file: &FileMount) -> bool {
    let encrypted = &views.encrypted;
    let Some(content) = encrypted.contents().get(&file.id) else {
        return encrypted.has(&file.id) && executor.vault.data_key().is_some() && wanted(views, order, file) == 0;
    };
    encrypted.has(&file.id)
        && encrypted.opens(&file.id, &executor.node)
        && content.revision >= wanted(views, order, file)
}

fn wanted(views: &Views, order: &TaskOrder, file: &FileMount) -> u64 {
    let service = views.services.iter().find(|service| service.id == order.service);
    service.and_then(|service| service.contents.get(&file.id).copied()).unwrap_or(0)
}

fn open(executor: &Executor, views: &Views, file: &FileMount) -> Result<Vec<u8>, String> {
    let (encrypted, what, name) = (&views.encrypted, file.kind.word(), &file.name);
    let opened = encrypted.open(&file.id, &executor.node, &*executor.vault);
    opened.map(|plain| plain.0).ok_or_else(|| {
        match (encrypted.has(&file.id), encrypted.opens(&file.id, &executor.node)) {
            (false, _) => format!("{what} {name} is not there: it was removed, or has not arrived yet"),
            (true, false) => format!("no manager has handed this node the key of {what} {name}: start one"),
            (true, true) => format!("{what} {name} is damaged: `shoal {what} update` gives it its bytes again"),
        }
    })
}

fn reload_signal(order: &TaskOrder) -> Option<i32> {
    spec::signal(order.spec.labels.get(RELOAD_LABEL)?)
}

/// Writes other bytes of a running task's secrets and configs into its files, and sends it its signal, if it has one.
pub(super) async fn reload(executor: &Executor, order: &TaskOrder) -> Infallible {
    let (files, mut views) = (&order.spec.container.files, executor.views.clone());
    let (directory, mut written) = (TaskFiles::directory(executor, order), vec![None; files.len()]);
    while let Some(signal) = reload_signal(order).filter(|_| !files.is_empty()) {
        let (present, mut has_changed) = (Arc::clone(&views.borrow_and_update()), false);
        for (number, (file, written)) in files.iter().zip(&mut written).enumerate() {
            let content = present.encrypted.contents().get(&file.id).copied();
            let Some(bytes) = (content != *written).then(|| open(executor, &present, file).ok()).flatten() else {
                continue;
            };
            *written = content;
            match write_over(&directory.join(number.to_string()), &bytes) {
                Ok(is_other) => has_changed |= is_other,
                Err(error) => {
                    tracing::warn!(task = %order.id, file = file.path(), %error, "cannot give a task new bytes")
                }
            }
        }
        if has_changed && signal != 0 {
            // It may have ended.
            let _ = executor.runtime.signal(&order.id.to_string(), signal).await;
        }
        if views.changed().await.is_err() {
            break;
        }
    }
    std::future::pending().await
}

/// Returns `true` if the file had other bytes. It must stay the same file, which the container has bound.
fn write_over(path: &Path, bytes: &[u8]) -> io::Result<bool> {
    if fs::read(path)? == bytes {
        return Ok(false);
    }
    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(bytes, 0).and_then(|()| file.set_len(bytes.len() as u64)).map(|()| true)
}

/// Removes the files of a task that has ended, if they have stayed.
pub(super) fn release(executor: &Executor, task: &TaskId) {
    let directory = executor.files.join(task.to_string());
    if directory.exists() {
        unmount(&directory);
    }
}

/// Returns how a task's files are mounted from its directory.
pub(super) fn mounts<'a>(files: &'a [FileMount], directory: &'a Path) -> impl Iterator<Item = Mount> + 'a {
    files.iter().enumerate().map(|(number, file)| Mount {
        target: file.path(),
        readonly: true,
        source: MountSource::Bind(directory.join(number.to_string())),
    })
}

/// Removes what the last daemon has left, but what stays for these tasks, which run.
pub(super) fn clean(files: &Path, running: &[&TaskOrder]) {
    let stays = |name: &str| running.iter().any(|order| reload_signal(order).is_some() && order.id.to_string() == name);
    let left = fs::read_dir(files).into_iter().flatten().flatten();
    left.filter(|entry| !stays(&entry.file_name().to_string_lossy())).for_each(|entry| unmount(&entry.path()));
}

fn unmount(directory: &Path) {
    if let Err(error) = umount2(directory, MntFlags::MNT_DETACH) {
        tracing::debug!(directory = %directory.display(), %error, "nothing to unmount");
    }
    if let Err(error) = fs::remove_dir(directory) {
        tracing::debug!(directory = %directory.display(), %error, "cannot remove a directory");
    }
}

fn write_file(path: &Path, file: &FileMount, bytes: &[u8]) -> io::Result<()> {
    let mut written: File = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    written.write_all(bytes)?;
    fchown(&written, Some(file.uid), Some(file.gid))?;
    written.set_permissions(Permissions::from_mode(file.mode))
}
