//! Changes the resource settings of an existing cgroup.
//!
//! The old and the new resources are both translated into the contents of control files, and the differences are
//! written. A container therefore needs only the controllers of the options that it uses.

use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use super::Cgroup;
use crate::{Limits, Throttle, ThrottleKind, Tuning};

/// The kernel's default CPU scheduling period, in microseconds.
const CPU_PERIOD_US: u64 = 100_000;

/// All resource settings of a container.
#[derive(Clone, Copy)]
pub(crate) struct Resources<'a> {
    pub(crate) limits: Limits,
    pub(crate) tuning: &'a Tuning,
}

/// The contents of one control file.
#[derive(Debug, PartialEq, Eq)]
struct Setting {
    /// Docker's name for the option, for messages.
    option: &'static str,
    file: &'static str,
    value: String,
}

/// Returns the quota and the period, in microseconds, for a limit in billionths of a CPU.
pub(crate) fn cpu_bandwidth(nano_cpus: u64) -> (u64, u64) {
    // The minimum quota is one millisecond, so very small limits need a longer period.
    let period_us = if nano_cpus < 10_000_000 { 10 * CPU_PERIOD_US } else { CPU_PERIOD_US };
    (nano_cpus.saturating_mul(period_us) / 1_000_000_000, period_us)
}

impl Cgroup {
    /// Changes the settings from `old` to `new`. A failure restores the old limits, and its message names the option.
    pub(crate) fn update(&self, old: Resources<'_>, new: Resources<'_>) -> Result<(), String> {
        let before = self.settings(old)?;
        let after = self.settings(new)?;

        let written = self.write_changes(&before, &after, new.limits.where_possible);
        if written.is_err() {
            let _ = self.write_changes(&after, &before, true);
        }
        written
    }

    fn settings(&self, resources: Resources<'_>) -> Result<Vec<Setting>, String> {
        let is_v1 = self.has_v1();
        let mut settings = if is_v1 { resources.v1() } else { resources.v2() };
        settings.extend(resources.common());

        if !self.has_swap_limit() && resources.tuning.memory_swap.is_none_or(i64::is_negative) {
            settings.retain(|setting| setting.option != "memory-swap");
        }
        // The BFQ scheduler ignores `io.weight`. Its own file exists only while its module is loaded.
        if let Some(weight) = resources.tuning.blkio_weight
            && self.group_with("io").is_some_and(|group| group.join("io.bfq.weight").exists())
        {
            settings.push(setting("blkio-weight", "io.bfq.weight", weight));
        }
        for throttle in &resources.tuning.throttles {
            settings.push(throttle_setting(throttle, is_v1)?);
        }
        Ok(settings)
    }

    fn write_changes(&self, before: &[Setting], after: &[Setting], where_possible: bool) -> Result<(), String> {
        // Some values are valid only after another has changed. For example, memory must not exceed memory plus swap.
        let mut postponed = Vec::new();
        for setting in after.iter().filter(|setting| !before.contains(setting)) {
            if self.write(setting, where_possible).is_err() {
                postponed.push(setting);
            }
        }
        postponed.into_iter().try_for_each(|setting| self.write(setting, where_possible))
    }

    fn write(&self, setting: &Setting, where_possible: bool) -> Result<(), String> {
        let Setting { option, file, value } = setting;
        let controller = file.split('.').next().unwrap_or_default();

        match self.group_with(controller).map(|group| group.join(file)).filter(|path| path.exists()) {
            Some(path) => fs::write(path, value).map_err(|error| format!("cannot set --{option} to {value}: {error}")),
            None if where_possible => Ok(()),
            None => Err(format!("cannot set --{option}: this node's cgroups have no {file}; remove the option")),
        }
    }
}

impl Resources<'_> {
    fn v1(self) -> Vec<Setting> {
        let (quota, period) = self.bandwidth();
        let mut settings = vec![
            setting("memory", "memory.limit_in_bytes", or(self.limits.memory_bytes, "-1")),
            setting("memory-swap", "memory.memsw.limit_in_bytes", or(self.memory_and_swap(), "-1")),
            setting("memory-reservation", "memory.soft_limit_in_bytes", or(self.tuning.memory_reservation, "-1")),
            setting("cpu-shares", "cpu.shares", or(self.tuning.cpu_shares, "1024")),
            setting("cpu-period", "cpu.cfs_period_us", period),
            setting("cpu-quota", "cpu.cfs_quota_us", or(quota, "-1")),
        ];
        settings.extend(self.tuning.blkio_weight.map(|weight| setting("blkio-weight", "blkio.bfq.weight", weight)));
        settings
    }

    fn v2(self) -> Vec<Setting> {
        let (quota, period) = self.bandwidth();
        let swap = self.memory_and_swap().map(|total| total.saturating_sub(self.limits.memory_bytes.unwrap_or(0)));
        // The scales keep the proportions, and map the defaults of cgroup v1 to the default of 100.
        let cpu_weight = self.tuning.cpu_shares.map(|shares| (shares.saturating_mul(100) / 1024).clamp(1, 10_000));
        let io_weight = self.tuning.blkio_weight.map(|weight| weight / 5);

        vec![
            // Swap comes first, because a lower memory limit kills a process if the excess cannot be swapped out.
            setting("memory-swap", "memory.swap.max", or(swap, "max")),
            setting("memory", "memory.max", or(self.limits.memory_bytes, "max")),
            setting("memory-reservation", "memory.low", or(self.tuning.memory_reservation, "0")),
            setting("cpu-shares", "cpu.weight", or(cpu_weight, "100")),
            setting("cpu-quota", "cpu.max", format!("{} {period}", or(quota, "max"))),
            setting("blkio-weight", "io.weight", or(io_weight, "100")),
        ]
    }

    /// Returns the settings whose files are the same in both versions, or exist only in cgroup v1.
    fn common(self) -> Vec<Setting> {
        let tuning = self.tuning;
        let mut settings = vec![
            setting("pids-limit", "pids.max", or(self.limits.pids_max, "max")),
            setting("oom-kill-disable", "memory.oom_control", u8::from(tuning.oom_kill_disable)),
        ];

        settings.extend(tuning.swappiness.map(|value| setting("memory-swappiness", "memory.swappiness", value)));
        settings.extend(tuning.cpuset_cpus.as_ref().map(|list| setting("cpuset-cpus", "cpuset.cpus", list)));
        settings.extend(tuning.cpuset_mems.as_ref().map(|list| setting("cpuset-mems", "cpuset.mems", list)));
        settings
    }

    fn bandwidth(self) -> (Option<u64>, u64) {
        match self.limits.nano_cpus.map(cpu_bandwidth) {
            Some((quota, period)) => (Some(quota), period),
            None => (self.tuning.cpu_quota, self.tuning.cpu_period.unwrap_or(CPU_PERIOD_US)),
        }
    }

    fn memory_and_swap(self) -> Option<u64> {
        let memory = self.limits.memory_bytes?;
        self.tuning.memory_swap.map_or(Some(memory.saturating_mul(2)), |total| u64::try_from(total).ok())
    }
}

fn throttle_setting(throttle: &Throttle, is_v1: bool) -> Result<Setting, String> {
    let (option, file, key) = match throttle.kind {
        ThrottleKind::ReadBps => ("device-read-bps", "blkio.throttle.read_bps_device", "rbps"),
        ThrottleKind::WriteBps => ("device-write-bps", "blkio.throttle.write_bps_device", "wbps"),
        ThrottleKind::ReadIops => ("device-read-iops", "blkio.throttle.read_iops_device", "riops"),
        ThrottleKind::WriteIops => ("device-write-iops", "blkio.throttle.write_iops_device", "wiops"),
    };

    let Some(found) = fs::metadata(&throttle.device).ok().filter(|found| found.file_type().is_block_device()) else {
        return Err(format!("cannot set --{option}: {} is not a block device", throttle.device.display()));
    };
    let device = format!("{}:{}", libc::major(found.rdev()), libc::minor(found.rdev()));
    let rate = Some(throttle.rate).filter(|rate| *rate > 0);

    Ok(if is_v1 {
        setting(option, file, format!("{device} {}", or(rate, "0")))
    } else {
        setting(option, "io.max", format!("{device} {key}={}", or(rate, "max")))
    })
}

fn setting(option: &'static str, file: &'static str, value: impl ToString) -> Setting {
    Setting { option, file, value: value.to_string() }
}

fn or(value: Option<u64>, default: &str) -> String {
    value.map_or_else(|| default.to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_converted_for_each_version() {
        let limits = Limits { memory_bytes: Some(100), nano_cpus: Some(500_000_000), ..Limits::default() };
        let tuning = Tuning { memory_swap: Some(130), cpu_shares: Some(512), ..Tuning::default() };
        let resources = Resources { limits, tuning: &tuning };
        let values = |settings: Vec<Setting>| settings.into_iter().map(|setting| setting.value).collect::<Vec<_>>();

        assert_eq!(values(resources.v1()), ["100", "130", "-1", "512", "100000", "50000"]);
        assert_eq!(values(resources.v2()), ["30", "100", "0", "50", "50000 100000", "100"]);
    }
}
