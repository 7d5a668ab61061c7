//! Finds the problems that concurrent writes have left.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::conflict::{Conflict, Written};
use shoal_cluster::intent::key::Kind;

use super::{Fix, problem};
use crate::describe::names::node_name;

pub(super) fn all(views: &Views) -> impl Iterator<Item = Problem> {
    let concurrent =
        views.conflicts.iter().map(|found| diverged_volume(views, found).unwrap_or_else(|| overridden(views, found)));
    concurrent.chain(views.revoked_writes.iter().map(|found| discarded(views, found)))
}

fn diverged_volume(views: &Views, found: &Conflict) -> Option<Problem> {
    if found.key.kind() != Some(Kind::Volume) {
        return None;
    }

    let mut nodes = found.versions.iter().filter_map(|version| match version.written(&found.key) {
        Written::Volume(node) => Some(node_name(views, &node)),
        _ => None,
    });
    let holder = nodes.next()?;
    let others: BTreeSet<String> = nodes.filter(|node| *node != holder).collect();
    let name = &found.key.name;

    let what = match views.homes.iter().find(|(claim, _)| claim.as_str() == name) {
        Some((_, (_, home))) => format!("Host path {} of service {}", home.path, home.service),
        None => format!("Volume {name}"),
    };
    let summary = format!("{what} has conflicting copies on {holder} and {}", Vec::from_iter(others).join(", "));
    let cause =
        format!("The nodes could not reach each other. All copies are kept, and tasks use the copy on {holder}.");
    let advice = "Confirm that copy with this command, or add --force and name another node:";
    let fix = Fix::new(advice, format!("shoal volume place {name} {holder}"));
    Some(problem(ProblemKind::VolumeDiverged, name, &summary, &cause, fix))
}

fn overridden(views: &Views, found: &Conflict) -> Problem {
    let name = name_of(views, found);
    let cause = format!("It was changed on {} concurrently, and not all changes apply.", authors(views, found));
    let fix = Fix::new("Compare the changes, and then write the object again:", "shoal conflicts");
    problem(ProblemKind::WriteConflict, &name, &format!("There are conflicting changes to {name}"), &cause, fix)
}

fn discarded(views: &Views, found: &Conflict) -> Problem {
    let name = name_of(views, found);
    let cause = format!("It was made on {}, which had been demoted or removed.", authors(views, found));
    let fix = Fix::new("List the discarded changes, and repeat the changes that you want to keep:", "shoal conflicts");
    problem(ProblemKind::WriteDiscarded, &name, &format!("A change to {name} was discarded"), &cause, fix)
}

/// Returns the name of the object. The key of a node is its ID, and cluster-wide settings have no name.
fn name_of(views: &Views, found: &Conflict) -> String {
    let key = &found.key.name;
    match found.key.kind() {
        Some(Kind::Node) => {
            let member = views.members.iter().find(|member| member.id.to_string() == *key);
            member.map_or_else(|| key.clone(), |member| member.meta.name.to_string())
        }
        Some(Kind::Settings) => "cluster settings".to_owned(),
        Some(Kind::AcmeSettings) => "ACME settings".to_owned(),
        Some(Kind::BackupTarget) => format!("backup target {key}"),
        Some(Kind::BackupSchedule) => format!("backup schedule {key}"),
        Some(Kind::Receiver) => format!("alert receiver {key}"),
        Some(Kind::Grant) => format!("access grant {key}"),
        Some(Kind::CertificateZone) => format!("zone {key}"),
        Some(Kind::ImageTag) => format!("image {}", found.name()),
        _ => key.clone(),
    }
}

fn authors(views: &Views, found: &Conflict) -> String {
    let names: BTreeSet<String> = found.versions.iter().map(|version| node_name(views, &version.author)).collect();
    Vec::from_iter(names).join(" and ")
}
