//! Finds the problems of the cluster, each with its cause and a command.
//!
//! All managers find the same problems in the same views, which lets any of them send the alerts.

mod certificates;
mod conflicts;
mod services;
#[cfg(test)]
mod tests;
pub mod warnings;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::Views;
use shoal_cluster::membership::member::{Member, MemberState};
use shoal_engine::diagnostics::conditions::kind::{Condition, ConditionKind};

use crate::describe::pending::PendingReasons;
use crate::describe::{ca, conditions, receivers};
use crate::monitoring::MonitoringAccess;

/// The subject of a problem with the root certificate. It is not a valid name for a node.
const ROOT: &str = "root CA";

/// Returns the problems of the cluster, followed by this node's other warnings.
pub fn with_warnings(node: &MonitoringAccess, views: &Views) -> Vec<Problem> {
    let mut problems = of_cluster(views, now_ms());
    if !views.conflicts.is_empty() {
        problems.push(Problem {
            kind: ProblemKind::Warning,
            subject: "conflicts".to_owned(),
            summary: "Some objects have conflicting changes".to_owned(),
            cause: "They were changed on nodes that could not reach each other.".to_owned(),
            advice: "Compare the changes, and then write each object again:".to_owned(),
            command: "shoal conflicts".to_owned(),
        });
    }

    let of_receivers: Vec<String> = receivers::warnings(views).collect();
    problems.extend(of_receivers.iter().map(|warning| Problem {
        kind: ProblemKind::Warning,
        subject: "alerts".to_owned(),
        summary: "Some alerts cannot be sent".to_owned(),
        cause: warning.clone(),
        advice: "Show all receivers:".to_owned(),
        command: "shoal alert ls".to_owned(),
    }));

    let of_node = warnings::local_warnings(views, node).into_iter().filter(|warning| !of_receivers.contains(warning));
    problems.extend(of_node.map(|warning| Problem {
        kind: ProblemKind::Warning,
        subject: node.cluster.about.name.to_string(),
        summary: format!("Node {} has a warning", node.cluster.about.name),
        cause: warning,
        advice: "Show all warnings of this node:".to_owned(),
        command: "shoal status".to_owned(),
    }));
    problems
}

/// Returns the problems that cause alerts, starting with the most urgent kind.
pub fn of_cluster(views: &Views, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for member in views.listed().filter(|member| !views.removed.contains_key(&member.id)) {
        if member.state.is_up() {
            problems.extend(of_host(views, member));
            problems.extend(expiring_certificate(views, member, now_ms));
        } else {
            problems.push(node_down(views, member));
        }
    }

    problems.extend(ca::root_expires_soon(views, now_ms).map(|until_ms| Problem {
        kind: ProblemKind::CertificateExpiring,
        subject: ROOT.to_owned(),
        summary: format!("The root certificate expires at {}", rfc3339(until_ms)),
        cause: String::new(),
        advice: "Replace the root certificate:".to_owned(),
        command: "shoal ca rotate".to_owned(),
    }));

    problems.extend(certificates::all(views, now_ms));
    problems.extend(conflicts::diverged_volumes(views));

    let mut reasons = PendingReasons::new(views);
    for service in views.services.iter() {
        problems.extend(services::of(views, &mut reasons, service, now_ms));
    }

    problems.sort_by(|one, other| (one.kind, &one.subject).cmp(&(other.kind, &other.subject)));
    problems
}

/// Returns `true` if a problem cannot be observed because its node is down. Such a problem is not resolved.
pub fn is_hidden(views: &Views, kind: &str, subject: &str) -> bool {
    let of_hosts = [ProblemKind::DiskFull, ProblemKind::NodeCondition, ProblemKind::CertificateExpiring];
    let mut named = views.listed().filter(|member| member.meta.name.as_str() == subject);

    of_hosts.iter().any(|known| known.word() == kind)
        && named.any(|member| !member.state.is_up() && !views.removed.contains_key(&member.id))
}

fn node_down(views: &Views, member: &Member) -> Problem {
    let name = &member.meta.name;
    let cause = if member.state == MemberState::Left {
        "Its daemon was stopped.".to_owned()
    } else if views.majority {
        format!("It does not respond at {}.", member.meta.gossip)
    } else {
        format!(
            "It does not respond at {}. The reporting node can reach only a minority of the cluster, and may itself \
             be disconnected.",
            member.meta.gossip
        )
    };

    let (advice, command) = if views.majority && !views.standing.is_isolated() {
        ("Start shoal on that machine. If the machine will not return, remove it:", format!("shoal node rm {name}"))
    } else {
        ("Check the network of the reporting node, and see on that node which work waits:", "shoal status".to_owned())
    };

    Problem {
        kind: ProblemKind::NodeDown,
        subject: name.to_string(),
        summary: format!("Node {name} is down"),
        cause,
        advice: advice.to_owned(),
        command,
    }
}

fn of_host(views: &Views, member: &Member) -> impl Iterator<Item = Problem> {
    let name = &member.meta.name;
    let mut disk = None;
    let mut others = Vec::new();
    for condition in views.conditions.get(&member.id).into_iter().flatten() {
        let text = conditions::describe(views, condition);
        match Condition::decode(condition).kind {
            ConditionKind::DiskFull => disk = Some(text),
            ConditionKind::Other => others.push(text),
        }
    }

    let disk = disk.map(|text| Problem {
        kind: ProblemKind::DiskFull,
        subject: name.to_string(),
        summary: format!("The disk of node {name} is nearly full"),
        cause: text.rsplit_once(": ").map_or(text.as_str(), |(cause, _advice)| cause).to_owned(),
        advice: format!("Free some space on {name}, for example with:"),
        command: "shoal image prune --all".to_owned(),
    });
    let others = (!others.is_empty()).then(|| Problem {
        kind: ProblemKind::NodeCondition,
        subject: name.to_string(),
        summary: format!("Node {name} has a problem with its host"),
        cause: others.join("; "),
        advice: "Check all hosts:".to_owned(),
        command: "shoal doctor".to_owned(),
    });
    disk.into_iter().chain(others)
}

/// A certificate is renewed in the last third of its lifetime. It is a problem once half of that third has passed.
fn expiring_certificate(views: &Views, member: &Member, now_ms: u64) -> Option<Problem> {
    let certificate = views.trust.certificate(&member.id)?;
    let lifetime_ms = certificate.until_ms.saturating_sub(certificate.issued_ms);
    let name = &member.meta.name;

    (certificate.until_ms.saturating_sub(now_ms) < lifetime_ms / 6).then(|| Problem {
        kind: ProblemKind::CertificateExpiring,
        subject: name.to_string(),
        summary: format!("The certificate of node {name} expires at {}", rfc3339(certificate.until_ms)),
        cause: "No manager has renewed it.".to_owned(),
        advice: "Check that a manager is up and that the root certificate is valid:".to_owned(),
        command: "shoal ca show".to_owned(),
    })
}
