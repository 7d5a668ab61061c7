//! Takes over the containers of the previous daemon, and stops all containers when the daemon shuts down.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::future::join_all;
use shoal_api::access::API_LABEL;
use shoal_containers::ContainerState;
use shoal_sys::supervisor;

use super::control::DEFAULT_TIMEOUT_S;
use super::remove::{remove_files, unless_missing};
use super::{CONTAINERS, Container, Error, Record, Standalone, Status, StopOptions, health, on_disk, record, restart};
use crate::container::oom::{self, OomKills};
use crate::executor::socket::read_only_path;

/// A copy of the kernel's boot ID. A daemon that stops its containers deletes this file.
const BOOT_ID: &str = "boot-id";
/// Stored in place of a boot ID that cannot be read, so that the ID of an earlier boot does not look like a reboot.
const UNKNOWN_BOOT_ID: &[u8] = b"unknown";
/// The grace period at shutdown of a container whose stop timeout is unlimited.
const UNLIMITED_TIMEOUT_S: i64 = 15 * 60;
const SAVE_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Whether the containers of the previous daemon have been stopped by a reboot or a shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Boot {
    Same,
    New,
    /// Restart policies apply as after a reboot, but nothing is deleted, because containers may still be running.
    Unknown,
}

impl Boot {
    /// Compares the ID in a file with the kernel's boot ID, which is `None` if it cannot be read.
    fn detect(file: &Path, current: Option<&[u8]>) -> Self {
        match (fs::read(file), current) {
            (Err(error), _) if error.kind() == io::ErrorKind::NotFound => Self::New,
            (Ok(stored), Some(current)) if stored == current => Self::Same,
            (Ok(stored), Some(_)) if stored != UNKNOWN_BOOT_ID => Self::New,
            (Ok(_), _) => Self::Unknown,
            (Err(error), _) => {
                tracing::warn!(file = %file.display(), %error, "cannot read the stored boot ID");
                Self::Unknown
            }
        }
    }
}

impl Standalone {
    /// Loads the containers, adopts those that run, finishes removals and applies restart policies.
    pub async fn recover(self: &Arc<Self>) -> Result<(), Error> {
        // This comes first, because it decides whether a damaged record may be deleted.
        let boot_id = fs::read("/proc/sys/kernel/random/boot_id")
            .inspect_err(|error| tracing::warn!(%error, "cannot read the kernel's boot ID"))
            .ok();
        let boot = Boot::detect(&self.directory.join(BOOT_ID), boot_id.as_deref());

        let top = self.directory.join(CONTAINERS);
        let reading = top.clone();
        for (id, mut record) in on_disk("read the containers", move || read_records(&reading, boot)).await? {
            self.mounts.update_paths(&mut record.mounts);
            let image = self.hold_image(record.image_id.clone()).await;
            let container = Container::new(id.clone(), top.join(id), record, image);
            self.reconcile(&container);
            self.registry.lock().insert(&container);
        }

        for run in self.runtime.list() {
            let is_abandoned = matches!(run.state, ContainerState::Created { .. }) || !top.join(&run.id).exists();
            if is_abandoned && let Err(error) = self.runtime.remove(&run.id).await {
                tracing::warn!(container = run.id, %error, "cannot clean up after an interrupted start");
            }
        }

        let containers = self.list();
        let mut members = Vec::new();
        let mut mounts = Vec::new();
        for container in &containers {
            let record = container.record();
            members.push((container.as_member(), record.state.pid));
            mounts.push((container.id.clone(), record.mounts.clone(), record.state.pid.is_some()));
        }
        self.mounts.recover(mounts).await;
        self.networks.recover(members).await;

        for container in &containers {
            self.resume(container, boot).await?;
        }
        // The ID is saved last, so that the next daemon repeats the steps of a boot if this one fails before here.
        if boot != Boot::Same
            && let Err(error) = fs::write(self.directory.join(BOOT_ID), boot_id.as_deref().unwrap_or(UNKNOWN_BOOT_ID))
        {
            tracing::warn!(%error, "cannot save the boot ID, so the next daemon will behave as after a reboot");
        }

        supervisor::spawn("oom-kills", Arc::clone(self).report_oom_kills());
        supervisor::spawn("container-records", Arc::clone(self).keep_retrying_saves());
        Ok(())
    }

    /// Corrects a record with the runtime's state, because the daemon can exit between a start and its record.
    fn reconcile(&self, container: &Container) {
        let run = self.runtime.status(&container.id);
        let started_ms = run.as_ref().map_or(0, |run| run.started_at_ms);
        let pid = run.and_then(|run| if let ContainerState::Running { pid } = run.state { Some(pid) } else { None });

        container.change(|record| {
            if started_ms != 0 && started_ms != record.state.started_ms && record.state.status != Status::Removing {
                record.state.record_start(pid.unwrap_or_default(), started_ms);
                health::begin(record);
            }
            record.state.pid = pid;
        });
    }

    async fn resume(self: &Arc<Self>, container: &Arc<Container>, boot: Boot) -> Result<(), Error> {
        let mut locked = container.lock().await?;
        let record = container.record();
        let state = &record.state;
        let standalone = Arc::clone(self);
        let resumed = Arc::clone(container);

        if state.is_running() {
            tracing::debug!(parent: &container.span(), pid = state.pid, "adopting the container");
            // This also handles an exit that the previous daemon has missed.
            self.supervise(container);
            tokio::spawn(async move {
                standalone.repair(&resumed).await;
                drop(locked);
            });
        } else if state.status == Status::Removing || boot == Boot::New && record.host.auto_remove {
            let volumes = state.removes_volumes || state.status != Status::Removing;
            tokio::spawn(async move { standalone.remove_or_warn(&resumed, &mut locked, volumes).await });
        } else if state.status == Status::Restarting || boot != Boot::Same && restart::is_due_at_boot(&record) {
            container.change(|record| {
                record.state.status = Status::Restarting;
                record.state.is_stopped_by_user = false;
                record.state.restart_delay_ms = 0;
            });
            container.save_or_warn(&locked).await;
            self.restart_after(container, &mut locked, Duration::ZERO);
        } else {
            self.forward_log(container);
        }
        Ok(())
    }

    /// Gives an adopted container this daemon's API socket, and undoes a `pause` or `unpause` that was not recorded.
    async fn repair(&self, container: &Container) {
        let id = &container.id;
        let record = container.record();
        if record.state.pid.is_none() {
            return;
        }

        let frozen = if record.state.is_paused() { self.runtime.freeze(id).await } else { self.runtime.thaw(id).await };
        // A container that an earlier release has started has the full socket despite the label, so try both.
        let mut rebound = self.runtime.rebind_socket(id, &self.socket).await;
        if record.config.labels.contains_key(API_LABEL) {
            rebound = rebound.and(self.runtime.rebind_socket(id, &read_only_path(&self.socket)).await);
        }
        if let Err(error) = rebound.and(frozen) {
            tracing::warn!(container = record.name, %error, "cannot fully adopt a container: restart it");
        }
    }

    async fn report_oom_kills(self: Arc<Self>) {
        let mut kills = OomKills::start(self.runtime.clone()).await;
        loop {
            tokio::time::sleep(oom::INTERVAL).await;
            if self.registry.lock().is_empty() {
                continue;
            }

            for container in kills.poll().await.iter().filter_map(|id| self.find_exactly(id)) {
                container.change(|record| record.state.is_oom_killed = true);
                self.emit(&container, "oom");
            }
        }
    }

    async fn keep_retrying_saves(self: Arc<Self>) {
        loop {
            tokio::time::sleep(SAVE_RETRY_INTERVAL).await;
            self.retry_saves().await;
        }
    }

    /// Writes the changes that were made on a full disk. Otherwise the next daemon would undo a `stop` or a `pause`.
    async fn retry_saves(&self) {
        for container in self.list() {
            container.retry_save().await;
        }
    }

    /// Stops all containers. The next daemon starts them according to their restart policies.
    pub async fn shut_down(&self) {
        self.stopping.cancel();
        // Without the file, the next daemon behaves as after a reboot.
        let _ = fs::remove_file(self.directory.join(BOOT_ID));

        let containers = self.list();
        let active = containers.iter().filter(|container| container.record().state.is_active());
        for error in join_all(active.map(|container| self.stop_for_shutdown(container))).await {
            if let Err(error @ Error::Failed(_)) = error {
                tracing::warn!(%error, "cannot stop a container");
            }
        }
        self.retry_saves().await;
        self.networks.remove_unused().await;
    }

    /// Returns the longest time that [`Self::shut_down`] gives a container to exit.
    pub fn longest_grace(&self) -> Duration {
        let containers = self.list();
        let active = containers.iter().filter(|container| container.record().state.is_active());
        let seconds = active.map(|container| shutdown_timeout_s(container)).max().unwrap_or_default();
        Duration::from_secs(seconds.unsigned_abs())
    }

    async fn stop_for_shutdown(&self, container: &Container) -> Result<(), Error> {
        let timeout_s = Some(shutdown_timeout_s(container));
        self.end_run(container, container.lock().await?, StopOptions { signal: None, timeout_s }).await?;

        // The lock is free again once the exit is on disk.
        let _locked = container.lock().await?;
        self.forwarders.flush(&container.id).await;
        Ok(())
    }
}

fn shutdown_timeout_s(container: &Container) -> i64 {
    let seconds = container.record().config.stop_timeout.unwrap_or(DEFAULT_TIMEOUT_S);
    if seconds < 0 { UNLIMITED_TIMEOUT_S } else { seconds }
}

/// Reads all records, and deletes the remains of interrupted creations and removals. The files of a damaged or lost
/// record are left alone, unless the boot would have removed the container anyway.
fn read_records(top: &Path, boot: Boot) -> io::Result<Vec<(String, Record)>> {
    let mut records: Vec<(String, Record)> = Vec::new();
    for entry in fs::read_dir(top)? {
        let entry = entry?;
        let directory = entry.path();
        let id = entry.file_name().to_string_lossy().into_owned();
        if id.len() != 64 || !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            continue;
        }

        let handled = match read_record(&directory) {
            Ok(record) => {
                records.push((id, record));
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => remove_unrecorded(&directory),
            Err(_) if is_removed_by_boot(&directory, boot) => remove_files(&directory),
            Err(error) => Err(error),
        };
        if let Err(error) = handled {
            tracing::error!(directory = %directory.display(), %error, "cannot load a container; its files are kept");
        }
    }

    // A power cut can bring back a disposable container whose name has been used again. The last record gets the name.
    records.sort_by_key(|(_, record)| !record.is_disposable());
    Ok(records)
}

fn remove_unrecorded(directory: &Path) -> io::Result<()> {
    if !directory.join(record::DISPOSABLE).exists() {
        // This fails unless the storage is empty, as it is after an interrupted creation.
        unless_missing(fs::remove_dir(directory.join(record::STORAGE)))?;
    }
    remove_files(directory)
}

/// Returns `true` if a container would be removed now whatever its record says. See [`Record::is_disposable`].
fn is_removed_by_boot(directory: &Path, boot: Boot) -> bool {
    // Without a boot, the container may still be running.
    boot == Boot::New && directory.join(record::DISPOSABLE).exists()
}

fn read_record(directory: &Path) -> io::Result<Record> {
    Ok(serde_json::from_slice(&fs::read(directory.join(record::FILE))?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a container's directory with these files, and returns its path.
    fn store(top: &Path, digit: &str, files: &[(&str, &str)]) -> std::path::PathBuf {
        let directory = top.join(digit.repeat(64));
        fs::create_dir(&directory).unwrap();
        for (name, contents) in files {
            fs::write(directory.join(name), contents).unwrap();
        }
        directory
    }

    #[test]
    fn damaged_record_is_deleted_only_at_boot_and_only_if_disposable() {
        let top = tempfile::tempdir().unwrap();
        let durable = store(top.path(), "a", &[(record::FILE, "")]);
        let disposable = store(top.path(), "b", &[(record::FILE, "\0\0"), (record::DISPOSABLE, "")]);

        assert!(read_records(top.path(), Boot::Same).unwrap().is_empty());
        assert!(durable.exists() && disposable.exists());

        assert!(read_records(top.path(), Boot::New).unwrap().is_empty());
        assert!(durable.exists() && !disposable.exists());
    }

    #[test]
    fn lost_record_does_not_delete_the_writable_layer() {
        let top = tempfile::tempdir().unwrap();
        let lost = store(top.path(), "a", &[]);
        let half_removed = store(top.path(), "b", &[(record::DISPOSABLE, "")]);
        let half_created = store(top.path(), "c", &[]);
        for directory in [&lost, &half_removed] {
            fs::create_dir_all(directory.join("storage/upper")).unwrap();
        }
        fs::create_dir(half_created.join("storage")).unwrap();

        assert!(read_records(top.path(), Boot::Same).unwrap().is_empty());
        assert!(lost.join("storage/upper").exists());
        assert!(!half_removed.exists() && !half_created.exists());
    }

    #[test]
    fn unreadable_boot_id_deletes_nothing() {
        let top = tempfile::tempdir().unwrap();
        let file = top.path().join(BOOT_ID);
        let current = Some(b"current".as_slice());
        assert_eq!(Boot::detect(&file, current), Boot::New);

        for (stored, boot) in [("current", Boot::Same), ("earlier", Boot::New), ("unknown", Boot::Unknown)] {
            fs::write(&file, stored).unwrap();
            assert_eq!(Boot::detect(&file, current), boot, "{stored}");
            assert_eq!(Boot::detect(&file, None), Boot::Unknown, "{stored}");
        }

        // A directory in place of the file makes the read fail, even for root.
        fs::remove_file(&file).unwrap();
        fs::create_dir(&file).unwrap();
        let disposable = store(top.path(), "b", &[(record::FILE, ""), (record::DISPOSABLE, "")]);
        assert!(read_records(top.path(), Boot::detect(&file, current)).unwrap().is_empty());
        assert!(disposable.exists());
    }

    #[test]
    fn disposable_containers_are_loaded_first() {
        let top = tempfile::tempdir().unwrap();
        for number in 0..10 {
            let mut stored = Record::default();
            stored.host.auto_remove = number % 2 == 1;
            store(top.path(), &number.to_string(), &[(record::FILE, &serde_json::to_string(&stored).unwrap())]);
        }

        let records = read_records(top.path(), Boot::New).unwrap();
        let are_disposable: Vec<bool> = records.iter().map(|(_, record)| record.is_disposable()).collect();
        assert_eq!(are_disposable, [[true; 5], [false; 5]].concat());
    }
}
