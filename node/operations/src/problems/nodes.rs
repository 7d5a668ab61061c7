//! Finds the problems of nodes, of their hosts and of their standalone containers.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::model::node::Availability;
use shoal_cluster::limits::IMAGES_PER_NODE_MAX;
use shoal_cluster::membership::member::{Member, MemberState};
use shoal_cluster::reports::standing::Standing;
use shoal_cluster::reports::symptoms::Symptom;
use shoal_engine::diagnostics::conditions::kind::{Condition, ConditionKind};
use shoal_mesh::transport::duplicates::DUPLICATE_ADVICE;

use super::{Fix, problem, quoted, upgrade};
use crate::describe::upgrade::is_rejected;
use crate::describe::{conditions, ties};

pub(super) fn all(views: &Views) -> Vec<Problem> {
    let mut problems = Vec::new();
    for member in views.listed().filter(|member| !views.removed.contains_key(&member.id)) {
        if !member.state.is_up() {
            problems.push(if is_in_maintenance(views, member) { maintenance(member) } else { down(views, member) });
            continue;
        }

        problems.extend(of_host(views, member));
        problems.extend(upgrade::outdated(views, member));
        problems.extend(without_block(views, member));
        problems.extend(too_many_images(views, member));
        for (symptom, text) in views.symptoms.get(&member.id).into_iter().flatten() {
            problems.extend(of_symptom(member.meta.name.as_str(), symptom, text));
            // A worker cannot speak about other nodes.
            if views.is_manager(&member.id) || *symptom == Symptom::Duplicate(member.id) {
                problems.extend(of_peer(views, symptom, text));
            }
        }
    }
    problems
}

/// Returns `true` if an operator has drained a node and stopped its daemon. A drained node that crashes is down.
fn is_in_maintenance(views: &Views, member: &Member) -> bool {
    let is_drained = views.nodes.get(&member.id).is_some_and(|node| node.spec.availability == Availability::Drain);
    // After an upgrade without it, starting the node is not enough.
    is_drained && member.state == MemberState::Left && !(views.settled && is_rejected(&views.upgrade, member))
}

fn maintenance(member: &Member) -> Problem {
    let name = member.meta.name.as_str();
    let summary = format!("Node {name} is stopped for maintenance");
    let advice = "Start shoal on that machine when the work is done, and let it run tasks again:";
    let fix = Fix::new(advice, format!("shoal node update --availability active {name}"));
    problem(ProblemKind::NodeMaintenance, name, &summary, "It is drained, and its daemon was stopped.", fix)
}

fn down(views: &Views, member: &Member) -> Problem {
    let name = member.meta.name.as_str();
    let is_confirmed = views.failovers.values().any(|it| it.standing == Standing::TakenOver);
    let may_be_disconnected = !views.majority && !is_confirmed;
    let mut cause = if member.state == MemberState::Left {
        "Its daemon was stopped.".to_owned()
    } else if is_confirmed {
        format!("It does not respond at {}, and `shoal failover now` is in force.", member.meta.gossip)
    } else if views.majority {
        format!("It does not respond at {}.", member.meta.gossip)
    } else {
        format!(
            "It does not respond at {}. The reporting node can reach only a minority of the cluster, and may itself \
             be disconnected.",
            member.meta.gossip
        )
    };

    // Until this node has settled, the record may be from before an upgrade of all nodes.
    let needs_upgrade = views.settled && is_rejected(&views.upgrade, member);
    if needs_upgrade {
        let software = &member.meta.software;
        cause =
            format!("{cause} It last ran {software}, and cannot connect until it runs the same release as this node.");
    }

    let start = if needs_upgrade { "Upgrade and start shoal" } else { "Start shoal" };
    let fix = if may_be_disconnected || views.standing.is_isolated() {
        Fix::new("Check the network of the reporting node, and list the nodes that it can reach:", "shoal node ls")
    } else if views.volumes.values().any(|holder| *holder == member.id) {
        let advice = format!(
            "{start} on that machine, or restore its backup. Do not remove the node while you need its volumes:"
        );
        Fix::new(advice, format!("shoal volume ls | grep -w {name}"))
    } else if ties::written_on(views, &member.id).next().is_some() {
        let advice =
            format!("{start} on that machine. Do not remove the node while you need the data in its host paths:");
        Fix::new(advice, format!("shoal volume ls | grep -w {name}"))
    } else {
        let advice = format!("{start} on that machine. If the machine will not return, remove it:");
        Fix::new(advice, format!("shoal node rm {name}"))
    };
    problem(ProblemKind::NodeDown, name, &format!("Node {name} is down"), &cause, fix)
}

fn of_host(views: &Views, member: &Member) -> Vec<Problem> {
    let name = member.meta.name.as_str();
    let mut problems = Vec::new();
    let mut others = Vec::new();

    for condition in views.conditions.get(&member.id).into_iter().flatten() {
        let text = conditions::describe(views, condition);
        match Condition::decode(condition).kind {
            ConditionKind::DiskFull => {
                let summary = format!("The disk of node {name} is nearly full");
                let cause = text.rsplit_once(": ").map_or(text.as_str(), |(cause, _advice)| cause);
                let fix = Fix::new(format!("Free some space on {name}, for example with:"), "shoal image prune --all");
                problems.push(problem(ProblemKind::DiskFull, name, &summary, cause, fix));
            }
            ConditionKind::Other => others.push(text),
        }
    }

    if !others.is_empty() {
        let summary = format!("Node {name} has a problem with its host");
        let cause = format!("node {name}: {}", others.join("; "));
        let fix = Fix::new(format!("Fix the cause on {name}, and then check all hosts:"), "shoal doctor");
        problems.push(problem(ProblemKind::NodeCondition, name, &summary, &cause, fix));
    }
    problems
}

fn without_block(views: &Views, member: &Member) -> Option<Problem> {
    let is_pool_full = views.blocks.len() > usize::from(views.pool.virtual_blocks().end);
    if !is_pool_full || views.blocks.get(&member.id)?.v4.is_some() {
        return None;
    }

    let name = member.meta.name.as_str();
    let cause = format!("{name} cannot run tasks, because the address pool {} is full", views.pool);
    let fix = Fix::new("Remove a node that you no longer need. List the nodes:", "shoal node ls");
    Some(problem(ProblemKind::AddressPoolFull, name, &format!("Node {name} has no addresses"), &cause, fix))
}

fn too_many_images(views: &Views, member: &Member) -> Option<Problem> {
    if views.images.len() < IMAGES_PER_NODE_MAX
        || views.images.values().filter(|nodes| nodes.contains(&member.id)).count() < IMAGES_PER_NODE_MAX
    {
        return None;
    }

    let name = member.meta.name.as_str();
    let cause = format!("{name} reports only {IMAGES_PER_NODE_MAX} image names, so other nodes cannot find the rest");
    let fix = Fix::new(format!("Remove the unused images on {name}:"), "shoal image prune --all");
    Some(problem(ProblemKind::ImageListFull, name, &format!("Node {name} has too many images"), &cause, fix))
}

/// Describes a symptom that a node reports about itself or about one of its containers.
fn of_symptom(node: &str, symptom: &Symptom, text: &str) -> Option<Problem> {
    Some(match symptom {
        Symptom::PortsClosed => {
            let fix = Fix::new(format!("Fix the cause on {node}. List the ports that are in use there:"), "ss -tulpn");
            problem(ProblemKind::PortClosed, node, &format!("Node {node} does not serve all ports"), text, fix)
        }
        Symptom::AuditLogIncomplete => {
            let summary = format!("Node {node} could not write its audit log");
            let cause = "the audit log is incomplete: the daemon's log has the entries that could not be written";
            let fix = Fix::new(format!("Fix the disk of {node}, and restart its daemon:"), "systemctl restart shoal");
            problem(ProblemKind::AuditLogIncomplete, node, &summary, cause, fix)
        }
        Symptom::ContainerRestarts(name) => {
            let summary = format!("Container {name} on {node} keeps exiting");
            let fix =
                Fix::new(format!("Read its output on {node}:"), format!("shoal logs --tail 50 {}", argument(name)));
            problem(ProblemKind::ContainerRestarting, &format!("{node}/{name}"), &summary, text, fix)
        }
        Symptom::ContainerUnhealthy(name) => {
            let summary = format!("Container {name} on {node} is unhealthy");
            let command = format!("shoal inspect --format '{{{{json .State.Health}}}}' {}", argument(name));
            let fix = Fix::new(format!("Read the output of the last checks on {node}:"), command);
            problem(ProblemKind::ContainerUnhealthy, &format!("{node}/{name}"), &summary, text, fix)
        }
        _ => return None,
    })
}

/// Keeps a name that another node has reported from becoming an option or a second command.
fn argument(name: &str) -> String {
    quoted(name.trim_start_matches('-'))
}

/// Describes a symptom that a node reports about another member.
fn of_peer(views: &Views, symptom: &Symptom, text: &str) -> Option<Problem> {
    let (Symptom::Duplicate(id) | Symptom::Throttled(id)) = symptom else { return None };
    if views.removed.contains_key(id) {
        return None;
    }

    let meta = &views.member(id)?.meta;
    let name = meta.name.as_str();
    let remove = format!("shoal node rm --force {name}");

    Some(if matches!(symptom, Symptom::Duplicate(_)) {
        let cause = format!("{name} runs at {} and was started again at {text}: {DUPLICATE_ADVICE}", meta.gossip);
        let fix = Fix::new("If you did not make that copy, remove the node:", remove);
        problem(ProblemKind::NodeDuplicate, name, &format!("Node {name} runs on two machines"), &cause, fix)
    } else {
        let cause = format!("{name} sends far more traffic than a member needs and is rate limited");
        let fix = Fix::new("If the machine is faulty or compromised, remove it:", remove);
        problem(ProblemKind::NodeThrottled, name, &format!("Node {name} floods the cluster"), &cause, fix)
    })
}
