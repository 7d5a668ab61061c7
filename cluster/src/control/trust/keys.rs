//! Manages rings, the master keys that managers share, and encrypts data with them.
//!
//! A ring is created when it is first needed. It is granted to every manager and withdrawn from revoked managers.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::write_value;
use crate::control::Context;
use crate::hash;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::model::contents::ContentRef;
use crate::intent::model::deployment::Undo;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::intent::trust::keyring::{Content, Handed, Purpose, Wrapped};
use crate::intent::{Feature, Intent};
use crate::signer::vault::{Plain, SecretKey};
use crate::stored::format_1;
use crate::{plan, wire};

/// The length of the prefix that the ids of the parts share in all versions of a secret or config.
const PREFIX_BYTES: usize = 8;

/// The maximum number of earlier tombstones that one update of a secret or config writes again.
const REPEATED_TOMBSTONES_MAX: usize = 512;

pub(crate) fn generate_key(ctx: &Context) -> SecretKey {
    ctx.config.signer.draw(&wire::encode(&ctx.intent.next_dot()))
}

/// Encrypts bytes so that only managers can read them.
pub(crate) fn wrap(ctx: &mut Context, plain: &Plain) -> Wrapped {
    let ring = current_ring(ctx);
    Wrapped::new(&ring, plain, &*ctx.config.signer)
}

/// Decrypts the result of [`wrap`]. Returns `None` if this node does not have the ring.
pub(crate) fn unwrap(ctx: &Context, wrapped: &Wrapped) -> Option<Plain> {
    ctx.intent.encrypted().unwrap(wrapped, &ctx.own, &*ctx.config.signer)
}

/// Returns `true` if the ring of wrapped bytes has been granted only to nodes that are no longer managers.
pub(crate) fn is_unreadable(ctx: &Context, wrapped: &Wrapped) -> bool {
    let encrypted = ctx.intent.encrypted();
    encrypted.sealed(&wrapped.ring, &ctx.own).is_none()
        && encrypted.rings().any(|(id, _)| id == wrapped.ring)
        && managers(ctx).iter().all(|node| encrypted.sealed(&wrapped.ring, node).is_none())
}

/// Encrypts the contents of a secret or config with a key of their own, and publishes them.
pub(crate) fn write_encrypted(ctx: &mut Context, id: &ObjectId, revision: u64, plain: &Plain) {
    write_version(ctx, id, revision, None, plain);
}

/// Like [`write_encrypted`], but keeps the earlier versions if `original` names the first of them.
pub(crate) fn write_version(
    ctx: &mut Context,
    id: &ObjectId,
    revision: u64,
    original: Option<ContentRef>,
    plain: &Plain,
) {
    let ring = current_ring(ctx);
    let parts = next_parts_id(ctx, id);
    let removed_parts = unacknowledged_removals(ctx, &parts);
    let encrypted = ctx.config.signer.encrypt(&ring.derive(&parts.0), id, &plain.0);

    let was_shared = revision == 0 && ctx.intent.encrypted().is_under_data_key(id);
    let content = Content { revision, parts, ring: ring.id(), was_shared, original };
    let entries = ctx.intent.write_content(ctx.now.wall_ms, id, content, &encrypted);
    ctx.publish_all(entries);

    // A member that has missed several updates receives only the last contents. Writing the earlier tombstones again
    // moves them behind these contents, so that the member keeps its own version until then.
    for key in removed_parts {
        let entry = ctx.intent.write(ctx.now.wall_ms, key, None);
        ctx.publish(entry);
    }
}

/// Returns the id for the next parts of a secret or config. It has the same prefix as the id of the current parts.
fn next_parts_id(ctx: &Context, id: &ObjectId) -> ObjectId {
    let current = ctx.intent.encrypted().contents().get(id).map_or(*id, |content| content.parts);

    let mut next = hash::id128("parts", &[&wire::encode(&ctx.intent.next_dot())]);
    next[..PREFIX_BYTES].copy_from_slice(&current.0[..PREFIX_BYTES]);
    ObjectId(next)
}

/// Returns the removed parts of earlier versions that a member may still have. Returns none if there are too many.
fn unacknowledged_removals(ctx: &Context, parts: &ObjectId) -> Vec<Key> {
    let others = ctx.membership.insiders().filter(|member| member.id != ctx.own);
    let Some(known_to_all) = others.map(|member| ctx.gossip.tombstones_acknowledged(&member.id)).min() else {
        return Vec::new();
    };

    let is_earlier_part = |key: &&Key| {
        key.kind() == Some(Kind::Part)
            && key.part_of().is_some_and(|(id, _)| {
                id.0.starts_with(&parts.0[..PREFIX_BYTES]) && !ctx.intent.encrypted().has_parts(id)
            })
    };
    let keys: Vec<Key> = ctx.intent.tombstones_after(known_to_all).filter(is_earlier_part).cloned().collect();
    if keys.len() <= REPEATED_TOMBSTONES_MAX { keys } else { Vec::new() }
}

/// Returns a ring that no revoked manager knows. Creates the ring if this node has none.
pub(crate) fn current_ring(ctx: &mut Context) -> SecretKey {
    let era = ctx.intent.role_log().era();
    let existing = existing_ring(ctx);
    let ring = existing.unwrap_or_else(|| generate_key(ctx));

    // This node grants the ring to itself. A grant by another manager could be revoked later, and everything that this
    // node encrypts with the ring would then be lost.
    let grants = ctx.intent.versions(&Key::handed(&ring.id(), &ctx.own));
    if !grants.iter().any(|version| version.dot.actor.node == ctx.own) {
        grant_key(ctx, &ring.id(), ctx.own, Purpose::Ring(era), &ring);
    }

    if existing.is_none() {
        grant_rings(ctx, &managers(ctx), |_, id| *id == ring.id());
    }
    ring
}

/// Returns `true` if the next encryption creates a ring, which no other manager has yet.
pub(crate) fn needs_new_ring(ctx: &Context) -> bool {
    existing_ring(ctx).is_none()
}

/// Returns a ring of the current era, if this node has one.
fn existing_ring(ctx: &Context) -> Option<SecretKey> {
    let era = ctx.intent.role_log().era();
    ctx.intent.encrypted().rings().filter(|(_, created_in)| *created_in == era).find_map(|(id, _)| ring(ctx, &id))
}

/// Returns a ring if it has been granted to this node.
pub(super) fn ring(ctx: &Context, id: &ObjectId) -> Option<SecretKey> {
    ctx.intent.encrypted().ring(id, &ctx.own, &*ctx.config.signer)
}

/// Returns `true` if this node distributes the ring, because it is the first manager that is up and has the ring.
pub(super) fn is_distributor(ctx: &Context, ring: &ObjectId) -> bool {
    ctx.active_managers().find(|node| ctx.intent.encrypted().sealed(ring, node).is_some()) == Some(ctx.own)
}

/// Grants the rings that this node distributes to the managers that lack them.
pub(super) fn distribute_rings(ctx: &mut Context) {
    if ctx.intent.encrypted().rings().any(|(id, _)| is_distributor(ctx, &id)) {
        grant_rings(ctx, &managers(ctx), is_distributor);
    }
}

/// Grants each selected ring that this node has to the `nodes` that lack it, unless it is old and protects nothing.
pub(super) fn grant_rings(ctx: &mut Context, nodes: &[NodeId], is_selected: impl Fn(&Context, &ObjectId) -> bool) {
    let encrypted = ctx.intent.encrypted();
    let is_lacking = |id: &ObjectId| nodes.iter().any(|node| encrypted.sealed(id, node).is_none());
    let mut rings: Vec<_> = encrypted.rings().filter(|(id, _)| is_lacking(id) && is_selected(ctx, id)).collect();

    // This reads all specs, so it is left out in the usual case.
    let current_era = ctx.intent.role_log().era();
    if rings.iter().any(|(_, era)| *era != current_era) {
        let in_use = rings_in_use(&ctx.intent);
        rings.retain(|(id, era)| *era == current_era || in_use.contains(id));
    }

    for (id, era) in rings {
        let lacking: Vec<&NodeId> =
            nodes.iter().filter(|node| ctx.intent.encrypted().sealed(&id, node).is_none()).collect();
        let Some(ring) = ring(ctx, &id) else { continue };
        for node in lacking {
            grant_key(ctx, &id, *node, Purpose::Ring(era), &ring);
        }
    }
}

/// Returns the rings that protect any current data.
pub(super) fn rings_in_use(intent: &Intent) -> BTreeSet<ObjectId> {
    let trust = intent.trust();
    let keys = [trust.root().map(|root| &root.key), trust.request(), trust.unlock(), trust.data_key()];

    let mut wrapped: Vec<&Wrapped> = keys.into_iter().flatten().collect();
    wrapped.extend(trust.tokens().filter_map(|token| token.secret.as_ref()));
    wrapped.extend(intent.backups().targets.iter().map(|target| &target.credentials));
    wrapped.extend(intent.monitoring().receivers.iter().map(|receiver| &receiver.url));
    wrapped.extend(intent.certificates().accounts.iter().map(|account| &account.key));
    wrapped.extend(intent.certificates().root().map(|root| &root.key));
    wrapped.extend(intent.certificates().orders.iter().filter_map(|order| order.key.as_ref()));

    let contents = intent.encrypted().contents().values().map(|content| content.ring);
    let earlier = intent.encrypted().versions.iter().map(|version| version.content.ring);

    let versions = intent.services_with(Feature::EncryptedValues).flat_map(Service::versions).map(|(_, spec)| spec);
    let specs = versions.chain(intent.deployments().iter().flat_map(Undo::specs));
    let values = specs.flat_map(ServiceSpec::value_keys).map(|key| key.ring);
    wrapped.into_iter().map(|wrapped| wrapped.ring).chain(contents).chain(earlier).chain(values).collect()
}

/// Deletes the records of the keys that removed nodes have had, except those that [`is_unreadable`] depends on.
pub(crate) fn delete_grants(ctx: &mut Context, nodes: &BTreeSet<NodeId>) {
    let encrypted = ctx.intent.encrypted().clone();
    let in_use = rings_in_use(&ctx.intent);

    for (id, grant) in encrypted.all_handed().filter(|(_, grant)| nodes.contains(&grant.node)) {
        if !in_use.contains(&id) || encrypted.sealed(&id, &ctx.own).is_some() {
            ctx.delete(Key::handed(&id, &grant.node));
        }
    }
}

/// Withdraws rings from revoked managers, so that the rings do not stay on their disks.
///
/// A ring is withdrawn only once this node has it, so the last copy is never lost.
pub(super) fn withdraw_rings_from_revoked(ctx: &mut Context) {
    let encrypted = ctx.intent.encrypted();

    let mut grants = BTreeSet::new();
    for node in revoked_managers(ctx) {
        for (id, era) in encrypted.rings() {
            if encrypted.sealed(&id, &node).is_some() && encrypted.sealed(&id, &ctx.own).is_some() {
                grants.insert((id, era, node));
            }
        }
    }

    for (id, era, node) in grants {
        withdraw_key(ctx, &id, node, Purpose::Ring(era));
    }
}

/// Publishes a key, sealed so that only `node` can read it.
pub(super) fn grant_key(ctx: &mut Context, id: &ObjectId, node: NodeId, purpose: Purpose, key: &SecretKey) {
    if let Some(sealed) = ctx.config.signer.seal(&node, key) {
        write_value(ctx, Key::handed(id, &node), &Handed { node, purpose, sealed: Some(sealed) });
    }
}

/// Deletes a node's sealed copy of a key, but keeps the record that the node once had it.
pub(super) fn withdraw_key(ctx: &mut Context, id: &ObjectId, node: NodeId, purpose: Purpose) {
    write_value(ctx, Key::handed(id, &node), &Handed { node, purpose, sealed: None });
}

/// Returns the managers that have not been removed.
///
/// After format 1, some managers have yet to start a term. They are included, because existing secrets would
/// otherwise depend on the disk of the manager that encrypts them again.
fn managers(ctx: &Context) -> Vec<NodeId> {
    let mut managers: Vec<NodeId> = ctx.intent.role_log().managers().collect();
    let members = ctx.membership.insiders().filter(|member| plan::manages(&ctx.intent, member));
    managers.extend(members.map(|member| member.id));

    // A revoked manager can still appear to hold the shared key, if the grant of its term is missing or invalid.
    let revoked = revoked_managers(ctx);
    managers.retain(|node| !ctx.intent.out().contains_key(node) && !revoked.contains(node));
    managers.retain(|node| !format_1::has_undecided_removal(&ctx.intent, node));
    managers.sort_unstable();
    managers.dedup();
    managers
}

/// Returns the nodes that have a revoked term and no current one.
fn revoked_managers(ctx: &Context) -> BTreeSet<NodeId> {
    let role_log = ctx.intent.role_log();
    role_log.revoked().filter_map(|term| term.node()).filter(|node| !role_log.manages(*node, false)).collect()
}
