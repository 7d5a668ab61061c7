//! Promise 3, of what services use: whoever knows of a secret or config has all of its bytes, unless they went with a
//! disk.

use shoal_cluster::Cluster;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::object::DataKind;

use crate::world::World;

/// Returns `true` if a revocation has come between the writes that make one secret or config.
fn is_cut(core: &Cluster) -> bool {
    core.intent().revoked_keys().any(|key| matches!(key.kind(), Some(Kind::Part | Kind::Content)))
}

/// Looks for secrets and configs that count and whose bytes a node lacks.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    for (index, core) in world.up() {
        for kind in [DataKind::Secret, DataKind::Config] {
            let lacks = |id| !core.intent().encrypted().has(id) && !world.ledger.unshared.contains(id) && !is_cut(core);
            if let Some(data) = core.intent().data(kind).values().find(|data| lacks(&data.id)) {
                return Err(format!("node {index} lacks bytes of the {} {}", kind.word(), data.name));
            }
        }
    }
    Ok(())
}
