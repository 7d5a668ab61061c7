//! Finds the problems that concurrent writes have left.

use std::collections::BTreeSet;

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::conflict::Written;
use shoal_cluster::intent::key::Kind;

use crate::describe::names::node_name;

/// Returns a problem for each volume that several nodes have claimed.
pub(super) fn diverged_volumes(views: &Views) -> impl Iterator<Item = Problem> {
    views.conflicts.iter().filter(|found| found.key.kind() == Some(Kind::Volume)).filter_map(|found| {
        let mut nodes = found.versions.iter().filter_map(|version| match version.written(&found.key) {
            Written::Volume(node) => Some(node_name(views, &node)),
            _ => None,
        });
        let holder = nodes.next()?;
        let others: BTreeSet<String> = nodes.filter(|node| *node != holder).collect();
        let others = Vec::from_iter(others).join(", ");
        let name = &found.key.name;

        Some(Problem {
            kind: ProblemKind::VolumeDiverged,
            subject: name.clone(),
            summary: format!("Volume {name} has conflicting copies on {holder} and {others}"),
            cause: format!(
                "The nodes could not reach each other. All copies are kept, and tasks use the copy on {holder}."
            ),
            advice: "Confirm that copy with this command, or add --force and name another node:".to_owned(),
            command: format!("shoal volume place {name} {holder}"),
        })
    })
}

/// Returns the warnings of `shoal status` about conflicts.
pub(super) fn warnings(views: &Views) -> Vec<String> {
    let mut warnings = Vec::new();
    for Problem { summary, cause, advice, command, .. } in diverged_volumes(views) {
        warnings.push(format!("{summary}. {cause} {advice} `{command}`"));
    }
    if views.conflicts.len() > warnings.len() {
        warnings.push("some objects have conflicting changes: run `shoal conflicts` to compare them".to_owned());
    }
    if !views.revoked_writes.is_empty() {
        warnings.push("changes by a former manager were discarded: run `shoal conflicts` to list them".to_owned());
    }
    warnings
}
