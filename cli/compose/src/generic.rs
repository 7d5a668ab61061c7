//! Reads `deploy.resources.reservations.generic_resources`.

use bollard::models::{GenericResources, GenericResourcesInner, GenericResourcesInnerDiscreteResourceSpec as Discrete};

use super::tree::{ComposeError, Located, invalid};

/// Returns the resources in order of kind, which is the order in which nodes return them.
pub(super) fn read(at: &Located<'_>) -> Result<GenericResources, ComposeError> {
    let mut resources = Vec::new();
    for item in at.items()? {
        for (key, at) in item.entries()? {
            match key {
                "discrete_resource_spec" => resources.push(discrete(&at)?),
                _ => return Err(at.unknown()),
            }
        }
    }

    resources.sort_by(|one, other| one.kind.cmp(&other.kind));
    let wrap = |discrete| GenericResourcesInner { discrete_resource_spec: Some(discrete), named_resource_spec: None };
    Ok(resources.into_iter().map(wrap).collect())
}

fn discrete(at: &Located<'_>) -> Result<Discrete, ComposeError> {
    let mut discrete = Discrete { kind: None, value: Some(0) };
    for (key, at) in at.entries()? {
        match key {
            "kind" => discrete.kind = Some(at.text()?),
            "value" => discrete.value = Some(at.count()?),
            _ => return Err(at.unknown()),
        }
    }

    if discrete.kind.is_none() {
        return Err(invalid(at, "expected a key `kind`"));
    }
    Ok(discrete)
}
