//! The metrics that describe the whole cluster, as this node sees it. Every node has them, so they survive the loss of
//! any node.

use std::collections::BTreeMap;

use shoal_api::problems::ProblemKind;
use shoal_api::status::Reserved;
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::runs::Outcome;
use shoal_cluster::membership::member::{Member, MemberState};
use shoal_operations::backups::summary as backups;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::ca;
use shoal_operations::problems;
use shoal_operations::status::{self, ServiceStatus};

use super::families::{Families, Value};
use crate::shoal::status::agrees;

/// A metric with one series for each service to which it applies.
type PerService = (&'static str, &'static str, fn(&ServiceStatus<'_>) -> Option<Value>);

pub(super) fn add(families: &mut Families, cluster: &ClusterAccess, views: &Views) {
    nodes(families, views);
    services(families, views);
    convergence(families, cluster, views);

    let own = views.trust.certificate(&cluster.about.id).map(|certificate| certificate.until_ms);
    let expiry =
        families.gauge("certificate_expiry_time_seconds", "Expiry time of the root and of this node's certificate.");
    expiry.with([("certificate", "root")], Value::from_ms(ca::until_ms(cluster.root_certificate(views))));
    if let Some(until_ms) = own {
        expiry.with([("certificate", "node")], Value::from_ms(until_ms));
    }

    // Effects keep their own series, so that a rule can select the problems of one service.
    let grouped = problems::current(cluster, views);
    let problems: Vec<_> = grouped.iter().flat_map(|problem| problem.with_effects()).collect();
    let family = families.gauge("problem", "A current problem. These are the problems that cause alerts.");
    for problem in &problems {
        family.with([("kind", problem.kind.word()), ("subject", &problem.subject)], true);
    }
    let family = families.gauge("problems", "Current problems by kind.");
    for kind in ProblemKind::ALL.into_iter().filter(|kind| *kind != ProblemKind::Warning) {
        family.with([("kind", kind.word())], problems.iter().filter(|problem| problem.kind == kind).count());
    }

    let family = families.gauge("backup_last_success_time_seconds", "Start time of the last complete backup, or 0.");
    for schedule in backups::list(views, now_ms()).schedules {
        let labels = [("target", schedule.target.as_str()), ("volume", schedule.volume.as_deref().unwrap_or_default())];
        family.with(labels, Value::from_ms(schedule.last_success.map_or(0, |success| success.started_ms)));
    }

    let family = families.gauge("alert_receiver_failures", "Consecutive failed requests to an alert receiver.");
    for receiver in views.monitoring.receivers.iter() {
        let failures = views.monitoring.deliveries.get(&receiver.id.to_string()).map_or(0, |last| last.in_a_row);
        family.with([("receiver", receiver.name.as_str())], u64::from(failures));
    }
}

fn nodes(families: &mut Families, views: &Views) {
    let mut members: Vec<&Member> = views.listed().filter(|member| !views.removed.contains_key(&member.id)).collect();
    let family = families.gauge("nodes", "Nodes by their state.");
    for (word, state) in [
        ("alive", MemberState::Alive),
        ("suspect", MemberState::Suspect),
        ("down", MemberState::Down),
        ("left", MemberState::Left),
    ] {
        family.with([("state", word)], members.iter().filter(|member| member.state == state).count());
    }

    // If two nodes have the same name, the node that is up is reported.
    members.sort_by_key(|member| member.state.is_up());
    let by_name: BTreeMap<&str, &Member> = members.iter().map(|member| (member.meta.name.as_str(), *member)).collect();

    let family = families.gauge("node_up", "Whether a node is up.");
    for (name, member) in &by_name {
        family.with([("node", name)], member.state.is_up());
    }
    let family = families.gauge("node_assigned_tasks", "Tasks that the plan assigns to a node.");
    let mut assigned = BTreeMap::new();
    for (_, node) in views.assignments.iter() {
        *assigned.entry(node).or_insert(0_u64) += 1;
    }
    for (name, member) in &by_name {
        family.with([("node", name)], assigned.get(&member.id).copied().unwrap_or(0));
    }

    let reserved = Reserved::of(&views.inputs, &views.assignments);
    families
        .gauge("reserved_ratio", "Reservations as a fraction of the capacity of the active nodes.")
        .with([("resource", "cpu")], Value::Float(reserved.cpu_percent as f64 / 100.0))
        .with([("resource", "memory")], Value::Float(reserved.memory_percent as f64 / 100.0));
}

fn services(families: &mut Families, views: &Views) {
    let metrics: [PerService; 8] = [
        ("service_desired_tasks", "Tasks of a service that should be running.", |status| Some(status.wanted().into())),
        ("service_running_tasks", "Tasks of a service that are running.", |status| Some(status.working().into())),
        ("service_unplaced_tasks", "Tasks of a service for which no node is suitable.", |status| {
            Some(status.slots.iter().chain(&status.without_node).filter(|slot| slot.is_unplaced()).count().into())
        }),
        ("rollout_in_progress", "Whether an update or rollback is in progress.", |status| {
            Some(status.views.verdict(&status.service.id).is_open().into())
        }),
        ("rollout_paused", "Whether an update or rollback is paused.", |status| {
            Some(status.views.verdict(&status.service.id).is_paused().into())
        }),
        ("rollout_rolled_back", "Whether the last update was rolled back automatically.", |status| {
            Some(status.views.verdict(&status.service.id).is_back().into())
        }),
        ("rollout_updated_tasks", "Tasks that a rollout in progress has replaced.", |status| {
            let rollout = status.views.rollouts.get(&status.service.id).filter(|rollout| rollout.verdict.is_open())?;
            Some(u64::from(rollout.arrived).into())
        }),
        ("job_last_success_time_seconds", "End of the last successful run of a scheduled job.", |status| {
            let mut ends = status.service.scheduled.as_ref()?.runs.recent.iter().filter_map(|run| run.end);
            Some(Value::from_ms(ends.find(|(outcome, _)| *outcome == Outcome::Succeeded)?.1))
        }),
    ];

    let services: Vec<ServiceStatus<'_>> = status::all(views, now_ms()).collect();
    for (name, help, read) in metrics {
        let family = families.gauge(name, help);
        for status in &services {
            if let Some(value) = read(status) {
                family.with([("service", status.service.spec.name.as_str())], value);
            }
        }
    }
}

fn convergence(families: &mut Families, cluster: &ClusterAccess, views: &Views) {
    families.gauge("cluster_settled", "Whether this node has caught up and acts on the plan.").set(views.settled);
    families.gauge("cluster_majority", "Whether this node sees a majority of the members.").set(views.majority);
    families.gauge("cluster_conflicts", "Objects with conflicting writes.").set(views.conflicts.len());
    families.gauge("cluster_format", "The data format that the cluster uses.").set(u64::from(views.upgrade.in_force));

    // Summaries are exchanged with one peer at a time, so an old summary differs even if its peer has caught up.
    let newest = views.agreement.peers.values().min_by_key(|peer| peer.age_ms);
    let is_alone = !views.members.iter().any(|member| member.id != cluster.about.id && member.state.is_up());
    families
        .gauge("gossip_converged", "Whether the peer that this node last compared with had the same intent and plan.")
        .set(newest.map_or(is_alone, |peer| agrees(views, peer)));
    families
        .gauge("gossip_peer_missing_writes", "Writes that this node had and that peer lacked.")
        .set(newest.map_or(0, |peer| peer.behind));
}
