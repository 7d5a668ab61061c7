//! Flags that `service create` and `service update` share.
//!
//! Each flag changes one field of a spec and leaves the others unchanged. `service create` applies the flags to an
//! empty spec.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use bollard::models::{
    HealthConfig, ServiceSpec, TaskSpec, TaskSpecContainerSpec, TaskSpecLogDriver, TaskSpecRestartPolicyConditionEnum,
};
use clap::{Args, ValueEnum};
use shoal_api::services::USERNS;
use shoal_api::units::{parse_cpus, parse_duration, parse_memory};
use shoal_compose::{NEW_PRIVILEGES, security};

use super::devices::DeviceFlags;
use super::options::{labels, split_command};
use crate::commands::input;

#[derive(Debug, Args)]
pub(super) struct SharedArgs {
    #[command(flatten)]
    container: ContainerFlags,
    #[command(flatten)]
    privileges: PrivilegeFlags,
    #[command(flatten)]
    devices: DeviceFlags,
    #[command(flatten)]
    health: HealthFlags,
    #[command(flatten)]
    log: LogFlags,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    restart: RestartFlags,
}

#[derive(Debug, Args)]
struct ContainerFlags {
    /// Override the image's ENTRYPOINT. Use quotes to keep words together, as in a shell.
    #[arg(long, value_name = "COMMAND")]
    entrypoint: Option<String>,
    /// Container hostname [default: the short task ID].
    #[arg(long)]
    hostname: Option<String>,
    /// Username or UID [default: the image's user].
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory inside the container [default: the image's working directory].
    #[arg(short, long, value_name = "DIRECTORY")]
    workdir: Option<String>,
    /// Mount the container's root file system as read-only.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    read_only: Option<bool>,
    /// Run an init process in the container that forwards signals and reaps processes.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    init: Option<bool>,
    /// Allocate a pseudo-TTY.
    #[arg(short, long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    tty: Option<bool>,
    /// Signal that stops the container [default: the image's stop signal, or SIGTERM].
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Time to wait before killing a container that is stopping [default: 10s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    stop_grace_period: Option<Duration>,
    /// Make the OOM killer prefer (up to 1000) or avoid (down to -1000) the container [default: 0].
    #[arg(long, value_name = "SCORE", allow_negative_numbers = true)]
    oom_score_adj: Option<i64>,
}

#[derive(Debug, Args)]
struct PrivilegeFlags {
    /// Add a Linux capability such as NET_ADMIN, or ALL (repeatable).
    #[arg(long, value_name = "CAPABILITY")]
    cap_add: Vec<String>,
    /// Drop a Linux capability, or ALL (repeatable).
    #[arg(long, value_name = "CAPABILITY")]
    cap_drop: Vec<String>,
    /// Ignore setuid bits and file capabilities [default: true, unlike Docker].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    no_new_privileges: Option<bool>,
    /// User namespace mode [default: host].
    #[arg(long, value_enum, value_name = "MODE")]
    userns: Option<Userns>,
    /// Seccomp filter for system calls: default, unconfined, or a file with a profile in Docker's JSON format.
    #[arg(long, value_name = "FILTER")]
    seccomp: Option<String>,
    /// AppArmor profile: default, unconfined, or the name of a profile that is loaded on the nodes.
    #[arg(long, value_name = "PROFILE")]
    apparmor: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Userns {
    /// Give the container its own user namespace.
    Private,
    /// Use the host's user namespace.
    Host,
}

#[derive(Debug, Args)]
struct HealthFlags {
    /// Shell command that checks health. The task is healthy if it exits with status 0.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["health_http", "health_tcp", "no_healthcheck"])]
    health_cmd: Option<String>,
    /// Check health with an HTTP request. The task is healthy if the status is from 200 to 399.
    #[arg(long, value_name = "PORT[/PATH]", value_parser = http, conflicts_with_all = ["health_tcp", "no_healthcheck"])]
    health_http: Option<Http>,
    /// Check health with a TCP connection. The task is healthy if it accepts the connection.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..), conflicts_with = "no_healthcheck")]
    health_tcp: Option<u16>,
    /// Time between health checks [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_interval: Option<Duration>,
    /// Maximum time that one health check may run [default: 30s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_timeout: Option<Duration>,
    /// Startup period during which failed health checks are ignored [default: 0s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_start_period: Option<Duration>,
    /// Time between health checks during the start period [default: 5s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    health_start_interval: Option<Duration>,
    /// Consecutive failed checks after which a task is unhealthy and is replaced [default: 3].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    health_retries: Option<i64>,
    /// Disable the image's health check.
    #[arg(long)]
    no_healthcheck: bool,
}

/// The port and path of an HTTP health check.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Http(u16, String);

#[derive(Debug, Args)]
struct LogFlags {
    /// Logging driver: json-file, local, none, journald or syslog [default: json-file].
    #[arg(long, value_name = "DRIVER")]
    log_driver: Option<String>,
    /// Logging driver option, such as max-size=10m or syslog-address=udp://HOST (repeatable).
    #[arg(long, value_name = "OPTION=VALUE")]
    log_opt: Vec<String>,
}

#[derive(Debug, Args)]
struct ResourceFlags {
    /// CPU limit per task, such as 0.5 (0 for no limit).
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    limit_cpu: Option<i64>,
    /// Memory limit per task, such as 512m (0 for no limit).
    #[arg(long, value_name = "BYTES", value_parser = parse_memory)]
    limit_memory: Option<i64>,
    /// Maximum number of processes per task (0 for no limit).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    limit_pids: Option<i64>,
    /// CPUs to reserve per task, such as 0.5 (0 for no reservation).
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    reserve_cpu: Option<i64>,
    /// Memory to reserve per task, such as 512m (0 for no reservation).
    #[arg(long, value_name = "BYTES", value_parser = parse_memory)]
    reserve_memory: Option<i64>,
    /// Maximum number of tasks per node (0 for no limit).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    replicas_max_per_node: Option<i64>,
}

#[derive(Debug, Args)]
struct RestartFlags {
    /// Condition for restarting a task that has exited [default: any].
    #[arg(long, value_enum, value_name = "CONDITION")]
    restart_condition: Option<Condition>,
    /// Delay before a restart. It doubles with each consecutive failure [default: 1s].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    restart_delay: Option<Duration>,
    /// Maximum number of restarts, either in a row or within --restart-window (0 for no limit).
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(i64).range(0..))]
    restart_max_attempts: Option<i64>,
    /// Time window for --restart-max-attempts. With 0s, consecutive restarts are counted.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    restart_window: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Condition {
    /// Never restart.
    None,
    /// Restart only after a failure.
    OnFailure,
    /// Always restart.
    Any,
}

impl SharedArgs {
    /// Applies the flags that were given to a spec.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let task = spec.task_template.get_or_insert_default();
        self.resources.apply(task);
        self.restart.apply(task);
        self.log.apply(task)?;
        self.devices.apply(task)?;

        let container = task.container_spec.get_or_insert_default();
        self.container.apply(container)?;
        self.privileges.apply(container)?;
        self.health.apply(container);
        Ok(())
    }
}

impl ContainerFlags {
    fn apply(&self, container: &mut TaskSpecContainerSpec) -> anyhow::Result<()> {
        if let Some(command) = &self.entrypoint {
            container.command = Some(split_command(command)?);
        }
        set(&mut container.hostname, self.hostname.clone());
        set(&mut container.user, self.user.clone());
        set(&mut container.dir, self.workdir.clone());
        set(&mut container.read_only, self.read_only);
        set(&mut container.init, self.init);
        set(&mut container.tty, self.tty);
        set(&mut container.stop_signal, self.stop_signal.clone());
        set(&mut container.stop_grace_period, self.stop_grace_period.map(nanoseconds));
        set(&mut container.oom_score_adj, self.oom_score_adj);
        Ok(())
    }
}

impl PrivilegeFlags {
    fn apply(&self, container: &mut TaskSpecContainerSpec) -> anyhow::Result<()> {
        let added = container.capability_add.get_or_insert_default();
        let dropped = container.capability_drop.get_or_insert_default();
        for name in &self.cap_add {
            dropped.retain(|current| !is_same_capability(current, name));
            added.retain(|current| !is_same_capability(current, name));
            added.push(name.clone());
        }
        for name in &self.cap_drop {
            added.retain(|current| !is_same_capability(current, name));
            dropped.retain(|current| !is_same_capability(current, name));
            dropped.push(name.clone());
        }

        if let Some(filter) = &self.seccomp {
            let read = |path: &Path, bytes_max| {
                input::read(path, bytes_max).map_err(|error| io::Error::other(error.root_cause().to_string()))
            };
            security::set_seccomp(container, filter, read).map_err(anyhow::Error::msg)?;
        }
        if let Some(profile) = &self.apparmor {
            security::set_apparmor(container, profile);
        }

        let privileges = container.privileges.get_or_insert_default();
        if let Some(kept) = self.no_new_privileges {
            privileges.no_new_privileges = Some(kept);
            let labels = container.labels.get_or_insert_default();
            labels.remove(NEW_PRIVILEGES);
            if !kept {
                labels.insert(NEW_PRIVILEGES.to_owned(), true.to_string());
            }
        }

        if let Some(userns) = self.userns {
            let labels = container.labels.get_or_insert_default();
            labels.remove(USERNS);
            if userns == Userns::Private {
                labels.insert(USERNS.to_owned(), "private".to_owned());
            }
        }
        Ok(())
    }
}

fn is_same_capability(one: &str, other: &str) -> bool {
    let plain = |name: &str| {
        let upper = name.to_ascii_uppercase();
        upper.strip_prefix("CAP_").map(str::to_owned).unwrap_or(upper)
    };
    plain(one) == plain(other)
}

impl HealthFlags {
    fn apply(&self, container: &mut TaskSpecContainerSpec) {
        let test: Option<Vec<String>> = match (&self.health_cmd, &self.health_http, self.health_tcp) {
            (Some(line), _, _) if line.is_empty() => Some(Vec::new()),
            (Some(line), _, _) => Some(vec!["CMD-SHELL".to_owned(), line.clone()]),
            (None, Some(Http(port, path)), _) => Some(vec!["HTTP".to_owned(), port.to_string(), path.clone()]),
            (None, None, Some(port)) => Some(vec!["TCP".to_owned(), port.to_string()]),
            (None, None, None) => self.no_healthcheck.then(|| vec!["NONE".to_owned()]),
        };

        let mut check = container.healthcheck.clone().unwrap_or_default();
        set(&mut check.test, test);
        set(&mut check.interval, self.health_interval.map(nanoseconds));
        set(&mut check.timeout, self.health_timeout.map(nanoseconds));
        set(&mut check.start_period, self.health_start_period.map(nanoseconds));
        set(&mut check.start_interval, self.health_start_interval.map(nanoseconds));
        set(&mut check.retries, self.health_retries);
        container.healthcheck = (check != HealthConfig::default()).then_some(check);
    }
}

/// Parses a port and an optional path, such as `8080/healthz`.
fn http(text: &str) -> Result<Http, String> {
    let (port, path) = text.split_once('/').unwrap_or((text, ""));
    let port: Option<u16> = port.parse().ok().filter(|port| *port > 0);
    let port = port.ok_or_else(|| format!("{text:?} is not a port and a path, such as 8080/healthz"))?;
    Ok(Http(port, format!("/{path}")))
}

impl LogFlags {
    fn apply(&self, task: &mut TaskSpec) -> anyhow::Result<()> {
        if self.log_driver.is_none() && self.log_opt.is_empty() {
            return Ok(());
        }
        if let Some(option) = self.log_opt.iter().find(|option| !option.contains('=')) {
            anyhow::bail!("--log-opt {option}: the option has no value, use {option}=VALUE");
        }

        let driver = task.log_driver.get_or_insert_with(TaskSpecLogDriver::default);
        // The options of one driver are not valid for another.
        if self.log_driver.is_some() && self.log_driver != driver.name {
            driver.options = None;
        }
        set(&mut driver.name, self.log_driver.clone());
        driver.name.get_or_insert_with(|| "json-file".to_owned());
        driver.options.get_or_insert_with(HashMap::new).extend(labels(&self.log_opt));
        Ok(())
    }
}

impl ResourceFlags {
    fn apply(&self, task: &mut TaskSpec) {
        let placement = task.placement.get_or_insert_default();
        set(&mut placement.max_replicas, self.replicas_max_per_node);
        let resources = task.resources.get_or_insert_default();
        let limits = resources.limits.get_or_insert_default();
        set(&mut limits.nano_cpus, self.limit_cpu);
        set(&mut limits.memory_bytes, self.limit_memory);
        set(&mut limits.pids, self.limit_pids);

        let reserved = resources.reservations.get_or_insert_default();
        set(&mut reserved.nano_cpus, self.reserve_cpu);
        set(&mut reserved.memory_bytes, self.reserve_memory);
    }
}

impl RestartFlags {
    fn apply(&self, task: &mut TaskSpec) {
        let policy = task.restart_policy.get_or_insert_default();
        let condition = self.restart_condition.map(|condition| match condition {
            Condition::None => TaskSpecRestartPolicyConditionEnum::NONE,
            Condition::OnFailure => TaskSpecRestartPolicyConditionEnum::ON_FAILURE,
            Condition::Any => TaskSpecRestartPolicyConditionEnum::ANY,
        });

        set(&mut policy.condition, condition);
        set(&mut policy.delay, self.restart_delay.map(nanoseconds));
        set(&mut policy.max_attempts, self.restart_max_attempts);
        set(&mut policy.window, self.restart_window.map(nanoseconds));
    }
}

/// Overwrites a field if its flag was given.
fn set<T>(current: &mut Option<T>, given: Option<T>) {
    if given.is_some() {
        *current = given;
    }
}

fn nanoseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use shoal_api::services::DEVICES;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        shared: SharedArgs,
    }

    fn applied(spec: &mut ServiceSpec, line: &str) {
        let line = Line::try_parse_from(std::iter::once("x").chain(line.split_whitespace())).unwrap();
        line.shared.apply(spec).unwrap();
    }

    fn container(spec: &ServiceSpec) -> TaskSpecContainerSpec {
        spec.task_template.clone().unwrap().container_spec.unwrap()
    }

    #[test]
    fn later_flags_override_only_their_fields() {
        let mut spec = ServiceSpec::default();
        applied(&mut spec, "--init --tty --cap-add net_admin --cap-drop ALL --health-http 8080/ok --health-retries 2");
        applied(&mut spec, "--tty=false --cap-drop CAP_NET_ADMIN --health-interval 2s --limit-pids 7");
        let created = container(&spec);
        assert_eq!((created.init, created.tty), (Some(true), Some(false)));
        assert_eq!(created.capability_add, Some(vec![]));
        assert_eq!(created.capability_drop, Some(vec!["ALL".to_owned(), "CAP_NET_ADMIN".to_owned()]));
        let check = created.healthcheck.unwrap();
        assert_eq!(check.test.unwrap(), ["HTTP", "8080", "/ok"]);
        assert_eq!((check.interval, check.retries), (Some(2_000_000_000), Some(2)));

        applied(&mut spec, "--no-healthcheck --no-new-privileges=false --log-opt max-size=1m");
        let created = container(&spec);
        assert_eq!(created.healthcheck.unwrap().test.unwrap(), ["NONE"]);
        assert_eq!(created.labels.unwrap()[NEW_PRIVILEGES], "true");
        applied(&mut spec, "--no-new-privileges");
        assert!(container(&spec).labels.unwrap().is_empty());

        applied(&mut spec, "--userns private --device /dev/fuse --device /dev/a:/dev/b:r");
        let labels = container(&spec).labels.unwrap();
        assert_eq!((labels[USERNS].as_str(), labels[DEVICES].as_str()), ("private", "/dev/fuse,/dev/a:/dev/b:r"));
        applied(&mut spec, "--userns host --device=");
        assert!(container(&spec).labels.unwrap().is_empty());

        let log = spec.task_template.unwrap().log_driver.unwrap();
        assert_eq!((log.name.as_deref(), log.options.unwrap().len()), (Some("json-file"), 1));
    }

    #[test]
    fn new_log_driver_starts_without_options() {
        let mut spec = ServiceSpec::default();
        applied(&mut spec, "--log-opt max-size=1m --oom-score-adj -5");
        applied(&mut spec, "--log-driver syslog --log-opt tag=a");
        applied(&mut spec, "--log-driver syslog --log-opt labels=b");

        assert_eq!(container(&spec).oom_score_adj, Some(-5));
        let options = spec.task_template.unwrap().log_driver.unwrap().options.unwrap();
        assert_eq!(options, labels(&["tag=a".to_owned(), "labels=b".to_owned()]));
    }

    /// Docker users set a value to zero to remove the limit or reservation.
    #[test]
    fn limits_and_reservations_may_be_zero() {
        let mut spec = ServiceSpec::default();
        applied(&mut spec, "--limit-memory 64m --limit-cpu 1 --reserve-memory 64m --reserve-cpu 1");
        applied(&mut spec, "--limit-memory 0 --limit-cpu 0 --reserve-memory 0 --reserve-cpu 0 --restart-window 0");

        let task = spec.task_template.unwrap();
        let resources = task.resources.unwrap();
        let limits = resources.limits.unwrap();
        let reserved = resources.reservations.unwrap();
        assert_eq!((limits.memory_bytes, limits.nano_cpus), (Some(0), Some(0)));
        assert_eq!((reserved.memory_bytes, reserved.nano_cpus), (Some(0), Some(0)));
        assert_eq!(task.restart_policy.unwrap().window, Some(0));
    }

    #[test]
    fn invalid_health_flags_are_rejected() {
        for line in
            ["--health-tcp 1 --health-http 1", "--health-cmd a --no-healthcheck", "--health-http /x", "--health-tcp 0"]
        {
            assert!(Line::try_parse_from(std::iter::once("x").chain(line.split_whitespace())).is_err(), "{line}");
        }
    }
}
