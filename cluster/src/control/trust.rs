//! The background work of managers that gives every node its role, its certificate and its keys.
//!
//! Any manager may do any of this work. To save writes, the first manager that is up does it. See
//! `docs/internals/trust.md#the-trust-controller`.

pub(super) mod certificates;
mod import;
pub(crate) mod keys;
mod readers;
mod recovery;
pub(super) mod retention;
pub(super) mod roles;

use alloc::collections::BTreeSet;
use core::time::Duration;

use self::readers::Readers;
use self::retention::Retention;
use super::Context;
use super::commands::destruction;
use super::commands::removed::RemovedObjects;
use crate::clock::Instant;
use crate::crdt::Actor;
use crate::id::NodeId;
use crate::intent::key::{Key, Kind};
use crate::intent::trust::credentials::Item;
use crate::intent::trust::role_log::{RoleChange, Signatory};
use crate::intent::{Entry, Intent};
use crate::io::Event;
use crate::stored::format_1;
use crate::wire;
use crate::wire::extension::{self, Extensible};

/// How often the controller checks expiry dates and contacts members that have no certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The number of anti-entropy rounds for which a service stays in place after its last write was revoked. This gives
/// the previous version time to arrive from other nodes.
const HOLD_ROUNDS: u32 = 5;

#[derive(Clone, Debug)]
pub(crate) struct TrustController {
    /// Stays `None` until this node has caught up with the cluster.
    last_check: Option<Check>,
    /// The members that the transport has authenticated since this node started.
    authenticated: BTreeSet<NodeId>,
    /// The revocations that need no further event.
    reported_revocations: BTreeSet<Signatory>,
    /// The end of the period set by [`HOLD_ROUNDS`].
    held_until: Option<Instant>,
    readers: Readers,
    retention: Retention,
    removed_objects: RemovedObjects,
}

#[derive(Clone, Copy, Debug)]
struct Check {
    changes: Changes,
    /// The time at which the next check is due even if nothing changes.
    next_due: Instant,
}

/// The change counters that trigger a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Changes {
    trust: u64,
    members: u64,
}

impl TrustController {
    /// Creates a controller that does not report the revocations which `intent` already contains.
    pub(crate) fn new(intent: &Intent) -> Self {
        Self {
            last_check: None,
            authenticated: BTreeSet::new(),
            reported_revocations: intent.role_log().revoked().collect(),
            held_until: None,
            readers: Readers::default(),
            retention: Retention::default(),
            removed_objects: RemovedObjects::default(),
        }
    }

    /// Records that the transport has authenticated a peer.
    pub(crate) fn peer_authenticated(&mut self, ctx: &Context, peer: NodeId) {
        if !self.authenticated.contains(&peer) && ctx.membership.members().contains_key(&peer) {
            self.authenticated.insert(peer);
        }
    }

    /// Does the work that this node is responsible for. Returns `true` if intent has changed.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) -> bool {
        let changes_before = ctx.intent.changes();

        // The import waits for the first raise, which decides which of the removed managers stay out.
        if !ctx.config.plans || ctx.intent.is_in_format_1() || ctx.is_removed() || ctx.gossip.is_recovering() {
            return false;
        }

        // A manager that still signs with the shared key starts a term of its own.
        if ctx.intent.signatory() == Some(Signatory::Shared) {
            roles::record(ctx, &RoleChange::Grant { node: ctx.own, term: 0 });
        }

        let is_manager = ctx.gossip.is_settled() && roles::has_term(ctx, ctx.own);
        self.check_if_due(ctx, is_manager);
        if is_manager {
            self.readers.reconcile(ctx);
        }

        ctx.intent.changes() != changes_before
    }

    /// Checks roles, certificates and rings if trust or membership has changed or [`CHECK_INTERVAL`] has passed.
    fn check_if_due(&mut self, ctx: &mut Context, is_manager: bool) {
        let changes = Changes { trust: ctx.intent.trust_changes(), members: ctx.membership.plan_changes() };
        let recent_check = self.last_check.filter(|check| check.next_due > ctx.now.mono);
        if recent_check.is_some_and(|check| check.changes == changes) {
            return;
        }

        let interval_elapsed = recent_check.is_none();
        let next_due = recent_check.map_or(ctx.now.mono + CHECK_INTERVAL, |check| check.next_due);
        self.last_check = ctx.gossip.is_settled().then_some(Check { changes, next_due });

        self.report_revocations(ctx);
        certificates::acknowledge_root(ctx);
        if !is_manager {
            return;
        }

        recovery::recover_rings(ctx);
        // The first manager may have joined later, and then lacks the files.
        import::unreadable_credentials(ctx);
        format_1::reimport_data_key(ctx);
        if is_first_manager(ctx) {
            import::missing_credentials(ctx);
            roles::revoke_removed_managers(ctx);
            certificates::maintain(ctx, &self.authenticated, interval_elapsed);
            keys::withdraw_rings_from_revoked(ctx);
            format_1::reencrypt_data(ctx);
            finish_removals(ctx);
            if interval_elapsed {
                destruction::enforce(ctx);
                self.removed_objects.reconcile(ctx);
                self.retention.collect(ctx);
            }
        } else {
            self.retention = Retention::default();
            self.removed_objects = RemovedObjects::default();
        }
        keys::distribute_rings(ctx);
    }

    fn report_revocations(&mut self, ctx: &mut Context) {
        for term in ctx.intent.role_log().revoked() {
            if self.reported_revocations.insert(term)
                && let Some(node) = term.node()
            {
                ctx.outbox.notify(Event::Revoked(node));
            }
        }
    }

    /// Keeps or reports newly revoked writes, and restores this node's claims if they were among them.
    ///
    /// This must run before the agent, which would otherwise find its address block and its volumes missing.
    pub(crate) fn handle_revoked_writes(&mut self, ctx: &mut Context) {
        let kept = ctx.intent.keep_witnessed(ctx.now.wall_ms);
        ctx.publish_all(kept);

        for author in ctx.intent.take_revoked_authors() {
            ctx.outbox.notify(Event::WritesRevoked(author));
            if author == ctx.own {
                restore_own_claims(ctx);
            }
        }

        let until = self.held_until.unwrap_or(ctx.now.mono + ctx.config.sync_interval * HOLD_ROUNDS);
        // A joining node can receive a write before its revocation. It has no task to keep, and must not start one.
        let is_joining = !ctx.gossip.is_settled() && ctx.intent.block_of(&ctx.own).is_none();
        if until <= ctx.now.mono || is_joining {
            ctx.intent.end_holding_over();
        }
        self.held_until = ctx.intent.holds_over().then_some(until);
    }
}

/// Restores this node's claims if the previous daemon stored their revocation, but stopped before it could renew them.
pub(crate) fn restore(ctx: &mut Context) {
    if ctx.intent.block_of(&ctx.own).is_none() && !ctx.is_removed() {
        restore_own_claims(ctx);
    }
}

/// Claims this node's address block and volumes again if the claims were revoked and no other node holds them.
fn restore_own_claims(ctx: &mut Context) {
    // The value of both kinds starts with the node that they name.
    let own = wire::encode(&ctx.own);
    let mut lost = alloc::collections::BTreeMap::new();
    for Entry { key, version } in ctx.intent.revoked_entries() {
        if matches!(key.kind(), Some(Kind::Block | Kind::Volume))
            && version.value.as_ref().is_some_and(|value| value.starts_with(&own))
            && ctx.intent.versions(&key).iter().all(|other| other.value.is_none())
        {
            lost.entry(key).or_insert(version.value);
        }
    }

    for (key, claim) in lost {
        let entry = ctx.intent.write(ctx.now.wall_ms, key, claim);
        ctx.publish(entry);
    }
}

/// Removes the secrets, configs and backup schedules whose contents a concurrent removal has deleted.
fn finish_removals(ctx: &mut Context) {
    let is_running = |actor: &Actor| ctx.membership.is_running(&actor.node, actor.epoch);
    for key in ctx.intent.half_removed_data(is_running).into_iter().chain(ctx.intent.half_removed_schedules()) {
        ctx.delete(key);
    }
}

/// Returns `true` if this node has the lowest id of all managers that are up.
fn is_first_manager(ctx: &Context) -> bool {
    ctx.active_managers().next() == Some(ctx.own)
}

/// Writes and publishes a trust item, such as the root or a join token.
pub(crate) fn write_item(ctx: &mut Context, item: &Item) {
    write_value(ctx, item.key(), item);
}

fn write_value(ctx: &mut Context, key: Key, value: &impl Extensible) {
    let entry = ctx.intent.write(ctx.now.wall_ms, key, Some(extension::encode(value)));
    ctx.publish(entry);
}
