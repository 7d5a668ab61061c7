//! The filters of `docker ps`.

use std::ops::RangeInclusive;

use serde_json::Value;
use shoal_engine::container::health::HealthStatus;
use shoal_images::Image;

use super::{Listed, image_named, target};
use crate::engine::ContainerAccess;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::Params;

const FILTERS: &[&str] = &[
    "ancestor",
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
    ancestors: Vec<Image>,
    before: Option<(u64, String)>,
    since: Option<(u64, String)>,
}

impl ContainerFilter {
    pub(super) async fn read(node: &ContainerAccess, params: &Params, all: &[Listed<'_>]) -> Result<Self, ApiError> {
        let filters = Filters::read(params, FILTERS)?;
        filters.check("status", |state| STATES.contains(&state))?;
        filters.check("exited", |code| code.parse::<i32>().is_ok())?;
        filters.check("health", |word| matches!(word, "starting" | "healthy" | "unhealthy" | "none"))?;
        for name in ["expose", "publish"] {
            filters.check(name, |text| port_range(text).is_some())?;
        }

        let mut ancestors = Vec::new();
        for name in filters.values("ancestor").collect::<Vec<_>>() {
            if let Some(image) = image_named(node, name).await {
                ancestors.push(image);
            }
        }

        let order_of = |text: &str| {
            let id = target(node, text)?.id();
            let here = all.iter().find(|container| container.order.1 == id);
            here.map(|container| container.order.clone()).ok_or_else(|| ApiError::not_found("container", text))
        };

        let bound = |name| filters.values(name).next().or(params.text(name)).map(order_of).transpose();
        let before = bound("before")?;
        let since = bound("since")?;
        Ok(Self { named: Box::new(filters.patterns("name")?), filters, ancestors, before, since })
    }

    /// Returns `true` if the filters select by state. Exited containers are then included even without `all`.
    pub(super) fn asks_for_states(&self) -> bool {
        self.filters.has("status")
    }

    pub(super) fn matches(&self, container: &Listed<'_>) -> bool {
        let Listed { summary, order, .. } = container;
        let filters = &self.filters;
        let list = |field: &str| summary[field].as_array().into_iter().flatten();

        let has_port = |text: &str, field: &str| {
            let Some((numbers, protocol)) = port_range(text) else { return false };
            let is_in_range = |port: &Value| port[field].as_i64().is_some_and(|number| numbers.contains(&number));
            list("Ports").any(|port| port["Type"] == protocol && is_in_range(port))
        };

        let is_on = |text: &str| {
            let has_id = |endpoint: &Value| endpoint["NetworkID"].as_str().is_some_and(|id| id.starts_with(text));
            let mut networks = summary["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
            networks.any(|(name, endpoint)| name == text || has_id(endpoint))
        };

        let mounts =
            |text: &str| list("Mounts").any(|one| ["Name", "Source", "Destination"].iter().any(|key| one[key] == text));
        let is_named = |name: &str| (self.named)(name) || (self.named)(name.trim_start_matches('/'));
        let descends = |image: &Image| self.ancestors.iter().any(|ancestor| is_built_on(image, ancestor));

        filters.any("id", |prefix| order.1.starts_with(prefix))
            && summary["Names"][0].as_str().is_some_and(is_named)
            && filters.any("status", |state| summary["State"] == state)
            && filters.any("exited", |code| code.parse().ok() == container.exit_code)
            && filters.any("health", |word| word == container.health.map_or("none", HealthStatus::word))
            && filters.any("is-task", |task| matches!(task, "1" | "true") == container.is_task)
            && filters.any("isolation", |isolation| isolation == "default")
            && filters.any("ancestor", |_| container.image.is_some_and(descends))
            && filters.any("expose", |text| has_port(text, "PrivatePort"))
            && filters.any("publish", |text| has_port(text, "PublicPort"))
            && filters.any("network", is_on)
            && filters.any("volume", mounts)
            && filters.labels("label", |name| summary["Labels"][name].as_str())
            && self.before.as_ref().is_none_or(|before| order < before)
            && self.since.as_ref().is_none_or(|since| order > since)
    }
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
