//! Limits the total cost of the templates in a spec, before each field runs its own templates to validate them.

use bollard::models::ServiceSpec as DockerSpec;
use shoal_engine::executor::template;

use crate::http::spec_error::AcceptError;

pub(super) fn check_cost(spec: &DockerSpec) -> Result<(), AcceptError> {
    let Some(container) = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()) else {
        return Ok(());
    };

    let mut texts: Vec<&String> = container.env.iter().flatten().collect();
    for mount in container.mounts.iter().flatten() {
        texts.extend(&mount.source);
        let driver = mount.volume_options.as_ref().and_then(|options| options.driver_config.as_ref());
        if let Some(options) = driver.and_then(|driver| driver.options.as_ref()) {
            texts.extend(options.values());
        }
    }

    template::check_cost(container.hostname.as_ref(), &texts)
        .map_err(|reason| AcceptError::Invalid { field: "ContainerSpec", reason })
}
