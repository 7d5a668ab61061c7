//! Converts the resource options of `docker run` and `docker update` to the runtime's limits.

use bollard::models::{HostConfig, ResourcesUlimits};
use shoal_containers::{Limits, Throttle, ThrottleKind, Tuning, Ulimit};

use super::{Error, given};

const MEMORY_BYTES_MIN: u64 = 6 << 20;

/// Returns a number if it is set. In Docker's API, zero and negative numbers mean "no limit".
pub(super) fn positive(number: Option<i64>) -> Option<u64> {
    u64::try_from(number?).ok().filter(|number| *number > 0)
}

pub(super) fn limits(host: &HostConfig, where_possible: bool) -> Limits {
    Limits {
        memory_bytes: positive(host.memory),
        nano_cpus: positive(host.nano_cpus),
        pids_max: positive(host.pids_limit),
        where_possible,
    }
}

pub(super) fn tuning(host: &HostConfig) -> Tuning {
    let mut throttles = Vec::new();
    for (kind, devices) in [
        (ThrottleKind::ReadBps, &host.blkio_device_read_bps),
        (ThrottleKind::WriteBps, &host.blkio_device_write_bps),
        (ThrottleKind::ReadIops, &host.blkio_device_read_iops),
        (ThrottleKind::WriteIops, &host.blkio_device_write_iops),
    ] {
        for device in devices.iter().flatten() {
            let path = device.path.clone().unwrap_or_default();
            throttles.extend(positive(device.rate).map(|rate| Throttle { kind, device: path.into(), rate }));
        }
    }

    Tuning {
        cpu_shares: positive(host.cpu_shares),
        cpu_period: positive(host.cpu_period),
        cpu_quota: positive(host.cpu_quota),
        cpuset_cpus: given(&host.cpuset_cpus).map(str::to_owned),
        cpuset_mems: given(&host.cpuset_mems).map(str::to_owned),
        memory_reservation: positive(host.memory_reservation),
        memory_swap: host.memory_swap.filter(|bytes| *bytes != 0),
        swappiness: host.memory_swappiness.and_then(|percent| u64::try_from(percent).ok()),
        blkio_weight: positive(host.blkio_weight.map(i64::from)),
        oom_kill_disable: host.oom_kill_disable == Some(true),
        throttles,
    }
}

pub(super) fn ulimit(ulimit: &ResourcesUlimits) -> Ulimit {
    let limit = |limit: Option<i64>| u64::try_from(limit.unwrap_or_default()).unwrap_or(u64::MAX);
    Ulimit { name: ulimit.name.clone().unwrap_or_default(), soft: limit(ulimit.soft), hard: limit(ulimit.hard) }
}

pub(super) fn check(host: &HostConfig) -> Result<(), Error> {
    let memory = positive(host.memory);
    let swap = positive(host.memory_swap);
    let has_quota = positive(host.cpu_period).or(positive(host.cpu_quota)).is_some();
    let sizes = [host.memory, host.nano_cpus, host.cpu_shares, host.shm_size];

    let rules = [
        (
            sizes.iter().flatten().any(|size| *size < 0),
            "--memory, --cpus, --cpu-shares and --shm-size cannot be negative",
        ),
        (memory.is_some_and(|bytes| bytes < MEMORY_BYTES_MIN), "the minimum memory limit is 6 MiB"),
        (swap.is_some() && memory.is_none(), "--memory-swap requires --memory"),
        (swap.is_some() && swap < memory, "--memory-swap includes the memory, so it cannot be less than --memory"),
        (memory.is_some() && positive(host.memory_reservation) > memory, "--memory-reservation cannot exceed --memory"),
        (positive(host.nano_cpus).is_some() && has_quota, "--cpus cannot be combined with --cpu-period or --cpu-quota"),
        (host.memory_swappiness > Some(100), "--memory-swappiness must be between 0 and 100"),
    ];
    match rules.into_iter().find(|(is_broken, _)| *is_broken) {
        Some((_, rule)) => Err(Error::Invalid(rule.to_owned())),
        None => Ok(()),
    }
}

/// Applies the fields of a `docker update` request that are set.
pub(super) fn update(host: &mut HostConfig, change: HostConfig) {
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
    set(&mut host.blkio_device_read_bps, change.blkio_device_read_bps);
    set(&mut host.blkio_device_write_bps, change.blkio_device_write_bps);
    set(&mut host.blkio_device_read_iops, change.blkio_device_read_iops);
    set(&mut host.blkio_device_write_iops, change.blkio_device_write_iops);
    host.pids_limit = change.pids_limit.or(host.pids_limit);

    let policy = change.restart_policy.filter(|policy| policy.name.is_some_and(|name| !name.as_ref().is_empty()));
    set(&mut host.restart_policy, policy);
}

fn set<T: Default + PartialEq>(field: &mut Option<T>, value: Option<T>) {
    if value.as_ref().is_some_and(|value| *value != T::default()) {
        *field = value;
    }
}
