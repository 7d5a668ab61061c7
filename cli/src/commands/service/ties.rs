//! Tells the user after a deployment which services their data ties to a node.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::{Mount, MountType, ServiceSpec, Task, TaskState};
use futures::{StreamExt, stream};
use serde_json::Value;
use shoal_api::escape;
use shoal_api::status::Status;
use shoal_client::Client;
use shoal_client::options::{Filters, Resource};
use shoal_cluster::intent::model::home::FORMAT_WITH_HOMES;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{REBALANCE_LABEL, anonymous};
use tokio::time::timeout;

use crate::commands::output::Output;

/// How long the search for unchanged anonymous volumes may delay the command.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(500);
/// How many containers are inspected at once.
const INSPECTIONS_MAX: usize = 8;

/// Prints a note for each of these services whose tie, or future tie, may be a surprise.
pub(in crate::commands) async fn print(names: &[&str], client: &Client, output: &mut Output) {
    // The deployment has succeeded, so the command succeeds even if the node stops now.
    let Ok(status) = client.status().await else { return };

    let mut future_ties = BTreeMap::new();
    if status.upgrade.in_force >= FORMAT_WITH_HOMES {
        // A slow node only costs the notes about its own tasks.
        let _ = timeout(SEARCH_TIMEOUT, add_future_ties(names, &status, client, &mut future_ties)).await;
    }
    for note in names.iter().filter_map(|name| status.ties.get(*name).or_else(|| future_ties.get(*name))) {
        output.note(&format!("note: {note}"));
    }
}

/// Adds a note for each of these services that its first write to an anonymous volume will tie to a node.
///
/// The cluster does not know a volume until it has changed, so this inspects the containers.
async fn add_future_ties(names: &[&str], status: &Status, client: &Client, notes: &mut BTreeMap<String, String>) {
    let Ok(services) = client.services(&Filters::none()).await else { return };
    let mut candidates = BTreeMap::new();
    for service in services {
        if let (Some(id), Some(spec)) = (service.id, service.spec)
            && is_tied_by_first_write(&spec)
            && let Some(name) = spec.name
            && names.contains(&name.as_str())
            && !status.ties.contains_key(&name)
        {
            candidates.insert(id, name);
        }
    }
    if candidates.is_empty() {
        return;
    }

    let filters = candidates.keys().fold(Filters::by("desired-state", "running"), |all, id| all.and("service", id));
    let Ok(tasks) = client.tasks(&filters).await else { return };
    let mut inspections = Vec::new();
    for task in &tasks {
        if task.status.as_ref().and_then(|status| status.state) == Some(TaskState::RUNNING)
            && let Some(name) = task.service_id.as_ref().and_then(|id| candidates.get(id))
        {
            inspections.push(inspect(name, task, status, client));
        }
    }

    let mut inspected = stream::iter(inspections).buffer_unordered(INSPECTIONS_MAX);
    while let Some(found) = inspected.next().await {
        notes.extend(found);
    }
}

/// Returns `true` if a changed anonymous volume would tie the service, and no named volume does that already.
fn is_tied_by_first_write(spec: &ServiceSpec) -> bool {
    let replicas = spec.mode.as_ref().and_then(|mode| mode.replicated.as_ref()?.replicas);
    let rebalance = spec.labels.as_ref().and_then(|labels| labels.get(REBALANCE_LABEL));
    let mounts = spec.task_template.as_ref().and_then(|task| task.container_spec.as_ref()?.mounts.as_ref());
    replicas == Some(1)
        && rebalance.is_none_or(|value| value != "on")
        && !mounts.into_iter().flatten().any(is_local_named_volume)
}

fn is_local_named_volume(mount: &Mount) -> bool {
    mount.typ == Some(MountType::VOLUME)
        && mount.source.as_ref().is_some_and(|source| !source.is_empty())
        && mount.volume_options.as_ref().is_none_or(|options| options.driver_config.is_none())
}

/// Returns the name of the service and its note, if the task mounts an anonymous volume of its slot.
async fn inspect(service: &str, task: &Task, status: &Status, client: &Client) -> Option<(String, String)> {
    let node = status.members.iter().find(|member| task.node_id.as_ref() == Some(&member.id))?;
    let container = client.inspect(Resource::Container, task.id.as_deref()?).await.ok()?;
    Some((service.to_owned(), future_tie(service, &node.name, &container)?))
}

fn future_tie(service: &str, node: &str, container: &Value) -> Option<String> {
    let mut targets = Vec::new();
    for mount in container["Mounts"].as_array()? {
        let volume = mount["Name"].as_str().and_then(|name| VolumeName::new(name).ok());
        let owner = volume.as_ref().and_then(anonymous::owner);
        if owner.is_some_and(|(name, _)| name.as_str().eq_ignore_ascii_case(service)) {
            targets.push(escape::line(mount["Destination"].as_str()?));
        }
    }
    if targets.is_empty() {
        return None;
    }

    let (any, all) = (targets.join(" or "), targets.join(" and "));
    Some(format!(
        "once {service} writes to the anonymous volume at {any}, it waits for node {node}; if that is only a cache, \
         mount a tmpfs at {all} to free the service"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn note_names_only_the_volumes_of_the_slot() {
        let of_slot = json!({ "Name": "cache.1.k3v9x0qa.data", "Destination": "/data" });
        let of_task = json!({ "Destination": "/var/log" });
        let named = json!({ "Name": "shared", "Destination": "/shared" });
        assert_eq!(future_tie("cache", "a", &json!({ "Mounts": [of_task, named] })), None);

        let expected = "once cache writes to the anonymous volume at /data, it waits for node a; if that is only a \
                        cache, mount a tmpfs at /data to free the service";
        let container = json!({ "Mounts": [of_task, of_slot, named] });
        assert_eq!(future_tie("cache", "a", &container).as_deref(), Some(expected));
    }

    #[test]
    fn first_write_ties_only_a_single_replica_that_is_neither_freed_nor_tied() {
        let is_tied = |replicas: u32, rebalance: &str, mount: &Value| {
            let spec = json!({
                "Mode": { "Replicated": { "Replicas": replicas } },
                "Labels": { "shoal.rebalance": rebalance },
                "TaskTemplate": { "ContainerSpec": { "Mounts": [mount] } },
            });
            is_tied_by_first_write(&serde_json::from_value(spec).unwrap())
        };
        let unnamed = json!({ "Type": "volume", "Target": "/data" });
        let named = json!({ "Type": "volume", "Source": "rows", "Target": "/rows" });
        let mut shared = named.clone();
        shared["VolumeOptions"] = json!({ "DriverConfig": { "Name": "nfs" } });

        assert!(is_tied(1, "off", &unnamed));
        assert!(is_tied(1, "off", &shared));
        assert!(!is_tied(1, "off", &named));
        assert!(!is_tied(1, "on", &unnamed));
        assert!(!is_tied(2, "off", &unnamed));
    }
}
