//! Builds the runtime's spec from a container's record. Mounts and networks add their parts before each run.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_containers::{AppArmor, ContainerSpec, ContainerState, Namespace, Runtime};

use super::{Container, Error, Record, Standalone, config, on_disk};
use crate::container::logs::LogContext;
use crate::container::spec::Defaults;
use crate::container::{resources, security};
use crate::executor::one_off;

impl Standalone {
    /// Validates a new or updated record.
    pub(super) fn check(&self, id: &str, record: &Record) -> Result<(), Error> {
        config::check(record)?;
        resources::check(&record.host)?;

        let spec = ContainerSpec { layers: vec!["/layer".into()], ..self.base_spec(id, record)? };
        spec.check().map_err(|error| Error::Invalid(error.to_string()))
    }

    /// Returns a container's spec with its layers, which are unpacked if necessary.
    pub(super) async fn spec(&self, container: &Arc<Container>) -> Result<ContainerSpec, Error> {
        let unpacking = Arc::clone(container);
        let layers = move || unpacking.image.as_ref().map_err(String::clone).and_then(|image| image.layers());
        let layers = on_disk("use the container's image", move || layers().map_err(io::Error::other)).await?;

        let base = self.base_spec(&container.id, &container.record())?;
        Ok(ContainerSpec { layers, storage: Some(container.storage()), ..base })
    }

    fn base_spec(&self, id: &str, record: &Record) -> Result<ContainerSpec, Error> {
        let defaults = Defaults {
            cgroup_parent: &self.cgroup_parent,
            limits_where_possible: self.limits_where_possible,
            apparmor: AppArmor::BuiltIn,
        };

        let settings = record.settings();
        let mut spec = settings.spec(id, &defaults)?;
        spec.has_docker_defaults = record.like.is_none();
        settings.store_log_context(&mut spec).map_err(Error::Invalid)?;
        Ok(spec)
    }

    /// Returns the tag and the attributes of a container's log lines.
    pub fn log_context(&self, container: &Container) -> Result<LogContext, Error> {
        Ok(LogContext::of(&self.base_spec(&container.id, &container.record())?.labels))
    }

    /// Applies the modes of the form `container:ID`.
    pub(super) fn join_namespaces(&self, record: &Record, spec: &mut ContainerSpec) -> Result<(), Error> {
        if let Some(id) = security::joined(&record.host.pid_mode) {
            spec.namespaces.pid = Namespace::Of(self.process_of(id)?.1);
        }
        if let Some(id) = security::joined(&record.host.ipc_mode) {
            spec.namespaces.ipc = Namespace::Of(self.process_of(id)?.1);
        }

        if let Some(id) = security::joined(&record.host.network_mode) {
            let (runtime, pid) = self.process_of(id)?;
            let other = runtime.spec(id)?;
            spec.namespaces.network = if other.host_network { Namespace::Private } else { Namespace::Of(pid) };
            spec.host_network = other.host_network;
            spec.hostname = other.hostname;
            spec.resolv_conf = other.resolv_conf;
            spec.hosts = other.hosts;
            spec.shared_etc = runtime.etc_directory(id);
        }
        Ok(())
    }

    /// Returns the directory with the generated `/etc` files of a container or local task, once it has started.
    pub fn etc_directory(&self, id: &str) -> Option<PathBuf> {
        self.runtime.etc_directory(id).or_else(|| one_off::task_runtime(self.executor.get()?).etc_directory(id))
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
