//! Confirms the volumes that workers have claimed or released.
//!
//! One manager records the location of each claimed volume in intent, so that no other worker can take the volume. See
//! `docs/internals/scheduling.md#volumes`.

use alloc::vec::Vec;

use super::Context;
use crate::hash;
use crate::id::NodeId;
use crate::intent::model::service::container::VolumeName;

/// The first format in which a manager may record a volume on another node. In earlier formats, a node can only claim
/// volumes for itself.
pub(super) const PLACEMENT_FORMAT: u16 = 3;

/// Confirms the claims and releases that this node is responsible for. Returns `true` if it wrote anything.
pub(crate) fn confirm(ctx: &mut Context) -> bool {
    if !ctx.is_ready() || ctx.intent.format() < PLACEMENT_FORMAT {
        return false;
    }

    let is_responsible = |name: &VolumeName| {
        let subject = hash::rank64("volume", &[name.as_str().as_bytes()]);
        ctx.responsible_manager(subject) == Some(ctx.own)
    };
    let volumes: Vec<(VolumeName, Option<NodeId>)> = ctx
        .intent
        .unconfirmed_volumes()
        .iter()
        .filter(|(name, _)| is_responsible(name))
        .map(|(name, node)| (name.clone(), *node))
        .collect();

    for (name, node) in &volumes {
        let entry = match node {
            Some(node) => ctx.intent.place_volume(ctx.now.wall_ms, name, node),
            None => ctx.intent.release_volume(ctx.now.wall_ms, name),
        };
        ctx.publish(entry);
    }

    !volumes.is_empty()
}
