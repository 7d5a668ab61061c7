//! Provides a service's settings, secrets and configs to a container that is not one of its tasks.

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::file::RELOAD_LABEL;
use shoal_cluster::{TaskId, TaskOrder};
use shoal_containers::{ContainerSpec, Runtime};
use shoal_sys::error_chain::chain;

use super::files::{self, TaskFiles};
use super::{Executor, expand_templates};

/// Returns the order for a task of this service in slot 0, with its templates expanded.
pub fn order(executor: &Executor, service: &Service, id: TaskId) -> Result<TaskOrder, String> {
    let views = executor.views.borrow().clone();
    let mut order = TaskOrder {
        id,
        service: service.id,
        service_name: service.spec.name.clone(),
        slot: 0,
        revision: service.revision,
        addresses: views.routes.own.node(),
        fenced: false,
        resources: Default::default(),
        origin: None,
        spec: views.in_force(service).task.clone(),
    };

    // With this label, the files would stay mounted on the host.
    order.spec.labels.remove(RELOAD_LABEL);
    expand_templates(executor, &mut order)?;
    Ok(order)
}

/// Fetches the image of an order, and returns the image's ID.
pub(crate) async fn fetch_image(executor: &Executor, order: &TaskOrder) -> Result<String, String> {
    let wanted = &order.spec.image;
    let fetched = executor.images.ensure(&wanted.reference, wanted.digest.as_deref()).await;
    fetched.map(|(image, _)| image.config_digest.to_string()).map_err(|error| chain(&error))
}

/// Returns the runtime of the tasks, for a container that joins a task's namespaces.
pub(crate) fn task_runtime(executor: &Executor) -> &Runtime {
    &executor.runtime
}

/// Adds the secrets and configs to a spec. Keep the result until the container has been created.
pub(crate) async fn mount_files(
    executor: &Executor,
    order: &TaskOrder,
    spec: &mut ContainerSpec,
) -> Result<Option<TaskFiles>, String> {
    // The recovery would remove the files, because they belong to no task.
    executor.recovered.cancelled().await;

    spec.mounts.extend(files::mounts(&order.spec.container.files, &TaskFiles::directory(executor, order)));
    TaskFiles::create(executor, order).await
}
