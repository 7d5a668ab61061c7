//! Converts the flags of `shoal run` to the body of a create request.

use std::collections::{BTreeSet, HashMap};
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use bollard::models::{
    ContainerCreateBody, DeviceMapping, EndpointSettings, HealthConfig, HostConfig, HostConfigLogConfig, Mount,
    MountType, NetworkingConfig, PortBinding, ResourcesUlimits, RestartPolicy, RestartPolicyNameEnum,
};
use clap::Args;
use shoal_api::devices::DeviceRequest;
use shoal_api::paths::clean;
use shoal_api::units::{parse_cpus, parse_duration, parse_memory};
use shoal_cluster::intent::model::service::devices::DeviceName;
use shoal_compose::security::PROFILE_BYTES_MAX;

use super::ports;
use crate::commands::input;
use crate::commands::service::{env, labels, mounts, ulimit};

#[derive(Debug, Args)]
// As in Docker, -h sets the host name.
#[command(disable_help_flag = true)]
pub(super) struct ContainerFlags {
    /// Print help.
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    process: ProcessFlags,
    #[command(flatten)]
    network: NetworkFlags,
    #[command(flatten)]
    storage: StorageFlags,
    #[command(flatten)]
    host: HostFlags,
    #[command(flatten)]
    health: HealthFlags,
}

#[derive(Debug, Args)]
struct ProcessFlags {
    /// Set an environment variable. A name without a value uses the value in your shell (repeatable).
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Read environment variables from a file of NAME=VALUE lines. --env takes precedence (repeatable).
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set a label (repeatable).
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Program that replaces the image's ENTRYPOINT. An empty value removes the ENTRYPOINT.
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// Username or UID to run the command as.
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory inside the container.
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// Host name of the container [default: the first 12 characters of its ID].
    #[arg(short, long, value_name = "NAME")]
    hostname: Option<String>,
    /// Signal that asks the container to stop [default: the image's signal, or SIGTERM].
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Seconds to wait after the stop signal before killing the container [default: 10].
    #[arg(long, value_name = "SECONDS", allow_negative_numbers = true)]
    stop_timeout: Option<i32>,
    /// Set a sysctl of the container, such as net.core.somaxconn=512 (repeatable).
    #[arg(long, value_name = "NAME=VALUE")]
    sysctl: Vec<String>,
    /// Logging driver: json-file, local, none, journald or syslog [default: json-file].
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Logging driver option, such as max-size=10m (repeatable).
    #[arg(long, value_name = "OPTION=VALUE")]
    log_opt: Vec<String>,
}

#[derive(Debug, Args)]
struct NetworkFlags {
    /// Connect to a network, or use the mode host, none or container:NAME (repeatable) [default: bridge].
    #[arg(long, alias = "net")]
    network: Vec<String>,
    /// Add a DNS name on the first network (repeatable).
    #[arg(long, value_name = "NAME", requires = "network")]
    network_alias: Vec<String>,
    /// IPv4 address on the first network.
    #[arg(long, value_name = "ADDRESS", requires = "network")]
    ip: Option<Ipv4Addr>,
    /// IPv6 address on the first network.
    #[arg(long, value_name = "ADDRESS", requires = "network")]
    ip6: Option<Ipv6Addr>,
    /// Publish a port on this node, such as 8080:80, 127.0.0.1::80 or 53:53/udp (repeatable).
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    /// Expose a port or a range of ports for --publish-all (repeatable).
    #[arg(long, value_name = "PORT")]
    expose: Vec<String>,
}

#[derive(Debug, Args)]
struct StorageFlags {
    /// Mount a volume or a host path, such as data:/data or ./site:/www:ro (repeatable).
    #[arg(short, long, value_name = "[SOURCE:]TARGET[:OPTIONS]")]
    volume: Vec<String>,
    /// Attach a file system mount, such as type=volume,source=data,target=/data (repeatable).
    #[arg(long, value_parser = mount)]
    mount: Vec<Mount>,
    /// Mount a tmpfs, such as /run:size=16m (repeatable).
    #[arg(long, value_name = "TARGET[:OPTIONS]")]
    tmpfs: Vec<String>,
}

#[derive(Debug, Args)]
struct HostFlags {
    /// Restart policy: no, always, unless-stopped, on-failure or on-failure:COUNT [default: no].
    #[arg(long = "restart", value_name = "POLICY", value_parser = restart_policy)]
    restart_policy: Option<RestartPolicy>,
    /// Run an init process that forwards signals and reaps child processes.
    #[arg(long)]
    init: bool,
    /// Publish all exposed ports on free ports of this node.
    #[arg(short = 'P', long = "publish-all")]
    publish_all_ports: bool,
    /// Make another container reachable by its name or an alias (repeatable).
    #[arg(long = "link", value_name = "CONTAINER[:ALIAS]")]
    links: Vec<String>,
    /// Add an entry to /etc/hosts, such as db:10.0.0.7 or host:host-gateway (repeatable).
    #[arg(long = "add-host", value_name = "NAME:ADDRESS", value_parser = extra_host)]
    extra_hosts: Vec<String>,
    /// Add a DNS server (repeatable).
    #[arg(long, value_name = "ADDRESS")]
    dns: Vec<String>,
    /// Add a DNS search domain (repeatable).
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// Add a DNS option, such as timeout:3 (repeatable).
    #[arg(long = "dns-option", value_name = "OPTION")]
    dns_options: Vec<String>,
    /// Mount all volumes of another container (repeatable).
    #[arg(long, value_name = "CONTAINER[:ro]")]
    volumes_from: Vec<String>,
    /// Mount the container's root file system read-only.
    #[arg(long = "read-only")]
    readonly_rootfs: bool,
    /// Size of /dev/shm [default: 64m].
    #[arg(long, value_name = "BYTES", value_parser = parse_memory)]
    shm_size: Option<i64>,
    /// Memory limit, such as 512m.
    #[arg(short, long, value_name = "BYTES", value_parser = parse_memory)]
    memory: Option<i64>,
    /// Soft memory limit, which applies when the node is short of memory.
    #[arg(long, value_name = "BYTES", value_parser = parse_memory)]
    memory_reservation: Option<i64>,
    /// Limit for the sum of memory and swap, or -1 for unlimited swap.
    #[arg(long, value_name = "BYTES", value_parser = swap, allow_negative_numbers = true)]
    memory_swap: Option<i64>,
    /// CPU limit, such as 0.5.
    #[arg(long = "cpus", value_name = "CPUS", value_parser = parse_cpus)]
    nano_cpus: Option<i64>,
    /// CPU weight relative to other containers [default: 1024].
    #[arg(short, long, value_name = "WEIGHT")]
    cpu_shares: Option<u32>,
    /// CPUs that the container may run on, such as 0-2,4.
    #[arg(long, value_name = "LIST")]
    cpuset_cpus: Option<String>,
    /// Maximum number of processes, or -1 for no limit.
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
    pids_limit: Option<i64>,
    /// Set a ulimit, such as nofile=1024:2048 (repeatable).
    #[arg(long = "ulimit", value_name = "NAME=SOFT[:HARD]", value_parser = ulimit)]
    ulimits: Vec<ResourcesUlimits>,
    /// Give the container all capabilities and devices. It then has full control of the host.
    #[arg(long)]
    privileged: bool,
    /// Add a Linux capability (repeatable).
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a Linux capability (repeatable).
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Add a supplementary group to the container's user (repeatable).
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// Set a security option, such as no-new-privileges or seccomp=FILE (repeatable).
    #[arg(long, value_name = "OPTION", value_parser = security_option)]
    security_opt: Vec<String>,
    /// Add a host device, such as /dev/fuse or /dev/sdb:/dev/disk:r, or a CDI device such as nvidia.com/gpu=0
    /// (repeatable).
    #[arg(long = "device", value_name = "DEVICE", value_parser = device)]
    devices: Vec<Device>,
    /// Add GPUs: all, a number, or a list such as device=0,1.
    #[arg(long, value_name = "COUNT|all|device=LIST")]
    gpus: Option<DeviceRequest>,
    /// Join a PID namespace: host or container:NAME.
    #[arg(long = "pid", value_name = "MODE")]
    pid_mode: Option<String>,
    /// IPC mode: private, shareable, host or container:NAME.
    #[arg(long = "ipc", value_name = "MODE")]
    ipc_mode: Option<String>,
}

#[derive(Debug, Default, PartialEq, Args)]
struct HealthFlags {
    /// Shell command that checks health. The container is healthy if it exits with status 0.
    #[arg(long, value_name = "COMMAND", conflicts_with = "no_healthcheck")]
    health_cmd: Option<String>,
    /// Time between health checks [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    health_interval: Option<i64>,
    /// Maximum time that one health check may run [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    health_timeout: Option<i64>,
    /// Startup period during which failed health checks are ignored [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = nanoseconds)]
    health_start_period: Option<i64>,
    /// Consecutive failed checks after which the container is reported as unhealthy [default: 3].
    #[arg(long, value_name = "COUNT")]
    health_retries: Option<u32>,
    /// Disable the image's health check.
    #[arg(long)]
    no_healthcheck: bool,
}

/// The value of `--device`.
#[derive(Clone, Debug)]
enum Device {
    Host(DeviceMapping),
    Cdi(DeviceName),
}

impl ContainerFlags {
    pub(super) fn request(&self) -> anyhow::Result<ContainerCreateBody> {
        let mut request = ContainerCreateBody {
            host_config: Some(self.host.config()),
            healthcheck: self.health.check(),
            ..ContainerCreateBody::default()
        };
        self.process.apply(&mut request)?;
        self.network.apply(&mut request)?;
        self.storage.apply(&mut request)?;
        Ok(request)
    }
}

impl HostFlags {
    fn config(&self) -> HostConfig {
        let mut devices = Vec::new();
        let mut requests = Vec::from_iter(self.gpus.clone());
        for device in &self.devices {
            match device {
                Device::Host(mapping) => devices.push(mapping.clone()),
                Device::Cdi(name) => requests.push(DeviceRequest::named([name.clone()])),
            }
        }

        HostConfig {
            restart_policy: self.restart_policy.clone(),
            init: Some(self.init),
            publish_all_ports: Some(self.publish_all_ports),
            links: Some(self.links.clone()),
            extra_hosts: Some(self.extra_hosts.clone()),
            dns: Some(self.dns.clone()),
            dns_search: Some(self.dns_search.clone()),
            dns_options: Some(self.dns_options.clone()),
            volumes_from: Some(self.volumes_from.clone()),
            readonly_rootfs: Some(self.readonly_rootfs),
            shm_size: self.shm_size,
            memory: self.memory,
            memory_reservation: self.memory_reservation,
            memory_swap: self.memory_swap,
            nano_cpus: self.nano_cpus,
            cpu_shares: self.cpu_shares.map(i64::from),
            cpuset_cpus: self.cpuset_cpus.clone(),
            pids_limit: self.pids_limit,
            ulimits: Some(self.ulimits.clone()),
            privileged: Some(self.privileged),
            cap_add: Some(self.cap_add.clone()),
            cap_drop: Some(self.cap_drop.clone()),
            group_add: Some(self.group_add.clone()),
            security_opt: Some(self.security_opt.clone()),
            devices: Some(devices),
            device_requests: (!requests.is_empty()).then(|| requests.into_iter().map(device_request).collect()),
            pid_mode: self.pid_mode.clone(),
            ipc_mode: self.ipc_mode.clone(),
            ..HostConfig::default()
        }
    }
}

impl ProcessFlags {
    fn apply(&self, request: &mut ContainerCreateBody) -> anyhow::Result<()> {
        request.env = Some(self.environment()?);
        request.labels = Some(labels(&self.label));
        request.entrypoint = self.entrypoint.clone().map(|program| vec![program]);
        request.user.clone_from(&self.user);
        request.working_dir.clone_from(&self.workdir);
        request.hostname.clone_from(&self.hostname);
        request.stop_signal.clone_from(&self.stop_signal);
        request.stop_timeout = self.stop_timeout.map(i64::from);

        let host = request.host_config.get_or_insert_default();
        host.sysctls = Some(labels(&self.sysctl));
        host.log_config =
            Some(HostConfigLogConfig { typ: self.log_driver.clone(), config: Some(labels(&self.log_opt)) });
        Ok(())
    }

    /// Returns the last value of each variable.
    fn environment(&self) -> anyhow::Result<Vec<String>> {
        let mut entries = Vec::new();
        for file in &self.env_file {
            entries.extend(env::of_file(file)?);
        }
        entries.extend_from_slice(&self.env);

        Ok(env::resolve(&entries).iter().map(|(name, value)| format!("{name}={value}")).collect())
    }
}

impl NetworkFlags {
    fn apply(&self, request: &mut ContainerCreateBody) -> anyhow::Result<()> {
        let host = request.host_config.get_or_insert_default();
        let bindings = host.port_bindings.get_or_insert_default();
        for text in &self.publish {
            for binding in ports::bindings(text).with_context(|| format!("--publish {text}"))? {
                let published = PortBinding { host_ip: Some(binding.address), host_port: Some(binding.published) };
                bindings.entry(binding.target).or_default().get_or_insert_default().push(published);
            }
        }

        let mut exposed: BTreeSet<String> = bindings.keys().cloned().collect();
        for text in &self.expose {
            exposed.extend(ports::targets(text).with_context(|| format!("--expose {text}"))?);
        }
        if !exposed.is_empty() {
            request.exposed_ports = Some(exposed.into_iter().collect());
        }

        host.network_mode = self.network.first().cloned();
        request.networking_config = self.endpoints();
        Ok(())
    }

    /// Returns the settings of each network, unless the network mode alone describes them.
    fn endpoints(&self) -> Option<NetworkingConfig> {
        let (first, others) = self.network.split_first()?;
        let has_address = self.ip.is_some() || self.ip6.is_some();
        if !has_address && self.network_alias.is_empty() && others.is_empty() {
            return None;
        }

        let mut settings =
            EndpointSettings { aliases: Some(self.network_alias.clone()), ..EndpointSettings::default() };
        if has_address {
            let addresses = settings.ipam_config.get_or_insert_default();
            addresses.ipv4_address = self.ip.map(|address| address.to_string());
            addresses.ipv6_address = self.ip6.map(|address| address.to_string());
        }

        let mut endpoints: HashMap<_, _> =
            others.iter().map(|name| (name.clone(), EndpointSettings::default())).collect();
        endpoints.insert(first.clone(), settings);
        Some(NetworkingConfig { endpoints_config: Some(endpoints) })
    }
}

impl StorageFlags {
    fn apply(&self, request: &mut ContainerCreateBody) -> anyhow::Result<()> {
        let mut binds = Vec::new();
        for volume in &self.volume {
            match volume.split_once(':') {
                Some((source, rest)) => binds.push(format!("{}:{rest}", absolute_source(source)?)),
                None => request.volumes.get_or_insert_default().push(volume.clone()),
            }
        }

        let tmpfs = self.tmpfs.iter().map(|text| text.split_once(':').unwrap_or((text.as_str(), "")));

        let host = request.host_config.get_or_insert_default();
        host.binds = Some(binds);
        host.mounts = Some(self.mount.clone());
        host.tmpfs = Some(tmpfs.map(|(target, options)| (target.to_owned(), options.to_owned())).collect());
        Ok(())
    }
}

impl HealthFlags {
    fn check(&self) -> Option<HealthConfig> {
        if *self == Self::default() {
            return None;
        }

        let test = match &self.health_cmd {
            Some(line) => Some(vec!["CMD-SHELL".to_owned(), line.clone()]),
            None => self.no_healthcheck.then(|| vec!["NONE".to_owned()]),
        };
        Some(HealthConfig {
            test,
            interval: self.health_interval,
            timeout: self.health_timeout,
            start_period: self.health_start_period,
            start_interval: None,
            retries: self.health_retries.map(i64::from),
        })
    }
}

/// Resolves a source that starts with a dot against the working directory. Other sources are unchanged.
fn absolute_source(source: &str) -> anyhow::Result<String> {
    if !source.starts_with('.') {
        return Ok(source.to_owned());
    }

    let path = std::path::absolute(source)?;
    Ok(clean(path.to_str().context("the path of the working directory is not valid UTF-8")?))
}

fn mount(text: &str) -> anyhow::Result<Mount> {
    let mut mount = mounts::parse(text)?;
    if mount.typ == Some(MountType::BIND) {
        mount.source = mount.source.as_deref().map(absolute_source).transpose()?;
    }
    Ok(mount)
}

fn restart_policy(text: &str) -> anyhow::Result<RestartPolicy> {
    if let Ok(name) = text.parse()
        && name != RestartPolicyNameEnum::EMPTY
    {
        return Ok(RestartPolicy { name: Some(name), maximum_retry_count: Some(0) });
    }

    let count = text.strip_prefix("on-failure:").and_then(|count| count.parse::<u32>().ok());
    let count = count.context("expected no, always, unless-stopped, on-failure or on-failure:COUNT")?;
    Ok(RestartPolicy { name: Some(RestartPolicyNameEnum::ON_FAILURE), maximum_retry_count: Some(count.into()) })
}

fn extra_host(text: &str) -> anyhow::Result<String> {
    let (name, address) = text.split_once([':', '=']).context("expected a name and an address, such as db:10.0.0.7")?;
    Ok(format!("{name}:{}", address.trim_matches(['[', ']'])))
}

fn device(text: &str) -> anyhow::Result<Device> {
    if let Some(name) = DeviceName::parse(text) {
        return Ok(Device::Cdi(name));
    }

    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, permissions) = match parts[..] {
        [source] => (source, source, "rwm"),
        [source, target] if target.starts_with('/') => (source, target, "rwm"),
        [source, permissions] => (source, source, permissions),
        [source, target, permissions] => (source, target, permissions),
        _ => bail!("expected SOURCE[:TARGET][:PERMISSIONS]"),
    };
    Ok(Device::Host(DeviceMapping {
        path_on_host: Some(source.to_owned()),
        path_in_container: Some(target.to_owned()),
        cgroup_permissions: Some(permissions.to_owned()),
    }))
}

fn device_request(request: DeviceRequest) -> bollard::models::DeviceRequest {
    let DeviceRequest { driver, count, device_ids, capabilities, options } = request;
    let options = options.map(HashMap::from_iter);
    bollard::models::DeviceRequest { driver: Some(driver), count: Some(count), device_ids, capabilities, options }
}

/// Replaces the path of a seccomp profile with the profile, because the node does not read the client's files.
fn security_option(text: &str) -> Result<String, String> {
    match text.split_once(['=', ':']) {
        Some(("seccomp", file)) if !matches!(file, "unconfined" | "builtin") => {
            let profile = input::text(Path::new(file), PROFILE_BYTES_MAX).map_err(|error| format!("{error:#}"))?;
            Ok(format!("seccomp={}", profile.trim()))
        }
        _ => Ok(text.to_owned()),
    }
}

fn swap(text: &str) -> Result<i64, String> {
    if text == "-1" { Ok(-1) } else { parse_memory(text) }
}

fn nanoseconds(text: &str) -> Result<i64, String> {
    i64::try_from(parse_duration(text)?.as_nanos()).map_err(|_| format!("the duration {text} is too long"))
}
