//! The filters of `docker ps`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bollard::models::PortSummary;
use shoal_engine::container::Status;
use shoal_engine::container::description::Description;
use shoal_images::Image;

use super::entry::Entry;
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
    /// The names or IDs of the containers that bound the list.
    before: Option<String>,
    since: Option<String>,
    /// Whether an image matches `ancestor`, for the image IDs that have been checked.
    descendants: BTreeMap<String, bool>,
}

impl ContainerFilter {
    pub(super) fn read(params: &Params) -> Result<Self, ApiError> {
        let filters = Filters::read(params, FILTERS)?;
        filters.check("status", |state| STATES.contains(&state))?;
        filters.check("exited", |code| code.parse::<i32>().is_ok())?;
        filters.check("health", |word| matches!(word, "starting" | "healthy" | "unhealthy" | "none"))?;
        for name in ["expose", "publish"] {
            filters.check(name, |text| port_range(text).is_some())?;
        }

        let bound = |name| filters.values(name).next().or(params.text(name)).map(str::to_owned);
        let before = bound("before");
        let since = bound("since");
        Ok(Self { filters, before, since, descendants: BTreeMap::new() })
    }

    pub(super) fn has_bounds(&self) -> bool {
        self.before.is_some() || self.since.is_some()
    }

    /// Returns `true` if the filters select by state. Exited containers are then included even without `all`.
    pub(super) fn asks_for_states(&self) -> bool {
        self.filters.has("status")
    }

    /// Applies the filters that need no description.
    pub(super) async fn preselect(&self, node: &ContainerAccess, entries: &mut Vec<Entry>) -> Result<(), ApiError> {
        let filters = &self.filters;
        let before = self.before.as_deref().map(|text| position_of(node, entries, text)).transpose()?;
        let since = self.since.as_deref().map(|text| position_of(node, entries, text)).transpose()?;

        entries.retain(|entry| {
            filters.any("id", |prefix| entry.id.starts_with(prefix))
                && filters.any("is-task", |task| matches!(task, "1" | "true") == entry.is_task())
                && before.as_ref().is_none_or(|(ms, id)| entry.position() < (*ms, id.as_str()))
                && since.as_ref().is_none_or(|(ms, id)| entry.position() > (*ms, id.as_str()))
        });

        if filters.has("name") {
            let names = entries.iter().flat_map(|entry| [entry.name.clone(), format!("/{}", entry.name)]).collect();
            let named = filters.matching("name", names).await?;
            entries.retain(|entry| named(&entry.name) || named(&format!("/{}", entry.name)));
        }
        Ok(())
    }

    /// Applies the filters that [`Self::preselect`] leaves out.
    pub(super) async fn matches(&mut self, node: &ContainerAccess, container: &Description) -> bool {
        let Description { settings, state, .. } = container;
        let filters = &self.filters;
        let health = state.health.as_ref().map_or("none", |health| health.status.word());

        let is_match = filters.any("status", |word| word == state.status.word())
            && filters.any("exited", |code| state.status == Status::Exited && code.parse() == Ok(state.exit_code))
            && filters.any("health", |word| word == health)
            && filters.any("isolation", |isolation| isolation == "default")
            && filters.any("expose", |text| has_port(container, text, |port| Some(port.private_port)))
            && filters.any("publish", |text| has_port(container, text, |port| port.public_port))
            && filters.any("network", |text| is_on_network(container, text))
            && filters.any("volume", |text| has_mount(container, text))
            && filters.labels("label", |name| settings.config.labels.get(name).map(String::as_str))
            && filters.labels("annotation", |name| settings.host.annotations.as_ref()?.get(name).map(String::as_str));
        is_match && self.matches_ancestor(node, &settings.image_id).await
    }

    async fn matches_ancestor(&mut self, node: &ContainerAccess, image_id: &str) -> bool {
        if !self.filters.has("ancestor") {
            return true;
        }
        if let Some(known) = self.descendants.get(image_id) {
            return *known;
        }

        let is_match = is_descendant(node, image_id, self.filters.values("ancestor").collect()).await;
        self.descendants.insert(image_id.to_owned(), is_match);
        is_match
    }
}

/// Returns the [position](Entry::position) of the named container, which must be on this node.
fn position_of(node: &ContainerAccess, entries: &[Entry], text: &str) -> Result<(u64, String), ApiError> {
    let id = target(node, text)?.id();
    let entry = entries.iter().find(|entry| entry.id == id).ok_or_else(|| ApiError::not_found("container", text))?;
    Ok((entry.position().0, id))
}

/// Returns `true` if an image is built on one of the named images.
async fn is_descendant(node: &ContainerAccess, image_id: &str, ancestors: Vec<&str>) -> bool {
    let Some(image) = image_named(node, image_id).await else { return false };
    for name in ancestors {
        if image_named(node, name).await.is_some_and(|ancestor| is_built_on(&image, &ancestor)) {
            return true;
        }
    }
    false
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
