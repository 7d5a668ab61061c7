//! Reads `devices`, `gpus` and `deploy.resources.reservations.devices`, and adds device requests to a service.
//!
//! Docker's service spec has no field for devices. A number of GPUs becomes a generic resource, so each task gets its
//! own. Devices with names are listed in a container label, and are shared.

use bollard::models::{GenericResourcesInner, GenericResourcesInnerDiscreteResourceSpec as Discrete, TaskSpec};
use shoal_api::devices::{COUNT_ALL, DeviceRequest, Selection, parse_count};
use shoal_api::services::DEVICES;
use shoal_cluster::intent::model::service::devices::{GPU, VENDOR_LABEL};

use super::tree::{ComposeError, Located, invalid};

/// Reads one item of a service's `devices`, and returns it in the short syntax.
pub(super) fn mapping(at: &Located<'_>) -> Result<String, ComposeError> {
    if !at.is_map() {
        return at.text();
    }

    let source = at.get("source").ok_or_else(|| invalid(at, "expected a key `source`"))?.text()?;
    let mut target = source.clone();
    let mut permissions = "rwm".to_owned();
    for (key, at) in at.entries()? {
        match key {
            "source" => {}
            "target" => target = at.text()?,
            "permissions" => permissions = at.text()?,
            _ => return Err(at.unknown()),
        }
    }
    // A CDI device has only a name.
    Ok(if source.starts_with('/') { format!("{source}:{target}:{permissions}") } else { source })
}

/// Reads the `gpus` key, which is `all` or a list of requests.
pub(super) fn gpus(at: &Located<'_>) -> Result<Vec<DeviceRequest>, ComposeError> {
    let default = DeviceRequest { capabilities: Some(vec![vec![GPU.to_owned()]]), ..DeviceRequest::default() };
    if at.is_list() || at.is_null() {
        return at.items()?.iter().map(|at| request(at, default.clone())).collect();
    }

    match at.text()?.as_str() {
        "all" => Ok(vec![DeviceRequest { count: COUNT_ALL, ..default }]),
        _ => Err(invalid(at, "expected `all`, or a list such as [{ count: 1 }]")),
    }
}

/// Reads the `devices` key of the reservations.
pub(super) fn reservations(at: &Located<'_>) -> Result<Vec<DeviceRequest>, ComposeError> {
    at.items()?.iter().map(|at| request(at, DeviceRequest::default())).collect()
}

fn request(at: &Located<'_>, mut request: DeviceRequest) -> Result<DeviceRequest, ComposeError> {
    let mut count = None;
    for (key, at) in at.entries()? {
        match key {
            "driver" => request.driver = at.text()?,
            "count" => count = Some(parse_count(&at.text()?).map_err(|reason| invalid(&at, reason))?),
            "device_ids" => request.device_ids = Some(at.texts()?),
            "capabilities" => request.capabilities.get_or_insert_default().push(at.texts()?),
            "options" => request.options = Some(at.labels()?.into_iter().collect()),
            _ => return Err(at.unknown()),
        }
    }

    request.count = count.unwrap_or(if request.device_ids.is_some() { 0 } else { COUNT_ALL });
    request.selection().map_err(|reason| invalid(at, reason))?;
    Ok(request)
}

/// Adds the requested devices to those that a task already has.
pub fn add(task: &mut TaskSpec, request: &DeviceRequest) -> Result<(), String> {
    if let Some(vendor) = request.vendor() {
        let labels = task.container_spec.get_or_insert_default().labels.get_or_insert_default();
        if labels.insert(VENDOR_LABEL.to_owned(), vendor.to_owned()).is_some_and(|other| other != vendor) {
            return Err("requests GPUs with several drivers: list them by their CDI names in `devices`".to_owned());
        }
    }

    match request.selection()? {
        Selection::AnyGpus(0) => {}
        Selection::AnyGpus(_) => reserve(task, request.count),
        Selection::Named(names) => {
            let labels = task.container_spec.get_or_insert_default().labels.get_or_insert_default();
            let list = labels.entry(DEVICES.to_owned()).or_default();
            for name in names {
                if !list.is_empty() {
                    list.push(',');
                }
                list.push_str(&name.to_string());
            }
        }
    }
    Ok(())
}

fn reserve(task: &mut TaskSpec, count: i64) {
    let reservations = task.resources.get_or_insert_default().reservations.get_or_insert_default();
    let resources = reservations.generic_resources.get_or_insert_default();

    let mut discrete = resources.iter_mut().filter_map(|resource| resource.discrete_resource_spec.as_mut());
    if let Some(gpus) = discrete.find(|resource| resource.kind.as_deref() == Some(GPU)) {
        gpus.value = Some(gpus.value.unwrap_or(0).saturating_add(count));
        return;
    }

    let gpus = Discrete { kind: Some(GPU.to_owned()), value: Some(count) };
    resources.push(GenericResourcesInner { discrete_resource_spec: Some(gpus), named_resource_spec: None });
    // Nodes return the resources in order of kind.
    resources.sort_by_key(|resource| resource.discrete_resource_spec.as_ref().map(|discrete| discrete.kind.clone()));
}
