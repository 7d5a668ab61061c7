//! Implements `shoal run --like`, which gives a container the image, environment, secrets, networks and mounts of a
//! service.
//!
//! The service's ports are left out, so the container gets no traffic.

use std::sync::Arc;

use shoal_api::access::API_LABEL;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::{Service, TaskSpec};

use super::{Error, NewContainer, Standalone, task_id};
use crate::container::config::{HealthConfig, HostConfig};
use crate::container::{is_empty, set_default};
use crate::executor::{Executor, one_off, settings};
use crate::network::policy::{self, METADATA};

/// The container label that names the service.
pub const LIKE_LABEL: &str = "shoal.like";

impl Standalone {
    /// Completes a request with the settings of a service, fetches the service's image and returns the image's ID.
    pub async fn make_like(
        &self,
        request: &mut NewContainer,
        views: &Views,
        service: &Service,
        networks: Vec<String>,
    ) -> Result<String, Error> {
        let executor = self.executor()?;
        let order = one_off::order(executor, views, service, task_id(&request.id)).map_err(Error::Invalid)?;
        let task = &order.spec;

        let NewContainer { config, host, networking, .. } = request;
        one_off::inherit_mounts(executor, views, service, &order, config, host)
            .map_err(|error| Error::Conflict(error.to_string()))?;
        // Without this label, a mount of the socket would give the service's image full access to the API.
        if let Some(access) = task.labels.get(API_LABEL) {
            config.labels.insert(API_LABEL.to_owned(), access.clone());
        }

        if policy::opens_metadata(&service.spec.labels) {
            config.labels.entry(METADATA.to_owned()).or_insert_with(|| service.spec.labels[METADATA].clone());
        }

        let image_id = one_off::fetch_image(executor, &order).await.map_err(Error::Failed)?;
        config.image = task.image.reference.clone();
        config.merge_environment(&task.env);
        set_default(&mut config.user, task.user.as_deref());
        set_default(&mut config.working_dir, task.workdir.as_deref());
        host.group_add.get_or_insert_default().extend(task.container.groups.clone());
        if is_empty(&config.cmd) && config.entrypoint.is_none() {
            config.entrypoint = Some(task.command.clone()).filter(|command| !command.is_empty());
            config.cmd = Some(task.args.clone());
        }

        inherit_confinement(host, task);

        // The image's health check is meant for the service's own command.
        config.healthcheck.get_or_insert(HealthConfig { test: Some(vec!["NONE".to_owned()]), ..Default::default() });

        if matches!(host.network_mode.as_str(), "" | "default") {
            let networks = if task.container.host_network { vec!["host".to_owned()] } else { networks };
            host.network_mode = networks.first().cloned().unwrap_or_default();
            networking.endpoints_config = Some(networks.into_iter().map(|name| (name, Default::default())).collect());
        }

        request.like = Some(order).filter(|order| !order.spec.container.files.is_empty());
        Ok(image_id)
    }

    pub(super) fn executor(&self) -> Result<&Arc<Executor>, Error> {
        let reason = "the container uses the settings of a service, but this node is not an active cluster member";
        self.executor.get().ok_or_else(|| Error::Conflict(reason.to_owned()))
    }
}

/// Adds the restrictions of a task, and the settings that its program needs under them. The request's own values win.
fn inherit_confinement(host: &mut HostConfig, task: &TaskSpec) {
    let of_task = settings::requested(task).host;
    host.extra_hosts.get_or_insert_default().extend(of_task.extra_hosts.unwrap_or_default());
    if host.shm_size == 0 {
        host.shm_size = of_task.shm_size;
    }
    if host.privileged {
        return;
    }

    let own_dropped = host.cap_drop.clone().unwrap_or_default();
    let added = of_task.cap_add.into_iter().flatten().filter(|name| !lists_capability(&own_dropped, name));
    host.cap_add.get_or_insert_default().extend(added);
    host.cap_drop.get_or_insert_default().extend(of_task.cap_drop.unwrap_or_default());
    host.security_opt.get_or_insert_default().splice(..0, of_task.security_opt.unwrap_or_default());
    host.readonly_rootfs |= task.read_only;
}

fn lists_capability(list: &[String], name: &str) -> bool {
    let mut listed = list.iter().map(|item| item.to_ascii_uppercase());
    listed.any(|item| item == "ALL" || item.trim_start_matches("CAP_") == name.trim_start_matches("CAP_"))
}
