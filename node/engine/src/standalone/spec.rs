//! Builds the runtime's spec from a container's record. Mounts and networks add their parts before each run.

use std::io;
use std::sync::Arc;

use shoal_containers::{ContainerSpec, ContainerState, Namespace, Runtime};

use super::{Container, Error, Record, Standalone, config, given, on_disk, resources, security};
use crate::container::logs::LogContext;
use crate::executor::one_off;

impl Standalone {
    /// Validates a new or updated record.
    pub(super) fn check(&self, id: &str, record: &Record) -> Result<(), Error> {
        config::check(record)?;
        resources::check(&record.host)?;

        let spec = ContainerSpec { layers: vec!["/layer".into()], ..self.settings(id, record)? };
        spec.check().map_err(|error| Error::Invalid(error.to_string()))
    }

    /// Returns a container's spec with its layers, which are unpacked if necessary.
    pub(super) async fn spec(&self, container: &Arc<Container>) -> Result<ContainerSpec, Error> {
        let unpacking = Arc::clone(container);
        let layers = move || unpacking.image.as_ref().map_err(String::clone).and_then(|image| image.layers());
        let layers = on_disk("use the container's image", move || layers().map_err(io::Error::other)).await?;

        let settings = self.settings(&container.id, &container.record())?;
        Ok(ContainerSpec { layers, storage: Some(container.storage()), ..settings })
    }

    fn settings(&self, id: &str, record: &Record) -> Result<ContainerSpec, Error> {
        let Record { config, host, .. } = record;
        let log = record.log_options()?;
        let terminal = record.has_tty().then(|| "TERM=xterm".to_owned());
        let variables = config.env.iter().flatten().filter(|entry| entry.contains('=')).cloned();

        let mut spec = ContainerSpec {
            id: id.to_owned(),
            args: record.command(),
            env: terminal.into_iter().chain(variables).collect(),
            cwd: config.working_dir.clone().unwrap_or_default(),
            user: config.user.clone().unwrap_or_default(),
            groups: host.group_add.clone().unwrap_or_default(),
            hostname: config.hostname.clone().unwrap_or_default(),
            domainname: config.domainname.clone().unwrap_or_default(),
            host_network: given(&host.network_mode) == Some("host"),
            readonly_rootfs: host.readonly_rootfs == Some(true),
            init: host.init == Some(true),
            tty: record.has_tty(),
            stdin: config.open_stdin == Some(true),
            is_disposable: record.is_auto_removed(),
            shm_bytes: resources::positive(host.shm_size),
            sysctls: host.sysctls.clone().into_iter().flatten().collect(),
            ulimits: host.ulimits.iter().flatten().map(resources::ulimit).collect(),
            limits: resources::limits(host, self.limits_where_possible),
            tuning: resources::tuning(host),
            oom_score_adj: host.oom_score_adj.unwrap_or_default(),
            log: log.limits,
            log_storage: log.storage,
            cgroup_parent: given(&host.cgroup_parent).unwrap_or(&self.cgroup_parent).trim_matches('/').to_owned(),
            keeps_cgroup_parent: given(&host.cgroup_parent).is_some(),
            ..ContainerSpec::default()
        };
        security::apply(host, &mut spec)?;

        let context = LogContext {
            name: record.name.clone(),
            image_name: config.image.clone().unwrap_or_default(),
            image_id: record.image_id.clone(),
            ..LogContext::default()
        };
        context.store(&log, &record.labels(), &mut spec).map_err(Error::Invalid)?;
        Ok(spec)
    }

    /// Returns the tag and the attributes of a container's log lines.
    pub fn log_context(&self, container: &Container) -> Result<LogContext, Error> {
        Ok(LogContext::of(&self.settings(&container.id, &container.record())?.labels))
    }

    /// Applies the modes of the form `container:ID`.
    pub(super) async fn join_namespaces(&self, record: &Record, spec: &mut ContainerSpec) -> Result<(), Error> {
        if let Some(id) = security::joined(&record.host.pid_mode) {
            spec.namespaces.pid = Namespace::Of(self.process_of(id)?.1);
        }
        if let Some(id) = security::joined(&record.host.ipc_mode) {
            spec.namespaces.ipc = Namespace::Of(self.process_of(id)?.1);
        }

        if let Some(id) = security::joined(&record.host.network_mode) {
            let (runtime, pid) = self.process_of(id)?;
            let other = runtime.spec(id).await?;
            spec.namespaces.network = if other.host_network { Namespace::Private } else { Namespace::Of(pid) };
            spec.host_network = other.host_network;
            spec.hostname = other.hostname;
            spec.resolv_conf = other.resolv_conf;
            spec.hosts = other.hosts;
        }
        Ok(())
    }

    /// Returns the runtime and the PID of a running container or local task.
    fn process_of(&self, id: &str) -> Result<(&Runtime, i32), Error> {
        let of_tasks = self.executor.get().map(|executor| one_off::task_runtime(executor));
        for runtime in [&self.runtime].into_iter().chain(of_tasks) {
            if let Some(ContainerState::Running { pid }) = runtime.status(id).map(|status| status.state) {
                return Ok((runtime, pid));
            }
        }
        Err(Error::Conflict(format!("cannot join a namespace of container {id}: it is not running on this node")))
    }
}
