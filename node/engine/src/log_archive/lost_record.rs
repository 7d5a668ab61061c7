//! Keeps a log readable after its record was lost.
//!
//! A power cut can empty a new file, but rarely loses its name alone. The name of an empty file, the label, therefore
//! repeats the task's service and slot.

use std::net::Ipv6Addr;
use std::path::Path;
use std::time::UNIX_EPOCH;
use std::{fs, io};

use shoal_cluster::address::Addresses;
use shoal_cluster::reports::task::{End, TaskState};
use shoal_cluster::{ObjectId, ServiceId, TaskId, TaskOutcome};
use shoal_containers::log::stored;

use super::{ArchivedTask, Entry, RECORD};

const LABEL_PREFIX: &str = "service.";

struct Label {
    service: ServiceId,
    slot: u32,
    service_name: String,
}

impl Label {
    fn parse(file: &fs::DirEntry) -> Option<Self> {
        let name = file.file_name();
        let mut parts = name.to_str()?.strip_prefix(LABEL_PREFIX)?.splitn(3, '.');
        Some(Self {
            service: ServiceId(ObjectId::parse(parts.next()?)?.0),
            slot: parts.next()?.parse().ok()?,
            service_name: parts.next()?.to_owned(),
        })
    }
}

pub(super) fn write_label(directory: &Path, task: &ArchivedTask) -> io::Result<()> {
    fs::write(directory.join(format!("{LABEL_PREFIX}{}.{}.{}", task.service, task.slot, task.service_name)), "")
}

/// Describes a task from the files in its directory. Returns `None` if there is no log.
pub(super) fn substitute(directory: &Path) -> Option<Entry> {
    let id = TaskId(ObjectId::parse(directory.file_name()?.to_str()?)?.0);
    let files = stored::files(directory);
    let since_ms = files.last()?.modified.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok()?;

    let label = fs::read_dir(directory).ok()?.flatten().find_map(|file| Label::parse(&file));
    let label =
        label.unwrap_or_else(|| Label { service: ServiceId([0; 16]), slot: 0, service_name: "unknown".to_owned() });
    let error = "task: the record of its exit was lost".to_owned();
    let task = ArchivedTask {
        id,
        service: label.service,
        service_name: label.service_name,
        slot: label.slot,
        revision: 0,
        image: String::new(),
        addresses: Addresses { v4: None, v6: Ipv6Addr::UNSPECIFIED },
        tty: false,
        outcome: TaskOutcome {
            state: TaskState::Shutdown,
            since_ms,
            exit_code: None,
            error,
            end: Some(End::Interrupted),
        },
        is_first_failure: false,
        origin: None,
        logged: stored::time_range(directory).ok().flatten(),
    };

    let record_bytes = serde_json::to_vec(&task).ok()?.len();
    Some(Entry { task, record_bytes, files, is_substitute: true })
}

/// Removes a directory that is known to contain no log. The next daemon repeats a removal that fails.
pub(super) fn remove_unless_logged(directory: &Path) {
    let Ok(mut files) = fs::read_dir(directory) else { return };
    if files.all(|file| file.is_ok_and(|file| file.file_name() == RECORD || Label::parse(&file).is_some())) {
        let _ = fs::remove_dir_all(directory);
    }
}
