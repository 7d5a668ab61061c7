//! Checks a volume move against the views and the disks of its nodes, and chooses a destination.

use std::collections::BTreeMap;

use shoal_api::storage::PlannedMove;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::name::Name;
use shoal_cluster::reports::attempts::Attempts;
use shoal_cluster::{NodeId, Views};
use shoal_engine::volumes::inventory::InventoryRequest;

use super::homes::{self, HomeRefusal};
use super::inventories::{self, Inventories};
use super::move_plan::{self, MovePlan};
use super::{VolumeAccess, anonymous};
use crate::describe::names::{node_name, slot_name};

/// The time that a node spends on measuring the volumes. Free space is not checked for a volume that takes longer.
const MEASURE_MS: u64 = 30_000;
/// The maximum number of destinations whose disks are checked if the client names no node.
const CANDIDATES_MAX: usize = 8;

/// A move that has passed all checks.
pub struct CheckedMove {
    pub(super) plan: MovePlan,
    pub(super) inventories: Inventories,
    pub(super) force: bool,
}

impl CheckedMove {
    /// Describes the move for a client.
    pub fn summary(&self, views: &Views) -> PlannedMove {
        let restarting =
            self.plan.slots.iter().filter(|slot| !views.attempts.get(*slot).is_some_and(Attempts::is_over));
        PlannedMove {
            node: node_name(views, &self.plan.to),
            volumes: self.plan.volumes.keys().map(VolumeName::to_string).collect(),
            tasks: restarting.map(|slot| slot_name(views, slot)).collect(),
            bytes: self.plan.bytes(&self.inventories),
        }
    }
}

/// The reason why a volume cannot be moved. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum MoveRefusal {
    #[error("volume {0} not found")]
    NotFound(VolumeName),
    #[error("volume {0} is a share: its data is not stored on a node")]
    Share(VolumeName),
    #[error("volume {name} is a local volume: add it to the cluster with `shoal volume place {name} {node}` first")]
    LocalVolume { name: VolumeName, node: Name },
    #[error(
        "volume {name} does not tie service {service} to a node, so it is not moved: only an anonymous volume that a \
         single replica has changed is. To copy its files, use `shoal volume export --node NODE {name}`"
    )]
    Unclaimed { name: VolumeName, service: Name },
    #[error(transparent)]
    Home(#[from] HomeRefusal),
    #[error("cannot move volume {name} to {node}: {}", .problems.join("; "))]
    Unsuitable { name: VolumeName, node: String, problems: Vec<String> },
    #[error("cannot move volume {0}: no other node accepts tasks")]
    NoDestination(VolumeName),
}

/// Checks a move to the node `to`, or to the best node that passes the checks. `force` allows replacing another copy.
pub async fn check(
    node: &VolumeAccess,
    name: VolumeName,
    to: Option<NodeId>,
    force: bool,
) -> Result<CheckedMove, MoveRefusal> {
    let views = node.cluster.views();
    homes::reject(&views, &name)?;
    if views.shares.contains_key(&name) {
        return Err(MoveRefusal::Share(name));
    }
    if !views.volumes.contains_key(&name) {
        if let Some((service, _)) = anonymous::user(&views, &name) {
            return Err(MoveRefusal::Unclaimed { name, service: service.spec.name.clone() });
        }
        if node.volumes.is_local(&name) {
            return Err(MoveRefusal::LocalVolume { name, node: node.cluster.about.name.clone() });
        }
        return Err(MoveRefusal::NotFound(name));
    }

    let plans = match to {
        Some(to) => vec![MovePlan::new(&views, &name, to)],
        None => move_plan::candidates(&views, &name),
    };

    let mut refusal = None;
    for plan in plans.into_iter().take(CANDIDATES_MAX) {
        let mut problems = plan.problems(&views);
        if problems.is_empty() {
            let inventories = examine(node, &views, &plan).await;
            problems = plan.disk_problems(&views, &inventories, force);
            if problems.is_empty() {
                return Ok(CheckedMove { plan, inventories, force });
            }
        }

        let to = node_name(&views, &plan.to);
        tracing::debug!(volume = %name, to, ?problems, "rejected a destination");
        refusal.get_or_insert(MoveRefusal::Unsuitable { name: name.clone(), node: to, problems });
    }

    Err(refusal.unwrap_or(MoveRefusal::NoDestination(name)))
}

/// Asks the nodes of a move about their disks.
async fn examine(node: &VolumeAccess, views: &Views, plan: &MovePlan) -> Inventories {
    let mut requests: BTreeMap<NodeId, InventoryRequest> = BTreeMap::new();
    for (from, names) in plan.sources() {
        requests.insert(from, InventoryRequest { names, measure_ms: MEASURE_MS, ..Default::default() });
    }
    if !plan.volumes.is_empty() {
        let names = plan.volumes.keys().cloned().collect();
        requests.insert(plan.to, InventoryRequest { names, measure_ms: 0, paths: plan.host_paths(views) });
    }

    let mut inventories = Inventories::new();
    for (id, request) in requests {
        inventories.insert(id, inventories::of(node, id, request).await);
    }
    inventories
}

#[cfg(test)]
mod tests {
    use shoal_cluster::reports::attempts::Next;
    use shoal_engine::testing::cluster::{node, views};

    use super::*;

    #[test]
    fn summary_leaves_out_slots_that_do_not_restart() {
        let mut views = views();
        let completed = (views.services[0].id, 1);
        let running = (views.services[1].id, 1);
        views.attempts.insert(completed, Attempts { next: Next::Done, ..Attempts::default() });

        let plan = MovePlan { to: node(2), volumes: BTreeMap::new(), slots: [completed, running].into() };
        let checked = CheckedMove { plan, inventories: Inventories::new(), force: false };
        assert_eq!(checked.summary(&views).tasks, ["web.1"]);
    }
}
