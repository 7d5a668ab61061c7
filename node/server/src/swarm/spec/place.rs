//! Converts placement rules and reservations between Docker's format and shoal's.

use bollard::models::{
    Platform, ResourceObject, ServiceSpec, TaskSpecPlacement, TaskSpecPlacementPreferences, TaskSpecPlacementSpread,
};
use shoal_cluster::intent::model::constraint::{Constraint, ConstraintError, Spread};
use shoal_cluster::intent::model::service::{PlacementSpec, Reserved};
use shoal_engine::container::signed;

use crate::http::spec_error::AcceptError;

/// Converts a task's resource reservations.
pub(super) fn reserved(given: Option<&ResourceObject>) -> Result<Reserved, AcceptError> {
    let amount = |field, amount: Option<i64>| {
        u64::try_from(amount.unwrap_or_default())
            .map_err(|_| AcceptError::Invalid { field, reason: "it is negative".to_owned() })
    };

    let Some(given) = given else { return Ok(Reserved::default()) };
    Ok(Reserved {
        nano_cpus: amount("Resources.Reservations.NanoCPUs", given.nano_cpus)?,
        memory_bytes: amount("Resources.Reservations.MemoryBytes", given.memory_bytes)?,
    })
}

/// Converts constraints, preferences, platforms and the limit on replicas per node.
pub(super) fn placement(given: Option<&TaskSpecPlacement>) -> Result<PlacementSpec, AcceptError> {
    let Some(given) = given else { return Ok(PlacementSpec::default()) };
    let constraints = given.constraints.iter().flatten().map(|text| Constraint::parse(text));
    let most = given.max_replicas.unwrap_or_default();

    Ok(PlacementSpec {
        constraints: constraints.collect::<Result<_, _>>()?,
        spread: descriptors(given).filter(|text| !names_no_label(text)).map(Spread::parse).collect::<Result<_, _>>()?,
        replicas_per_node_max: u32::try_from(most).map_err(|_| AcceptError::Invalid {
            field: "Placement.MaxReplicas",
            reason: format!("{most} replicas per node is out of range"),
        })?,
        platforms: given.platforms.iter().flatten().map(platform).collect(),
    })
}

fn descriptors(placement: &TaskSpecPlacement) -> impl Iterator<Item = &str> {
    placement.preferences.iter().flatten().filter_map(|one| one.spread.as_ref()?.spread_descriptor.as_deref())
}

/// Returns `true` if a spread preference does not name a label. Swarm accepts such a preference and ignores it.
fn names_no_label(descriptor: &str) -> bool {
    !descriptor.contains('=') && matches!(Spread::parse(descriptor), Err(ConstraintError::Preference(_)))
}

/// Returns the placement preferences that have no effect.
pub(super) fn ignored_preferences(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let placement = spec.task_template.as_ref().and_then(|task| task.placement.as_ref());
    placement.into_iter().flat_map(descriptors).filter(|text| names_no_label(text))
}

fn platform(platform: &Platform) -> (String, String) {
    (platform.os.clone().unwrap_or_default(), platform.architecture.clone().unwrap_or_default())
}

/// Converts reservations to Docker's format. Returns `None` if nothing is reserved.
pub(super) fn show_reserved(reserved: &Reserved) -> Option<ResourceObject> {
    let amount = |amount: u64| (amount > 0).then(|| signed(amount));
    let shown = ResourceObject {
        nano_cpus: amount(reserved.nano_cpus),
        memory_bytes: amount(reserved.memory_bytes),
        generic_resources: None,
    };
    (shown != ResourceObject::default()).then_some(shown)
}

/// Converts placement rules to Docker's format.
pub(super) fn show_placement(placement: &PlacementSpec) -> TaskSpecPlacement {
    let preference = |spread: &Spread| TaskSpecPlacementPreferences {
        spread: Some(TaskSpecPlacementSpread { spread_descriptor: Some(spread.attribute().to_string()) }),
    };

    let platform = |(os, architecture): &(String, String)| Platform {
        os: (!os.is_empty()).then(|| os.clone()),
        architecture: (!architecture.is_empty()).then(|| architecture.clone()),
    };

    let constraints: Vec<String> = placement.constraints.iter().map(ToString::to_string).collect();
    let preferences: Vec<_> = placement.spread.iter().map(preference).collect();
    let platforms: Vec<_> = placement.platforms.iter().map(platform).collect();

    TaskSpecPlacement {
        constraints: (!constraints.is_empty()).then_some(constraints),
        preferences: (!preferences.is_empty()).then_some(preferences),
        max_replicas: (placement.replicas_per_node_max > 0).then_some(i64::from(placement.replicas_per_node_max)),
        platforms: (!platforms.is_empty()).then_some(platforms),
    }
}
