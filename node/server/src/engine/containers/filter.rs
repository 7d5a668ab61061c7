//! The filters of `docker ps`.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use bollard::models::PortSummary;
use shoal_engine::container::Status;
use shoal_engine::container::description::Description;
use shoal_images::Image;

use super::{image_named, target};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::Params;

const FILTERS: &[&str] = &[
    "ancestor",
    "annotation",
    "before",
    "exited",
    "expose",
    "health",
    "id",
    "is-task",
    "isolation",
    "label",
    "name",
    "network",
    "publish",
    "since",
    "status",
    "volume",
];
const STATES: [&str; 7] = ["created", "restarting", "running", "removing", "paused", "exited", "dead"];

/// The parsed filters of a container list request.
pub(super) struct ContainerFilter {
    filters: Filters,
    named: Box<dyn Fn(&str) -> bool + Send + Sync>,
    /// The IDs of the images that match `ancestor`.
    descendants: BTreeSet<String>,
    before: Option<(u64, String)>,
    since: Option<(u64, String)>,
}

impl ContainerFilter {
    pub(super) async fn read(node: &ContainerAccess, params: &Params, all: &[Description]) -> Result<Self, ApiError> {
        let filters = Filters::read(params, FILTERS)?;
        filters.check("status", |state| STATES.contains(&state))?;
        filters.check("exited", |code| code.parse::<i32>().is_ok())?;
        filters.check("health", |word| matches!(word, "starting" | "healthy" | "unhealthy" | "none"))?;
        for name in ["expose", "publish"] {
            filters.check(name, |text| port_range(text).is_some())?;
        }

        let descendants = descendants(node, filters.values("ancestor").collect(), all).await;
        let order_of = |text: &str| {
            let id = target(node, text)?.id();
            let here = all.iter().find(|container| container.id == id);
            here.map(position).ok_or_else(|| ApiError::not_found("container", text))
        };

        let bound = |name| filters.values(name).next().or(params.text(name)).map(order_of).transpose();
        let before = bound("before")?;
        let since = bound("since")?;

        let names = all.iter().flat_map(|one| [one.settings.name.clone(), format!("/{}", one.settings.name)]).collect();
        let named = filters.matching("name", names).await?;
        Ok(Self { named: Box::new(named), filters, descendants, before, since })
    }

    /// Returns `true` if the filters select by state. Exited containers are then included even without `all`.
    pub(super) fn asks_for_states(&self) -> bool {
        self.filters.has("status")
    }

    pub(super) fn matches(&self, container: &Description) -> bool {
        let Description { id, settings, state, .. } = container;
        let filters = &self.filters;
        let health = state.health.as_ref().map_or("none", |health| health.status.word());

        filters.any("id", |prefix| id.starts_with(prefix))
            && ((self.named)(&settings.name) || (self.named)(&format!("/{}", settings.name)))
            && filters.any("status", |word| word == state.status.word())
            && filters.any("exited", |code| state.status == Status::Exited && code.parse() == Ok(state.exit_code))
            && filters.any("health", |word| word == health)
            && filters.any("is-task", |task| matches!(task, "1" | "true") == container.is_task)
            && filters.any("isolation", |isolation| isolation == "default")
            && filters.any("ancestor", |_| self.descendants.contains(&settings.image_id))
            && filters.any("expose", |text| has_port(container, text, |port| Some(port.private_port)))
            && filters.any("publish", |text| has_port(container, text, |port| port.public_port))
            && filters.any("network", |text| is_on_network(container, text))
            && filters.any("volume", |text| has_mount(container, text))
            && filters.labels("label", |name| settings.config.labels.get(name).map(String::as_str))
            && filters.labels("annotation", |name| settings.host.annotations.as_ref()?.get(name).map(String::as_str))
            && self.before.as_ref().is_none_or(|before| position(container) < *before)
            && self.since.as_ref().is_none_or(|since| position(container) > *since)
    }
}

/// Returns the key by which containers are ordered.
pub(super) fn position(container: &Description) -> (u64, String) {
    (container.created_ms, container.id.clone())
}

/// Returns the IDs of the containers' images that are built on one of the named images.
async fn descendants(node: &ContainerAccess, names: Vec<&str>, all: &[Description]) -> BTreeSet<String> {
    let ids: BTreeSet<&String> = all.iter().map(|container| &container.settings.image_id).collect();
    let mut found = BTreeSet::new();
    for name in names {
        let Some(ancestor) = image_named(node, name).await else { continue };
        for &id in &ids {
            if image_named(node, id).await.is_some_and(|image| is_built_on(&image, &ancestor)) {
                found.insert(id.clone());
            }
        }
    }
    found
}

fn has_port(container: &Description, text: &str, number_of: fn(&PortSummary) -> Option<u16>) -> bool {
    let Some((numbers, protocol)) = port_range(text) else { return false };
    container.open_ports().iter().any(|port| {
        port.typ.is_some_and(|kind| kind.as_ref() == protocol)
            && number_of(port).is_some_and(|number| numbers.contains(&i64::from(number)))
    })
}

fn is_on_network(container: &Description, text: &str) -> bool {
    container.network.networks.iter().any(|(name, endpoint)| name == text || endpoint.network_id.starts_with(text))
}

fn has_mount(container: &Description, text: &str) -> bool {
    let names = container.mounts.iter().flat_map(|mount| [&mount.name, &mount.source, &mount.destination]);
    names.flatten().any(|name| name == text)
}

/// Parses `80`, `80/udp` or `8000-8080/tcp`.
fn port_range(text: &str) -> Option<(RangeInclusive<i64>, &str)> {
    let (numbers, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}

/// Returns `true` if `image` is `base` or adds layers on top of it.
fn is_built_on(image: &Image, base: &Image) -> bool {
    let begins_alike = image.layers.iter().zip(&base.layers).all(|(one, other)| one.diff_id == other.diff_id);
    image.config_digest == base.config_digest || begins_alike && image.layers.len() > base.layers.len()
}
