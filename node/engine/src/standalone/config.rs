//! Completes a client's configuration with the image's, and rejects options that are invalid or not supported.

use std::collections::HashSet;

use bollard::models::{ContainerConfig, HealthConfig, HostConfigIsolationEnum as Isolation};
use shoal_images::Image;

use super::{Error, Record, given, health, restart};
use crate::container::signal::parse_signal;

/// Each event of a container carries its labels, and the node keeps the recent events in memory.
const LABELS_BYTES_MAX: usize = 256 << 10;

/// Fills in the settings that the client has left to the image.
pub(super) fn merge_image(config: &mut ContainerConfig, image: &Image) {
    let defaults = image.config.config().clone().unwrap_or_default();
    or_text(&mut config.user, defaults.user());
    or_text(&mut config.working_dir, defaults.working_dir());
    or_text(&mut config.stop_signal, defaults.stop_signal());
    merge_command(config, defaults.entrypoint(), defaults.cmd());
    merge_environment(config, defaults.env().as_deref().unwrap_or_default());
    merge_set(&mut config.exposed_ports, defaults.exposed_ports());
    merge_set(&mut config.volumes, defaults.volumes());

    let mut labels = defaults.labels().clone().unwrap_or_default();
    labels.extend(config.labels.take().into_iter().flatten());
    config.labels = Some(labels);
    config.shell = config.shell.take().or_else(|| image.docker.shell.clone());

    if let Some(check) = &image.docker.healthcheck {
        let own = config.healthcheck.take().unwrap_or_default();
        let or = |own: Option<i64>, default: Option<i64>| own.filter(|number| *number != 0).or(default);
        config.healthcheck = Some(HealthConfig {
            test: own.test.filter(|test| !test.is_empty()).or_else(|| check.test.clone()),
            interval: or(own.interval, check.interval),
            timeout: or(own.timeout, check.timeout),
            retries: or(own.retries, check.retries),
            start_period: or(own.start_period, check.start_period),
            start_interval: or(own.start_interval, check.start_interval),
        });
    }
}

pub(super) fn or_text(own: &mut Option<String>, default: &Option<String>) {
    *own = given(own).or(given(default)).map(str::to_owned);
}

/// Appends the default variables that the client has neither set nor removed.
pub(super) fn merge_environment(config: &mut ContainerConfig, defaults: &[String]) {
    let name = |entry: &String| entry.split('=').next().unwrap_or_default().to_owned();
    let own = config.env.get_or_insert_default();
    let names: HashSet<String> = own.iter().map(name).collect();
    own.extend(defaults.iter().filter(|entry| !names.contains(&name(entry))).cloned());
}

/// An entrypoint from the client also discards the image's command. The entrypoint `[""]` stands for none.
fn merge_command(config: &mut ContainerConfig, entrypoint: &Option<Vec<String>>, cmd: &Option<Vec<String>>) {
    if is_empty(&config.entrypoint) && is_empty(&config.cmd) {
        config.cmd.clone_from(cmd);
    }

    match config.entrypoint.as_deref() {
        None => config.entrypoint.clone_from(entrypoint),
        Some([only]) if only.is_empty() => config.entrypoint = Some(Vec::new()),
        Some(_) => {}
    }
}

fn merge_set(own: &mut Option<Vec<String>>, defaults: &Option<Vec<String>>) {
    let mut all: Vec<String> = own.iter().chain(defaults).flatten().cloned().collect();
    all.sort();
    all.dedup();
    *own = (!all.is_empty()).then_some(all);
}

pub(super) fn is_empty<T>(list: &Option<Vec<T>>) -> bool {
    list.as_ref().is_none_or(Vec::is_empty)
}

/// Validates the settings that are not part of the runtime's spec.
pub(super) fn check(record: &Record) -> Result<(), Error> {
    if record.command().is_empty() {
        return Err(Error::Invalid("no command specified: the image has none, so add one after its name".to_owned()));
    }
    if let Some(signal) = given(&record.config.stop_signal).filter(|signal| parse_signal(signal).is_none()) {
        return Err(Error::Invalid(format!("invalid signal: {signal:.200}")));
    }

    let labels = record.config.labels.iter().flatten();
    if labels.map(|(name, value)| name.len() + value.len()).sum::<usize>() > LABELS_BYTES_MAX {
        return Err(Error::Invalid(format!("the labels exceed the limit of {} KiB", LABELS_BYTES_MAX >> 10)));
    }

    restart::check(&record.host)?;
    health::Check::of(&record.config)?;
    check_supported(record)
}

fn check_supported(record: &Record) -> Result<(), Error> {
    let host = &record.host;
    let is_set = |number: Option<i64>| number.is_some_and(|number| number != 0);
    let options = [
        (!is_empty(&host.device_requests), "--gpus (DeviceRequests)", "pass the devices with --device"),
        (!is_empty(&host.blkio_weight_device), "--blkio-weight-device", "use --blkio-weight"),
        (is_set(host.cpu_realtime_period) || is_set(host.cpu_realtime_runtime), "--cpu-rt-*", "use --cpu-shares"),
        (host.storage_opt.as_ref().is_some_and(|all| !all.is_empty()), "--storage-opt", "remove the option"),
        (given(&host.runtime).is_some_and(|name| name != "runc"), "--runtime", "use `shoal up --runtime`"),
        (given(&host.userns_mode).is_some_and(|mode| mode != "host"), "this --userns mode", "remove the option"),
        (given(&host.cgroup).is_some(), "HostConfig.Cgroup", "use --cgroup-parent"),
        (matches!(host.isolation, Some(Isolation::PROCESS | Isolation::HYPERV)), "--isolation", "remove the option"),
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

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[&str]) -> Option<Vec<String>> {
        Some(words.iter().map(|word| (*word).to_owned()).collect())
    }

    #[test]
    fn entrypoint_and_command_follow_docker() {
        let merged = |entrypoint, cmd| {
            let mut config = ContainerConfig { entrypoint, cmd, ..ContainerConfig::default() };
            merge_command(&mut config, &words(&["init"]), &words(&["serve"]));
            Record { config, ..Record::default() }.command().join(" ")
        };

        assert_eq!(merged(None, None), "init serve");
        assert_eq!(merged(None, words(&["sh"])), "init sh");
        assert_eq!(merged(words(&["sh"]), None), "sh");
        assert_eq!(merged(words(&[]), None), "serve");
        assert_eq!(merged(words(&[""]), words(&["sh"])), "sh");
    }

    #[test]
    fn variables_override_or_remove_the_defaults() {
        let mut config = ContainerConfig { env: words(&["A=own", "B"]), ..ContainerConfig::default() };
        merge_environment(&mut config, &words(&["A=1", "B=2", "C=3"]).unwrap());
        assert_eq!(config.env, words(&["A=own", "B", "C=3"]));
    }
}
