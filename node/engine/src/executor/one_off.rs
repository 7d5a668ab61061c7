//! Provides a service's settings, mounts, secrets and configs to a container that is not one of its tasks.

mod mounts;

use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::file::RELOAD_LABEL;
use shoal_cluster::intent::model::service::volume_template::TemplateValues;
use shoal_cluster::{TaskId, TaskOrder, Views};
use shoal_containers::{ContainerSpec, Runtime};
use shoal_sys::error_chain::chain;

pub(crate) use self::mounts::inherit_mounts;
use super::files::{self, TaskFiles};
use super::{Executor, expand_templates};

/// The slot whose volumes and host paths a one-off container mounts.
const SLOT: u32 = 1;

/// Returns the order for a task of this service in slot 0, with its templates expanded. It has the mounts of [`SLOT`].
pub fn order(executor: &Executor, views: &Views, service: &Service, id: TaskId) -> Result<TaskOrder, String> {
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
        spec: service.spec.task.clone(),
    };

    if order.spec.has_ciphertext() {
        let name = &order.service_name;
        return Err(format!("this node lacks the key of the environment of service {name}: run this on a manager"));
    }

    // With this label, the files would stay mounted on the host.
    order.spec.labels.remove(RELOAD_LABEL);

    let mut of_slot = TaskOrder { slot: SLOT, ..order.clone() };
    let values = TemplateValues { slot: SLOT, node: executor.node, hostname: &executor.node_name };
    of_slot.spec.container.expand_volumes(values);
    expand_templates(executor, &mut of_slot)?;

    expand_templates(executor, &mut order)?;
    order.spec.container = of_slot.spec.container;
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
