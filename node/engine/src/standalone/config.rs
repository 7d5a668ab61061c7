//! Rejects the options of a standalone container that are invalid or not supported.

use shoal_api::devices::NVIDIA;

use super::{Error, Record, restart};
use crate::container::config::Isolation;
use crate::container::signal::parse_signal;
use crate::container::{is_empty, non_empty};

/// Each event of a container carries its labels, and the node keeps the recent events in memory.
const LABELS_BYTES_MAX: usize = 256 << 10;

/// Validates the settings that are not part of the runtime's spec.
pub(super) fn check(record: &Record) -> Result<(), Error> {
    if record.config.command().is_empty() {
        return Err(Error::Invalid("no command specified: the image has none, so add one after its name".to_owned()));
    }
    if let Some(signal) = non_empty(&record.config.stop_signal).filter(|signal| parse_signal(signal).is_none()) {
        return Err(Error::Invalid(format!("invalid signal: {signal:.200}")));
    }

    let labels = record.config.labels.iter();
    if labels.map(|(name, value)| name.len() + value.len()).sum::<usize>() > LABELS_BYTES_MAX {
        return Err(Error::Invalid(format!("the labels exceed the limit of {} KiB", LABELS_BYTES_MAX >> 10)));
    }

    restart::check(&record.host)?;
    if let Some(check) = &record.config.healthcheck {
        check.validate()?;
    }
    // Whether the devices exist is checked at each start, because they may appear later.
    for request in record.host.device_requests.iter().flatten() {
        request.selection().map_err(Error::Invalid)?;
    }
    check_supported(record)
}

fn check_supported(record: &Record) -> Result<(), Error> {
    let host = &record.host;
    let options = [
        (!is_empty(&host.blkio_weight_device), "--blkio-weight-device", "use --blkio-weight"),
        (host.cpu_realtime_period != 0 || host.cpu_realtime_runtime != 0, "--cpu-rt-*", "use --cpu-shares"),
        (host.storage_opt.as_ref().is_some_and(|all| !all.is_empty()), "--storage-opt", "remove the option"),
        (
            non_empty(&host.runtime).is_some_and(|name| !["runc", NVIDIA].contains(&name)),
            "--runtime",
            "use `shoal up --runtime`",
        ),
        (non_empty(&host.userns_mode).is_some_and(|mode| mode != "host"), "this --userns mode", "remove the option"),
        (!host.cgroup.is_empty(), "HostConfig.Cgroup", "use --cgroup-parent"),
        (matches!(host.isolation, Isolation::Process | Isolation::Hyperv), "--isolation", "remove the option"),
        (
            !is_empty(&host.masked_paths) || !is_empty(&host.readonly_paths),
            "custom MaskedPaths and ReadonlyPaths",
            "omit them, or use --security-opt systempaths=unconfined",
        ),
    ];

    match options.into_iter().find(|(is_used, ..)| *is_used) {
        Some((_, option, instead)) => Err(Error::Unsupported(format!("shoal does not support {option}: {instead}"))),
        None => Ok(()),
    }
}
