//! Promise 3: a node that knows a secret or config has all of its contents, unless they were lost with a disk.

use shoal_cluster::Cluster;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::object::DataKind;

use crate::world::World;

/// Returns `true` if a revocation has invalidated some of the writes that make up a secret or config.
fn has_revoked_parts(core: &Cluster) -> bool {
    core.intent().revoked_keys().any(|key| matches!(key.kind(), Some(Kind::Part | Kind::Content)))
}

pub(super) fn check(world: &mut World) -> Result<(), String> {
    for (index, core) in world.up() {
        for kind in [DataKind::Secret, DataKind::Config] {
            let lacks = |id| {
                !core.intent().encrypted().has(id) && !world.ledger.unshared.contains(id) && !has_revoked_parts(core)
            };
            if let Some(data) = core.intent().data(kind).values().find(|data| lacks(&data.id)) {
                return Err(format!("node {index} is missing contents of the {} {}", kind.word(), data.name));
            }
        }
    }
    Ok(())
}
