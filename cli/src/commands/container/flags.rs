//! Converts the flags of `shoal run` to the body of a create request.
//!
//! A flag that corresponds to one field of the API is serialized under that field's name.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use bollard::models::{Mount, MountType, ResourcesUlimits};
use clap::Args;
use serde::Serialize;
use serde_json::{Value, json};
use shoal_api::paths::clean;
use shoal_api::units::{parse_cpus, parse_duration, parse_memory};
use shoal_compose::security::PROFILE_BYTES_MAX;

use super::ports;
use crate::commands::input;
use crate::commands::service::{env, labels, mounts, ulimit};

#[derive(Debug, Args)]
pub(super) struct ContainerFlags {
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
    #[arg(long, value_name = "NAME")]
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

#[derive(Debug, Args, Serialize)]
#[serde(rename_all = "PascalCase")]
struct HostFlags {
    /// Restart policy: no, always, unless-stopped, on-failure or on-failure:COUNT [default: no].
    #[arg(long = "restart", value_name = "POLICY", value_parser = restart_policy)]
    restart_policy: Option<Value>,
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
    /// Add a host device, such as /dev/fuse or /dev/sdb:/dev/disk:r (repeatable).
    #[arg(long = "device", value_name = "DEVICE", value_parser = device)]
    devices: Vec<Value>,
    /// Share a PID namespace: host or container:NAME.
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

impl ContainerFlags {
    pub(super) fn request(&self) -> anyhow::Result<Value> {
        let mut request = json!({ "HostConfig": self.host, "Healthcheck": self.health.check() });
        self.process.apply(&mut request)?;
        self.network.apply(&mut request)?;
        self.storage.apply(&mut request)?;
        Ok(request)
    }
}

impl ProcessFlags {
    fn apply(&self, request: &mut Value) -> anyhow::Result<()> {
        request["Env"] = json!(self.environment()?);
        request["Labels"] = json!(labels(&self.label));
        request["Entrypoint"] = json!(self.entrypoint.as_ref().map(|program| [program]));
        request["User"] = json!(self.user);
        request["WorkingDir"] = json!(self.workdir);
        request["Hostname"] = json!(self.hostname);
        request["StopSignal"] = json!(self.stop_signal);
        request["StopTimeout"] = json!(self.stop_timeout);

        let host = &mut request["HostConfig"];
        host["Sysctls"] = json!(labels(&self.sysctl));
        host["LogConfig"] = json!({ "Type": self.log_driver, "Config": labels(&self.log_opt) });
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
    fn apply(&self, request: &mut Value) -> anyhow::Result<()> {
        let mut bindings: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        for text in &self.publish {
            for binding in ports::bindings(text).with_context(|| format!("--publish {text}"))? {
                request["ExposedPorts"][&binding.target] = json!({});
                let host = json!({ "HostIp": binding.address, "HostPort": binding.published });
                bindings.entry(binding.target).or_default().push(host);
            }
        }
        request["HostConfig"]["PortBindings"] = json!(bindings);

        for text in &self.expose {
            for target in ports::targets(text).with_context(|| format!("--expose {text}"))? {
                request["ExposedPorts"][target] = json!({});
            }
        }

        let Some((first, others)) = self.network.split_first() else { return Ok(()) };
        request["HostConfig"]["NetworkMode"] = json!(first);

        let has_address = self.ip.is_some() || self.ip6.is_some();
        if has_address || !self.network_alias.is_empty() || !others.is_empty() {
            let addresses = has_address.then(|| json!({ "IPv4Address": self.ip, "IPv6Address": self.ip6 }));
            let endpoints = &mut request["NetworkingConfig"]["EndpointsConfig"];
            for network in others {
                endpoints[network] = json!({});
            }
            endpoints[first] = json!({ "Aliases": self.network_alias, "IPAMConfig": addresses });
        }
        Ok(())
    }
}

impl StorageFlags {
    fn apply(&self, request: &mut Value) -> anyhow::Result<()> {
        let mut binds = Vec::new();
        for volume in &self.volume {
            match volume.split_once(':') {
                Some((source, rest)) => binds.push(format!("{}:{rest}", absolute_source(source)?)),
                None => request["Volumes"][volume] = json!({}),
            }
        }

        let tmpfs: BTreeMap<&str, &str> =
            self.tmpfs.iter().map(|text| text.split_once(':').unwrap_or((text.as_str(), ""))).collect();

        let host = &mut request["HostConfig"];
        host["Binds"] = json!(binds);
        host["Mounts"] = json!(self.mount);
        host["Tmpfs"] = json!(tmpfs);
        Ok(())
    }
}

impl HealthFlags {
    fn check(&self) -> Option<Value> {
        let test = match &self.health_cmd {
            Some(line) => Some(vec!["CMD-SHELL", line.as_str()]),
            None => self.no_healthcheck.then(|| vec!["NONE"]),
        };
        let check = json!({
            "Test": test, "Interval": self.health_interval, "Timeout": self.health_timeout,
            "StartPeriod": self.health_start_period, "Retries": self.health_retries,
        });
        (*self != Self::default()).then_some(check)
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

fn restart_policy(text: &str) -> anyhow::Result<Value> {
    if matches!(text, "no" | "always" | "unless-stopped" | "on-failure") {
        return Ok(json!({ "Name": text, "MaximumRetryCount": 0 }));
    }

    let count = text.strip_prefix("on-failure:").and_then(|count| count.parse::<u32>().ok());
    let count = count.context("expected no, always, unless-stopped, on-failure or on-failure:COUNT")?;
    Ok(json!({ "Name": "on-failure", "MaximumRetryCount": count }))
}

fn extra_host(text: &str) -> anyhow::Result<String> {
    let (name, address) = text.split_once([':', '=']).context("expected a name and an address, such as db:10.0.0.7")?;
    Ok(format!("{name}:{}", address.trim_matches(['[', ']'])))
}

fn device(text: &str) -> anyhow::Result<Value> {
    let parts: Vec<&str> = text.split(':').collect();
    let (source, target, permissions) = match parts[..] {
        [source] => (source, source, "rwm"),
        [source, target] if target.starts_with('/') => (source, target, "rwm"),
        [source, permissions] => (source, source, permissions),
        [source, target, permissions] => (source, target, permissions),
        _ => bail!("expected SOURCE[:TARGET][:PERMISSIONS]"),
    };
    Ok(json!({ "PathOnHost": source, "PathInContainer": target, "CgroupPermissions": permissions }))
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
