//! Implements `shoal run --like`, which gives a container the image, environment, secrets and networks of a service.
//!
//! The service's volumes and ports are left out, so the container neither becomes a second writer nor gets traffic.

use std::sync::Arc;

use shoal_cluster::intent::model::service::Service;

use super::{Error, NewContainer, Standalone, task_id};
use crate::container::config::HealthConfig;
use crate::container::{is_empty, set_default};
use crate::executor::{Executor, one_off};

/// The container label that names the service.
pub const LIKE_LABEL: &str = "shoal.like";

impl Standalone {
    /// Completes a request with the settings of a service, fetches the service's image and returns the image's ID.
    pub async fn make_like(
        &self,
        request: &mut NewContainer,
        service: &Service,
        networks: Vec<String>,
    ) -> Result<String, Error> {
        let executor = self.executor()?;
        let order = one_off::order(executor, service, task_id(&request.id)).map_err(Error::Invalid)?;
        let task = &order.spec;
        let image_id = one_off::fetch_image(executor, &order).await.map_err(Error::Failed)?;

        let NewContainer { config, host, networking, .. } = request;
        config.image = task.image.reference.clone();
        config.merge_environment(&task.env);
        set_default(&mut config.user, task.user.as_deref());
        set_default(&mut config.working_dir, task.workdir.as_deref());
        host.group_add.get_or_insert_default().extend(task.container.groups.clone());
        if is_empty(&config.cmd) && config.entrypoint.is_none() {
            config.entrypoint = Some(task.command.clone()).filter(|command| !command.is_empty());
            config.cmd = Some(task.args.clone());
        }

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
