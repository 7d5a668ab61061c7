//! Decrypts a task's secrets and configs and provides them as files for its container to mount.
//!
//! The files are written to a separate tmpfs, which is mounted on the host only while the container is being created.
//! After that, the container's bind mounts are the only references to the tmpfs. The files therefore never reach a
//! disk, are not visible on the host, and disappear with the container.
//!
//! If the task has a reload signal, the tmpfs stays mounted until the task exits, so that the files can be updated in
//! place.

use std::convert::Infallible;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::file::{FileMount, RELOAD_LABEL};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::{TaskId, TaskOrder, Views};
use shoal_containers::{Mount, MountSource};

use super::{Executor, render, template};
use crate::container::signal::signal;

/// How long a task waits for its secrets and configs to reach this node. Gossip normally needs less than a second, or
/// a few seconds if the node was offline for a long time.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The page size. Every file in a tmpfs occupies at least one page.
const PAGE_BYTES: usize = 4096;

/// A tmpfs with the files of one task. Dropping it unmounts the tmpfs, unless `keep_mounted` is set.
pub(crate) struct TaskFiles {
    directory: PathBuf,
    keep_mounted: bool,
}

impl TaskFiles {
    /// Returns the mount point of a task's tmpfs on the host.
    pub(super) fn directory(executor: &Executor, order: &TaskOrder) -> PathBuf {
        executor.files.join(order.id.to_string())
    }

    /// Waits until a task's secrets and configs are available, then writes them. Returns `None` if the task has none.
    pub(super) async fn create(executor: &Executor, order: &TaskOrder) -> Result<Option<Self>, String> {
        let mounts = order.spec.container.files.clone();
        if mounts.is_empty() {
            return Ok(None);
        }

        let mut views = executor.views.clone();
        let all_available = |views: &Arc<Views>| mounts.iter().all(|file| is_available(executor, views, order, file));
        // After a timeout, `decrypt` returns an error that names the missing file.
        let _ = tokio::time::timeout(ARRIVAL_TIMEOUT, views.wait_for(all_available)).await;

        let views = Arc::clone(&views.borrow());
        let decrypted = contents(executor, &views, order).await?;

        let keep_mounted = reload_signal(order).is_some();
        let directory = Self::directory(executor, order);
        let written = tokio::task::spawn_blocking(move || Self { directory, keep_mounted }.write(&decrypted)).await;
        let files = written.map_err(|error| error.to_string())?;
        files.map(Some).map_err(|error| format!("cannot write the secrets and configs of the task: {error}"))
    }

    fn write(self, files: &[(FileMount, Vec<u8>)]) -> io::Result<Self> {
        fs::create_dir_all(&self.directory)?;
        let bytes: usize = files.iter().map(|(file, _)| file.kind.bytes_max() + 2 * PAGE_BYTES).sum();
        let options = format!("size={bytes},mode=0700");
        let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
        flags.set(MsFlags::MS_NOEXEC, files.iter().all(|(file, _)| file.mode & 0o111 == 0));
        mount(Some("shoal"), &self.directory, Some("tmpfs"), flags, Some(options.as_str()))?;

        for (number, (file, bytes)) in files.iter().enumerate() {
            write_file(&self.directory.join(number.to_string()), file, bytes)?;
        }
        Ok(self)
    }
}

impl Drop for TaskFiles {
    fn drop(&mut self) {
        if !self.keep_mounted {
            unmount(&self.directory);
        }
    }
}

/// Returns the spec that names the versions of a task's files.
///
/// A task that reloads its files follows the newest version of its service that has the task's revision.
fn pinning_spec<'a>(views: &'a Views, order: &'a TaskOrder) -> &'a TaskSpec {
    if reload_signal(order).is_none() {
        return &order.spec;
    }
    let Some(service) = views.service(&order.service) else { return &order.spec };

    service.spec_of(order.revision).map_or(&order.spec, |spec| &spec.task)
}

/// Returns `true` if this node can decrypt the version of a file that a task needs.
fn is_available(executor: &Executor, views: &Views, order: &TaskOrder, file: &FileMount) -> bool {
    let task = pinning_spec(views, order);
    let required = required_revision(views, order, file);
    let is_known = match views.encrypted.contents().get(&file.id) {
        Some(content) => content.revision >= required,
        None => executor.vault.data_key().is_some() && required == 0,
    };

    (is_known || task.pinned(&file.id).is_some()) && views.encrypted.can_open(task, &file.id, &executor.node)
}

fn required_revision(views: &Views, order: &TaskOrder, file: &FileMount) -> u64 {
    let service = views.service(&order.service);
    service.and_then(|service| service.contents.get(&file.id).copied()).unwrap_or(0)
}

/// Decrypts a task's secrets and configs, and expands those that are templates.
async fn contents(executor: &Executor, views: &Views, order: &TaskOrder) -> Result<Vec<(FileMount, Vec<u8>)>, String> {
    let mut files = Vec::new();
    for file in &order.spec.container.files {
        files.push((file.clone(), decrypt(executor, views, order, file)?));
    }

    let fields = template::fields(order, executor.template_context(views, order));
    let order = order.clone();
    let expanded =
        tokio::task::spawn_blocking(move || render::expand(&order.spec, &fields, &mut files).map(|()| files));
    expanded.await.map_err(|error| error.to_string())?
}

fn decrypt(executor: &Executor, views: &Views, order: &TaskOrder, file: &FileMount) -> Result<Vec<u8>, String> {
    let encrypted = &views.encrypted;
    let task = pinning_spec(views, order);
    let content = encrypted.mounted(task, &file.id);
    let opened = match &content {
        Some(content) => encrypted.open_version(content, &executor.node, &*executor.vault),
        None => encrypted.open(&file.id, &executor.node, &*executor.vault),
    };
    if let Some(plain) = opened {
        return Ok(plain.0);
    }

    let kind = file.kind.word();
    let name = &file.name;
    if let Some(content) = content
        && !encrypted.has_parts(content.parts)
        && encrypted.has(&file.id)
    {
        Err(format!(
            "version {} of {kind} {name} was deleted or has not reached this node yet: replace it with `shoal {kind} \
             update`",
            content.number
        ))
    } else if !encrypted.has_mounted(task, &file.id) {
        Err(format!("{kind} {name} is missing: it was removed or has not reached this node yet"))
    } else if !content.is_some_and(|content| encrypted.has_key(&content, &executor.node)) {
        Err(format!("this node has not received the key for {kind} {name}: make sure that a manager is running"))
    } else {
        Err(format!("{kind} {name} is damaged: restore its contents with `shoal {kind} update`"))
    }
}

fn reload_signal(order: &TaskOrder) -> Option<i32> {
    signal(order.spec.labels.get(RELOAD_LABEL)?)
}

/// Updates the secrets and configs of a task that has a reload signal, and sends the signal after each change.
pub(super) async fn reload(executor: &Executor, order: &TaskOrder) -> Infallible {
    let files = &order.spec.container.files;
    let directory = TaskFiles::directory(executor, order);
    let mut views = executor.views.clone();
    let mut written = vec![None; files.len()];

    while let Some(signal) = reload_signal(order).filter(|_| !files.is_empty()) {
        let current = Arc::clone(&views.borrow_and_update());
        let task = pinning_spec(&current, order);
        let versions: Vec<_> = files.iter().map(|file| current.encrypted.mounted(task, &file.id)).collect();

        // A template can include the other files, so all of them are read after any change.
        let mut has_changed = false;
        if versions != written && files.iter().all(|file| decrypt(executor, &current, order, file).is_ok()) {
            written = versions;
            let expanded = contents(executor, &current, order).await;
            executor.symptoms.withdraw(&Symptom::ReloadFailed(order.id));
            match expanded {
                Ok(contents) => has_changed = overwrite_all(executor, order, &directory, &contents),
                Err(error) => report_failed_reload(executor, order, &error),
            }
        }

        // If the task has exited already, `release` withdraws the report.
        if has_changed
            && signal != 0
            && let Err(error) = executor.runtime.signal(&order.id.to_string(), signal).await
        {
            report_failed_reload(executor, order, &format!("cannot send the reload signal: {error}"));
        }

        if views.changed().await.is_err() {
            break;
        }
    }

    std::future::pending().await
}

/// Overwrites the files of a task. Returns `true` if any of them changed.
fn overwrite_all(executor: &Executor, order: &TaskOrder, directory: &Path, contents: &[(FileMount, Vec<u8>)]) -> bool {
    let mut has_changed = false;
    for (number, (file, bytes)) in contents.iter().enumerate() {
        match overwrite(&directory.join(number.to_string()), bytes) {
            Ok(changed) => has_changed |= changed,
            Err(error) => report_failed_reload(executor, order, &format!("cannot write {}: {error}", file.path())),
        }
    }
    has_changed
}

fn report_failed_reload(executor: &Executor, order: &TaskOrder, error: &str) {
    tracing::warn!(task = %order.id, error, "cannot update the secrets and configs of a task");
    executor.symptoms.report(Symptom::ReloadFailed(order.id), error.to_owned());
}

/// Overwrites a file in place, because the container has bind-mounted its inode. Returns `true` if it changed.
fn overwrite(path: &Path, bytes: &[u8]) -> io::Result<bool> {
    if fs::read(path)? == bytes {
        return Ok(false);
    }

    let file = OpenOptions::new().write(true).open(path)?;
    file.write_all_at(bytes, 0)?;
    file.set_len(bytes.len() as u64)?;
    Ok(true)
}

/// Unmounts the files of an exited task, if they are still mounted.
pub(super) fn release(executor: &Executor, task: &TaskId) {
    executor.symptoms.withdraw(&Symptom::ReloadFailed(*task));

    let directory = executor.files.join(task.to_string());
    if directory.exists() {
        unmount(&directory);
    }
}

/// Returns the bind mounts for a task's files in `directory`.
pub(super) fn mounts<'a>(files: &'a [FileMount], directory: &'a Path) -> impl Iterator<Item = Mount> + 'a {
    files.iter().enumerate().map(|(number, file)| Mount {
        target: file.path(),
        readonly: true,
        source: MountSource::Bind(directory.join(number.to_string())),
    })
}

/// Unmounts the files that the previous daemon left behind, except for running tasks that have a reload signal.
pub(super) fn clean(files: &Path, running: &[&TaskOrder]) {
    let is_needed =
        |name: &str| running.iter().any(|order| reload_signal(order).is_some() && order.id.to_string() == name);

    for entry in fs::read_dir(files).into_iter().flatten().flatten() {
        if !is_needed(&entry.file_name().to_string_lossy()) {
            unmount(&entry.path());
        }
    }
}

fn unmount(directory: &Path) {
    if let Err(error) = umount2(directory, MntFlags::MNT_DETACH) {
        tracing::debug!(directory = %directory.display(), %error, "nothing to unmount");
    }
    if let Err(error) = tokio::task::block_in_place(|| fs::remove_dir(directory)) {
        tracing::debug!(directory = %directory.display(), %error, "cannot remove a directory");
    }
}

fn write_file(path: &Path, file: &FileMount, bytes: &[u8]) -> io::Result<()> {
    let mut written: File = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    written.write_all(bytes)?;
    fchown(&written, Some(file.uid), Some(file.gid))?;
    written.set_permissions(Permissions::from_mode(file.mode))
}
