//! Claims the named volumes of this node's tasks, and checks whether another node holds them.

use crate::agent::outbox::{AgentAction, Outbox};
use crate::agent::tasks::task::Task;
use crate::agent::turn::Turn;
use crate::intent::model::service::{Service, TaskSpec};
use crate::mutation::{self, Mutation};
use crate::plan::StateRef;
use crate::plan::plugins::Plugins;

/// Returns `true` if another node has some of the task's data.
pub(crate) fn is_away(turn: &Turn<'_>, service: &Service, slot: u32, task: &TaskSpec) -> bool {
    let cluster = turn.cluster;
    let claims = cluster.intent.claims().of_slot(service, task, slot);
    claims.iter().any(|(_, holder)| *holder != turn.own) && !mutation::on(Mutation::VolumesElsewhere)
}

/// Returns `true` if a task mounts this node's copy of a volume that another node holds.
pub(crate) fn has_lost_volume(turn: &Turn<'_>, task: &Task) -> bool {
    let cluster = turn.cluster;
    let volumes = cluster.intent.volumes();
    task.volumes.iter().any(|name| volumes.get(name).is_some_and(|holder| *holder != turn.own))
}

/// Claims the task's unclaimed volumes for this node. Global services use each node's own volumes and claim
/// nothing. Returns `true` if that has added a claim.
pub(crate) fn claim_volumes(
    cluster: StateRef<'_>,
    service: &Service,
    slot: u32,
    task: &TaskSpec,
    outbox: &mut Outbox,
) -> bool {
    if service.spec.mode.is_global() || mutation::on(Mutation::VolumesUnclaimed) {
        return false;
    }

    let claims = cluster.intent.claims();
    let plugins = Plugins::new(cluster.membership, cluster.reports);
    let unclaimed = task.container.volumes_of_slot(slot).filter(|name| claims.node_of(name).is_none());
    let mut has_claimed = false;
    for name in unclaimed.filter(|name| plugins.is_local(&task.container, name)) {
        let claim = AgentAction::ClaimVolume(name);
        if !outbox.contains(&claim) {
            outbox.push(claim);
            has_claimed = true;
        }
    }
    has_claimed
}
