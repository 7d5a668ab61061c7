//! Promise 3: a node that knows a secret or config has all of its contents, unless they were lost with a disk.

use shoal_cluster::Cluster;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::intent::trust::role_log::Signatory;
use shoal_cluster::signer::AuthorProof;

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::world::World;

/// Returns `true` if a revocation has invalidated some of the writes that make up a secret or config.
fn has_revoked_parts(core: &Cluster) -> bool {
    core.intent().revoked_keys().any(|key| matches!(key.kind(), Some(Kind::Part | Kind::Content)))
}

/// Returns `true` if a manager wrote an object in a term that has been revoked. The revoking manager may have had only
/// some of the parts, and the other parts leave no trace once their tombstones are collected.
fn has_revoked_author(core: &Cluster, key: &Key) -> bool {
    core.intent().entries().filter(|entry| entry.key == *key).any(|entry| {
        let AuthorProof::Manager(term, _) = entry.version.proof else { return false };
        !core.intent().role_log().is_live(&Signatory::ManagerTerm { node: entry.version.dot.actor.node, term })
    })
}

pub(super) fn check(world: &mut World) -> Result<(), String> {
    for (index, core) in world.up() {
        for (kind, register) in [(DataKind::Secret, Kind::Secret), (DataKind::Config, Kind::Config)] {
            let lacks = |id| {
                !core.intent().encrypted().has(id)
                    && !Exception::ObjectsLost.when(world.ledger.unshared.contains(id))
                    && !Exception::ObjectsRevoked.when(has_revoked_parts(core))
            };
            Assertion::Objects.reach_if(!core.intent().data(kind).is_empty() && !has_revoked_parts(core));
            let mut incomplete = core.intent().data(kind).values().filter(|data| lacks(&data.id));
            if let Some(data) = incomplete.find(|data| {
                !Exception::ObjectsRevoked.when(has_revoked_author(core, &Key::object(register, &data.name)))
            }) {
                return Err(format!("node {index} is missing contents of the {} {}", kind.word(), data.name));
            }
        }
    }
    Ok(())
}
