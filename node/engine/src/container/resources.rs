//! Converts a container's resource options to the runtime's limits.

use shoal_containers::{Limits, Throttle, ThrottleKind, Tuning, Ulimit};

use super::config::{self, HostConfig, RestartCondition};
use super::{SettingsError, non_empty, positive};

const MEMORY_BYTES_MIN: u64 = 6 << 20;

pub(crate) fn limits(host: &HostConfig, where_possible: bool) -> Limits {
    Limits {
        memory_bytes: positive(host.memory),
        nano_cpus: positive(host.nano_cpus),
        pids_max: host.pids_limit.and_then(positive),
        where_possible,
    }
}

pub(crate) fn tuning(host: &HostConfig) -> Tuning {
    let mut throttles = Vec::new();
    for (kind, devices) in [
        (ThrottleKind::ReadBps, &host.blkio_device_read_bps),
        (ThrottleKind::WriteBps, &host.blkio_device_write_bps),
        (ThrottleKind::ReadIops, &host.blkio_device_read_iops),
        (ThrottleKind::WriteIops, &host.blkio_device_write_iops),
    ] {
        for device in devices.iter().flatten() {
            let path = device.path.clone();
            throttles.extend(positive(device.rate).map(|rate| Throttle { kind, device: path.into(), rate }));
        }
    }

    Tuning {
        cpu_shares: positive(host.cpu_shares),
        cpu_period: positive(host.cpu_period),
        cpu_quota: positive(host.cpu_quota),
        cpuset_cpus: non_empty(&host.cpuset_cpus).map(str::to_owned),
        cpuset_mems: non_empty(&host.cpuset_mems).map(str::to_owned),
        memory_reservation: positive(host.memory_reservation),
        memory_swap: (host.memory_swap != 0).then_some(host.memory_swap),
        swappiness: host.memory_swappiness.and_then(|percent| u64::try_from(percent).ok()),
        blkio_weight: positive(host.blkio_weight.into()),
        oom_kill_disable: host.oom_kill_disable,
        throttles,
    }
}

pub(super) fn ulimit(ulimit: &config::Ulimit) -> Ulimit {
    let [soft, hard] = [ulimit.soft, ulimit.hard].map(|limit| u64::try_from(limit).unwrap_or(u64::MAX));
    Ulimit { name: ulimit.name.clone(), soft, hard }
}

pub(crate) fn check(host: &HostConfig) -> Result<(), SettingsError> {
    let memory = positive(host.memory);
    let swap = positive(host.memory_swap);
    let has_quota = positive(host.cpu_period).or(positive(host.cpu_quota)).is_some();
    let sizes = [host.memory, host.nano_cpus, host.cpu_shares, host.shm_size];

    let rules = [
        (sizes.iter().any(|size| *size < 0), "--memory, --cpus, --cpu-shares and --shm-size cannot be negative"),
        (memory.is_some_and(|bytes| bytes < MEMORY_BYTES_MIN), "the minimum memory limit is 6 MiB"),
        (swap.is_some() && memory.is_none(), "--memory-swap requires --memory"),
        (swap.is_some() && swap < memory, "--memory-swap includes the memory, so it cannot be less than --memory"),
        (memory.is_some() && positive(host.memory_reservation) > memory, "--memory-reservation cannot exceed --memory"),
        (positive(host.nano_cpus).is_some() && has_quota, "--cpus cannot be combined with --cpu-period or --cpu-quota"),
        (host.memory_swappiness > Some(100), "--memory-swappiness must be between 0 and 100"),
    ];
    match rules.into_iter().find(|(is_broken, _)| *is_broken) {
        Some((_, rule)) => Err(SettingsError::Invalid(rule.to_owned())),
        None => Ok(()),
    }
}

/// Applies the fields of a `docker update` request that are set.
pub(crate) fn update(host: &mut HostConfig, change: HostConfig) {
    set(&mut host.cpu_shares, change.cpu_shares);
    set(&mut host.cpu_period, change.cpu_period);
    set(&mut host.cpu_quota, change.cpu_quota);
    set(&mut host.cpu_realtime_period, change.cpu_realtime_period);
    set(&mut host.cpu_realtime_runtime, change.cpu_realtime_runtime);
    set(&mut host.nano_cpus, change.nano_cpus);
    set(&mut host.cpuset_cpus, change.cpuset_cpus);
    set(&mut host.cpuset_mems, change.cpuset_mems);
    set(&mut host.memory, change.memory);
    set(&mut host.memory_swap, change.memory_swap);
    set(&mut host.memory_reservation, change.memory_reservation);
    set(&mut host.blkio_weight, change.blkio_weight);
    set(&mut host.blkio_device_read_bps, change.blkio_device_read_bps.filter(|list| !list.is_empty()));
    set(&mut host.blkio_device_write_bps, change.blkio_device_write_bps.filter(|list| !list.is_empty()));
    set(&mut host.blkio_device_read_iops, change.blkio_device_read_iops.filter(|list| !list.is_empty()));
    set(&mut host.blkio_device_write_iops, change.blkio_device_write_iops.filter(|list| !list.is_empty()));
    host.pids_limit = change.pids_limit.or(host.pids_limit);

    if change.restart_policy.name != RestartCondition::Unset {
        host.restart_policy = change.restart_policy;
    }
}

fn set<T: Default + PartialEq>(field: &mut T, value: T) {
    if value != T::default() {
        *field = value;
    }
}
