//! Runs the temporary containers of `shoal debug`, which share the processes and the network of a task.
//!
//! The first process is a shell that waits for input forever. The user's command runs beside it as an exec, so that it
//! gets the same terminal handling. The container has no task order, so the next daemon removes it after a crash.

use std::sync::Arc;

use anyhow::{Context, bail};
use shoal_cluster::TaskId;
use shoal_cluster::intent::model::service::ImageRef;
use shoal_containers::{ContainerSpec, ContainerState, LogStorage, Namespace, Namespaces, Privileges};
use shoal_images::ImageHold;
use shoal_sys::random::random;

use super::{Executor, discard};

/// Allows the user to trace the task's processes and to reach their files through `/proc/PID/root`, and to capture
/// packets.
const CAPABILITIES: [&str; 2] = ["SYS_PTRACE", "NET_RAW"];

/// A running debug container. Dropping it removes the container.
pub(crate) struct DebugContainer {
    pub(crate) id: String,
    executor: Arc<Executor>,
    _image: Option<ImageHold>,
}

impl DebugContainer {
    pub(crate) async fn start(executor: Arc<Executor>, task: TaskId, image: &ImageRef) -> anyhow::Result<Self> {
        executor.recovered.cancelled().await;
        let held = executor.images.hold(image);
        let (tools, layers) = executor.images.ensure(&image.reference, image.digest.as_deref()).await?;

        let runtime = executor.runtime.clone();
        let target = runtime.spec(&task.to_string())?;
        let Some(ContainerState::Running { pid }) = runtime.status(&target.id).map(|status| status.state) else {
            bail!("task {task} is not running");
        };

        let network = if target.host_network { Namespace::Private } else { Namespace::Of(pid) };
        let spec = ContainerSpec {
            id: format!("debug-{}", TaskId(random())),
            layers,
            args: vec!["sh".to_owned()],
            env: tools.config.config().as_ref().and_then(|config| config.env().clone()).unwrap_or_default(),
            stdin: true,
            hostname: target.hostname,
            resolv_conf: target.resolv_conf,
            hosts: target.hosts,
            host_network: target.host_network,
            namespaces: Namespaces { network, pid: Namespace::Of(pid), ..Namespaces::default() },
            privileges: Privileges { cap_add: CAPABILITIES.map(str::to_owned).into(), ..Privileges::default() },
            log_storage: LogStorage::Discarded,
            cgroup_parent: executor.cgroup_parent.clone(),
            ..ContainerSpec::default()
        };

        let container = Self { id: spec.id.clone(), executor, _image: held };
        let advice = format!("cannot start a shell from {}: choose an image that has sh with --image", image.reference);
        runtime.create(&spec).await.context(advice.clone())?;
        runtime.start(&spec.id).await.context(advice)?;
        tracing::info!(%task, image = image.reference, "started a debug container");
        Ok(container)
    }
}

impl Drop for DebugContainer {
    fn drop(&mut self) {
        discard(&self.executor, std::mem::take(&mut self.id));
    }
}
