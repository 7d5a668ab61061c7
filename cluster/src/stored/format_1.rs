//! Opens the data of format 1, in which a removed node could return and all nodes shared one data key.
//!
//! A manager converts such a cluster when it first raises the format. Until then, it is not known which removals
//! last, so no node is locked out and no role changes. See `docs/internals/trust.md`.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use crate::control::Context;
use crate::control::trust::{keys, write_item};
use crate::id::{NodeId, ObjectId};
use crate::intent::model::node::NodeIntent;
use crate::intent::model::object::DataKind;
use crate::intent::trust::credentials::Item;
use crate::intent::{Feature, Intent};
use crate::io::TrustError;
use crate::membership::member::{Member, MemberState};
use crate::signer::vault::{Plain, SecretKey};
use crate::view::Views;

/// The number of bytes after which one check stops re-encrypting. The last secret or config may exceed the limit.
const REENCRYPT_BYTES_MAX: usize = 1 << 20;

/// The fixed cost of re-encrypting one secret or config, which counts towards [`REENCRYPT_BYTES_MAX`].
const REENCRYPT_OVERHEAD_BYTES: usize = 4_096;

/// Rejects a command that needs the role log or a lasting removal, until the cluster has been converted.
pub(crate) fn check_converted(intent: &Intent) -> Result<(), TrustError> {
    if intent.is_in_format_1() { Err(TrustError::NoKeys) } else { Ok(()) }
}

/// Returns `true` if a node has a removal that the conversion has yet to apply or to cancel.
pub(crate) fn has_undecided_removal(intent: &Intent, node: &NodeId) -> bool {
    intent.is_in_format_1() && intent.nodes().get(node).is_some_and(|node| node.removed)
}

/// Cancels the removal of nodes that have rejoined since. The first raise would otherwise lock them out.
pub(crate) fn readmit_returned(ctx: &mut Context) {
    let is_still_gone = |member: &Member| member.state == MemberState::Left && !member.meta.leaving;
    let has_returned = |node: &&NodeIntent| {
        node.removed && ctx.membership.members().get(&node.node).is_some_and(|member| !is_still_gone(member))
    };
    let returned: Vec<NodeIntent> = ctx.intent.nodes().values().filter(has_returned).cloned().collect();

    for node in returned {
        let node = NodeIntent { version: node.version.saturating_add(1), removed: false, ..node };
        let entry = ctx.intent.write_node(ctx.now.wall_ms, &node);
        ctx.publish(entry);
    }
}

/// Returns `true` while a secret or config is encrypted with the data key, so that a node must keep its copy.
pub fn needs_data_key(views: &Views) -> bool {
    let named = views.secrets.values().chain(views.configs.values()).map(|data| data.id);
    let mounted = views.services.iter().flat_map(|service| &service.spec.task.container.files).map(|file| file.id);
    named.chain(mounted).any(|id| views.encrypted.is_under_data_key(&id))
}

/// Imports the data key again if no manager can decrypt the imported copy.
pub(crate) fn reimport_data_key(ctx: &mut Context) {
    if ctx.intent.trust().data_key().is_some_and(|key| keys::is_unreadable(ctx, key)) {
        import_data_key(ctx);
    }
}

/// Copies the data key into intent, if this node has it. The nodes of a cluster that began in a later format do not.
fn import_data_key(ctx: &mut Context) {
    if let Some(key) = ctx.config.signer.data_key() {
        let key = keys::wrap(ctx, &Plain(key.0.to_vec()));
        write_item(ctx, &Item::DataKey(key));
    }
}

/// Gives a key of their own to the secrets and configs that still use the data key.
pub(crate) fn reencrypt_data(ctx: &mut Context) {
    if ctx.intent.trust().data_key().is_none() {
        import_data_key(ctx);
    }

    let objects = [DataKind::Secret, DataKind::Config].into_iter().flat_map(|kind| ctx.intent.data(kind).values());
    let mounted = ctx.intent.services_with(Feature::Files).flat_map(|service| &service.spec.task.container.files);
    let ids = objects.map(|data| data.id).chain(mounted.map(|file| file.id));
    let shared: BTreeSet<ObjectId> = ids.filter(|id| ctx.intent.encrypted().is_under_data_key(id)).collect();

    let mut budget = REENCRYPT_BYTES_MAX;
    for id in shared {
        if let Some(plain) = decrypt(ctx, &id) {
            // No node may delete the old contents before it has the new contents, in case this node is lost.
            ctx.in_order(|ctx| keys::write_encrypted(ctx, &id, 0, &plain));
            budget = budget.saturating_sub(plain.0.len() + REENCRYPT_OVERHEAD_BYTES);
        }
        if budget == 0 {
            break;
        }
    }
}

fn decrypt(ctx: &Context, id: &ObjectId) -> Option<Plain> {
    let key = keys::unwrap(ctx, ctx.intent.trust().data_key()?)?;
    let key = SecretKey(key.0.try_into().ok()?);

    ctx.config.signer.decrypt(&key, id, &ctx.intent.encrypted().get(id)?)
}
