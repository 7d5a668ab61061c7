//! Handles `GET /containers/json`, which lists this node's containers.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde_json::{Value, json};
use shoal_api::timestamp::now_ms;
use shoal_api::units::duration;
use shoal_cluster::Views;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_containers::Runtime;
use shoal_engine::container::health::HealthStatus;
use shoal_engine::executor::CONTAINERS;
use shoal_engine::tasks::Details;
use shoal_images::Image;
use shoal_images::disk::tree_bytes;
use shoal_operations::describe::names::image_text;
use shoal_operations::describe::tasks::{labels, spec_of_task};
use tokio::sync::Semaphore;

use super::filter::ContainerFilter;
use super::inspect::mount;
use super::{details, image_named, was_started};
use crate::engine::ContainerAccess;
use crate::engine::standalone::show;
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::trace;
use crate::lookup;
use crate::networks::attachments;
use crate::swarm::ports;

/// Limits concurrent list requests, because each holds all containers in memory while it waits for the disk.
static LISTS: Semaphore = Semaphore::const_new(2);

/// An entry of the list, for either kind of container.
pub(crate) struct Listed<'a> {
    pub(crate) summary: Value,
    /// The creation time and the ID.
    pub(crate) order: (u64, String),
    pub(crate) is_task: bool,
    pub(crate) is_running: bool,
    pub(crate) exit_code: Option<i32>,
    pub(crate) health: Option<HealthStatus>,
    pub(crate) image: Option<&'a Image>,
    pub(crate) writable_layer: PathBuf,
}

impl Listed<'_> {
    pub(super) async fn written_bytes(&self) -> u64 {
        let written = self.writable_layer.clone();
        trace::spawn_blocking(move || tree_bytes(&written)).await.unwrap_or_default()
    }

    pub(super) async fn add_sizes(&self, shown: &mut Value) {
        let bytes = self.written_bytes().await;
        shown["SizeRw"] = bytes.into();
        shown["SizeRootFs"] = (bytes + self.image.map_or(0, |image| image.size_bytes)).into();
    }
}

/// A local container with its task and image.
pub(super) struct Container<'a> {
    pub(super) task: &'a TaskView,
    pub(super) details: Box<Details>,
    pub(super) image: Option<Arc<Image>>,
}

/// A port that the image exposes or the service publishes on the host: protocol, container port and host port.
pub(super) type Port = (String, i64, Option<i64>);

/// `GET /containers/json?all&limit&size&filters`
pub(crate) async fn list(State(node): State<ContainerAccess>, params: Params) -> Result<Json<Vec<Value>>, ApiError> {
    summaries(&node, &params, params.flag("size")).await.map(Json)
}

/// Lists the requested containers, newest first. If `sized` is set, each entry includes its disk usage.
pub(crate) async fn summaries(node: &ContainerAccess, params: &Params, sized: bool) -> Result<Vec<Value>, ApiError> {
    let limit = params.bound("limit")?.filter(|limit| *limit > 0);
    let _permit = LISTS.acquire().await;
    let views = node.cluster.views();
    let tasks = all(node, &views).await?;
    let standalone = node.standalone.list();
    let mut containers: Vec<Listed<'_>> = tasks.iter().map(|task| task.listed(node, &views)).collect();
    containers.extend(standalone.iter().map(|container| show::listed(node, container)));
    containers.sort_by(|one, other| other.order.cmp(&one.order));

    let filter = ContainerFilter::read(node, params, &containers).await?;
    let ended_too = params.flag("all") || limit.is_some() || filter.asks_for_states();
    containers.retain(|one| (ended_too || one.is_running) && filter.matches(one));
    containers.truncate(limit.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX));

    let mut shown = Vec::new();
    for mut container in containers {
        let mut summary = container.summary.take();
        if sized {
            container.add_sizes(&mut summary).await;
        }
        shown.push(summary);
    }

    Ok(shown)
}

/// Formats a command for `docker ps`.
pub(crate) fn command_line(words: &[String]) -> String {
    let quoted = |word: &String| if word.contains(' ') { format!("'{word}'") } else { word.clone() };
    words.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

/// Returns the containers of this node's tasks.
pub(super) async fn all<'a>(node: &ContainerAccess, views: &'a Views) -> Result<Vec<Container<'a>>, ApiError> {
    let mut containers = Vec::new();
    let mut images = BTreeMap::new();
    for task in &views.tasks {
        if task.node != node.cluster.about.id || !was_started(node, task) {
            continue;
        }

        let mut details = match details(&node.cluster, task).await {
            Ok(details) => details,
            // The container has been removed or is being removed.
            Err(ApiError::NotFound(_)) => continue,
            Err(_) if task.report.state >= TaskState::Stopping => continue,
            Err(error) => return Err(error),
        };

        details.health = node.health.of(&task.report.id);
        let name = spec_of_task(views, task).map(|spec| image_text(&spec.image)).unwrap_or_default();
        if !images.contains_key(&name) {
            images.insert(name.clone(), image_named(node, &name).await.map(Arc::new));
        }
        containers.push(Container { task, details, image: images[&name].clone() });
    }

    Ok(containers)
}

impl Container<'_> {
    pub(super) fn id(&self) -> String {
        self.task.report.id.to_string()
    }

    pub(super) fn runs(&self) -> bool {
        !self.task.report.state.is_final()
    }

    pub(super) fn state(&self) -> &'static str {
        if self.runs() { "running" } else { "exited" }
    }

    pub(super) fn exit_code(&self) -> Option<i32> {
        (!self.runs()).then(|| self.task.report.exit_code.unwrap_or(137))
    }

    pub(super) fn created_ms(&self) -> u64 {
        Some(self.details.started_at_ms).filter(|ms| *ms > 0).unwrap_or(self.task.report.since_ms)
    }

    pub(super) fn image_id(&self) -> Option<String> {
        Some(self.image.as_ref()?.config_digest.to_string())
    }

    pub(super) fn ports(&self, views: &Views) -> Vec<Port> {
        let status = lookup::service_of(views, self.task).and_then(|service| ports::of_task(views, service)?.ports);
        let published = status.into_iter().flatten();
        let mut ports: Vec<Port> = published
            .filter_map(|port| Some((port.protocol?.to_string(), port.target_port?, port.published_port)))
            .collect();

        let exposed = self.image.as_ref().and_then(|image| image.config.config().as_ref()?.exposed_ports().as_ref());
        for text in exposed.into_iter().flatten() {
            let (number, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
            let is_new = |number: &i64| !ports.iter().any(|port| port.0 == protocol && port.1 == *number);
            if let Some(number) = number.parse().ok().filter(is_new) {
                ports.push((protocol.to_owned(), number, None));
            }
        }

        ports.sort();
        ports
    }

    pub(super) fn listed(&self, node: &ContainerAccess, views: &Views) -> Listed<'_> {
        Listed {
            summary: self.summary(views),
            order: (self.created_ms(), self.id()),
            is_task: true,
            is_running: self.runs(),
            exit_code: self.exit_code(),
            health: self.details.health.as_ref().map(|health| health.status),
            image: self.image.as_deref(),
            writable_layer: Runtime::written(&node.cluster.about.data_dir.join(CONTAINERS), &self.id()),
        }
    }

    fn status(&self) -> String {
        let report = &self.task.report;
        let lasted = duration(Duration::from_millis(now_ms().saturating_sub(report.since_ms)));
        let health = self.details.health.as_ref().map(|health| format!(" ({})", health.status)).unwrap_or_default();
        match self.exit_code() {
            Some(code) => format!("Exited ({code}) {lasted} ago"),
            None if report.state == TaskState::Stopping => format!("Stopping{health}"),
            None => format!("Up {lasted}{health}"),
        }
    }

    fn summary(&self, views: &Views) -> Value {
        let port = |(protocol, number, published): Port| match published {
            Some(public) => json!({ "Type": protocol, "PrivatePort": number, "IP": "0.0.0.0", "PublicPort": public }),
            None => json!({ "Type": protocol, "PrivatePort": number }),
        };

        let spec = &self.details.spec;
        let networks = attachments::of_container(views, self.task);
        json!({
            "Id": self.id(),
            "Names": [format!("/{}", lookup::container_name(views, self.task))],
            "Image": spec_of_task(views, self.task).map_or("", |spec| &spec.image.reference),
            "ImageID": self.image_id().unwrap_or_default(),
            "Command": command_line(&spec.args),
            "Created": self.created_ms() / 1_000,
            "Ports": self.ports(views).into_iter().filter(|_| self.runs()).map(port).collect::<Value>(),
            "Labels": labels(views, self.task),
            "State": self.state(),
            "Status": self.status(),
            "HostConfig": { "NetworkMode": networks.keys().next().map_or(BUILT_IN, String::as_str) },
            "NetworkSettings": { "Networks": networks },
            "Mounts": spec.mounts.iter().map(mount).collect::<Value>(),
        })
    }
}
