//! The filters of `docker ps`.

use std::ops::RangeInclusive;

use shoal_cluster::Views;
use shoal_images::Image;

use super::inspect::mount;
use super::list::{Container, Port};
use super::{find, image_named, labels};
use crate::api::engine::attachments;
use crate::api::http::error::ApiError;
use crate::api::http::filters::{Filters, in_map};
use crate::api::http::params::Params;
use crate::api::{NodeHandle, lookup};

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
    before: Option<(u64, [u8; 16])>,
    since: Option<(u64, [u8; 16])>,
}

impl ContainerFilter {
    pub(super) async fn read(node: &NodeHandle, params: &Params, all: &[Container<'_>]) -> Result<Self, ApiError> {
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
            let id = find(node, text)?.report.id;
            let here = all.iter().find(|container| container.task.report.id == id);
            here.map(Container::order).ok_or_else(|| ApiError::not_found("container", text))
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

    pub(super) fn matches(&self, views: &Views, container: &Container<'_>) -> bool {
        let Container { task, details, image } = container;
        let filters = &self.filters;
        let name = lookup::container_name(views, task);

        let has_port = |text: &str, number: fn(&Port) -> Option<i64>| {
            let Some((numbers, protocol)) = port_range(text) else { return false };
            let fits = |port: &Port| port.0 == protocol && number(port).is_some_and(|number| numbers.contains(&number));
            container.runs() && container.ports(views).iter().any(fits)
        };

        let is_on = |text: &str| {
            let has_id =
                |endpoint: &serde_json::Value| endpoint["NetworkID"].as_str().is_some_and(|id| id.starts_with(text));
            attachments::of_container(views, task).iter().any(|(name, endpoint)| name == text || has_id(endpoint))
        };

        let mounts = |text: &str| {
            details
                .spec
                .mounts
                .iter()
                .map(mount)
                .any(|one| ["Name", "Source", "Destination"].iter().any(|key| one[key] == text))
        };

        let descends = |image: &Image| self.ancestors.iter().any(|ancestor| is_built_on(image, ancestor));
        filters.any("id", |prefix| container.id().starts_with(prefix))
            && ((self.named)(&name) || (self.named)(&format!("/{name}")))
            && filters.any("status", |state| state == container.state())
            && filters.any("exited", |code| code.parse().ok() == container.exit_code())
            && filters
                .any("health", |word| word == details.health.as_ref().map_or("none", |health| health.status.word()))
            && filters.any("is-task", |task| matches!(task, "1" | "true"))
            && filters.any("isolation", |isolation| isolation == "default")
            && filters.any("ancestor", |_| image.as_deref().is_some_and(descends))
            && filters.any("expose", |text| has_port(text, |port| Some(port.1)))
            && filters.any("publish", |text| has_port(text, |port| port.2))
            && filters.any("network", is_on)
            && filters.any("volume", mounts)
            && (!filters.has("label") || filters.labels("label", in_map(&labels(views, task))))
            && self.before.is_none_or(|before| container.order() < before)
            && self.since.is_none_or(|since| container.order() > since)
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
