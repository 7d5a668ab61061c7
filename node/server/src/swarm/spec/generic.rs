//! Converts generic resources between Docker's format and shoal's.

use bollard::models::{
    GenericResources, GenericResourcesInner as Resource, GenericResourcesInnerDiscreteResourceSpec as Discrete,
    GenericResourcesInnerNamedResourceSpec as Named, TaskSpec as DockerTaskSpec,
};
use shoal_cluster::intent::model::service::generic::{self, Reservations, Supply};
use shoal_cluster::membership::member::NodeMeta;
use shoal_engine::container::signed;

use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

/// Converts the resources that a task template reserves.
pub(super) fn accept(template: Option<&DockerTaskSpec>) -> Result<Reservations, AcceptError> {
    let invalid = |reason| AcceptError::Invalid { field: "Resources.Reservations.GenericResources", reason };
    let given = template.and_then(|task| task.resources.as_ref()?.reservations.as_ref()?.generic_resources.as_ref());

    let mut reservations = Reservations::new();
    for resource in given.into_iter().flatten() {
        let (Some(Discrete { kind, value }), None) = (&resource.discrete_resource_spec, &resource.named_resource_spec)
        else {
            return Err(invalid(
                "a service cannot choose a named resource: reserve a number, such as gpu=1".to_owned(),
            ));
        };

        let kind = kind.clone().unwrap_or_default();
        let shown = abbreviate(&kind).to_string();
        let count = u64::try_from(value.unwrap_or_default()).map_err(|_| invalid(format!("{shown:?} is negative")))?;
        if reservations.insert(kind, count).is_some() {
            return Err(invalid(format!("{shown:?} is listed twice")));
        }
    }
    Ok(reservations)
}

/// Converts reservations to Docker's format. Returns `None` if there are none.
pub(super) fn show(reservations: &Reservations) -> Option<GenericResources> {
    (!reservations.is_empty()).then(|| reservations.iter().map(|(kind, count)| discrete(kind, *count)).collect())
}

/// Returns the resources of a node in Docker's format, or `None` if it has none.
pub(crate) fn of_node(meta: &NodeMeta) -> Option<GenericResources> {
    let mut shown = Vec::new();
    for (kind, supply) in generic::declared(&meta.labels) {
        match supply {
            Supply::Discrete(count) => shown.push(discrete(&kind, count)),
            Supply::Named(names) => shown.extend(names.into_iter().map(|name| Resource {
                named_resource_spec: Some(Named { kind: Some(kind.clone()), value: Some(name) }),
                discrete_resource_spec: None,
            })),
        }
    }
    (!shown.is_empty()).then_some(shown)
}

fn discrete(kind: &str, count: u64) -> Resource {
    let value = Some(signed(count));
    Resource {
        discrete_resource_spec: Some(Discrete { kind: Some(kind.to_owned()), value }),
        named_resource_spec: None,
    }
}
