//! Brings back a network, secret or config that one manager removed while another manager started to use it.
//!
//! The removal would have been rejected if its manager had known the service.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use core::time::Duration;

use super::{contents, objects, rows, services};
use crate::clock::Instant;
use crate::control::Context;
use crate::control::trust::retention::{GRACE, may_lack_services};
use crate::intent::model::contents::ContentState;
use crate::intent::model::object::{Data, DataKind, Network};
use crate::intent::model::removed::RemovedObject;
use crate::intent::model::table::Row;
use crate::io::CommandError;
use crate::knowledge::Step;
use crate::membership::member::MemberState;
use crate::plan;

/// How long a removed object must be in use before it returns. The removal of its last service may arrive later than
/// its own removal.
const USE_DELAY: Duration = Duration::from_secs(6);

/// Returns `true` if a removal must be reversible, because another manager may have services that this node lacks.
pub(super) fn needs_copy(ctx: &Context) -> bool {
    // A manager that is cut off suspects its peers for a long time before it declares them down.
    let mut managers = ctx.membership.insiders().filter(|member| plan::manages(&ctx.intent, member));
    let is_manager_silent = managers.any(|member| member.state != MemberState::Alive);

    let has_doubt = !ctx.may_take(Step::Deletion);
    let has_other_managers = ctx.intent.role_log().managers().any(|node| node != ctx.own);
    is_manager_silent || (has_doubt && has_other_managers)
}

/// The timers of the copies of removed objects, by the name of the copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct RemovedObjects {
    used_since: BTreeMap<String, Instant>,
    /// Runs only while all managers are up.
    unused_since: BTreeMap<String, Instant>,
}

impl RemovedObjects {
    /// Restores the objects that are in use, and deletes the copies that no manager can need any more.
    pub(crate) fn reconcile(&mut self, ctx: &mut Context) {
        let before = core::mem::take(self);
        let now = ctx.now.mono;

        for removed in ctx.intent.removed_objects().clone().iter() {
            let name = removed.name();
            if is_missed(ctx, removed) {
                let since = before.used_since.get(&name).copied().unwrap_or(now);
                // If the object cannot be restored, `status` reports its services.
                if since + USE_DELAY <= now && ctx.in_order(|ctx| restore(ctx, removed)).is_ok() {
                    ctx.delete(removed.key());
                }
                self.used_since.insert(name, since);
            } else if !may_lack_services(ctx) {
                let since = before.unused_since.get(&name).copied().unwrap_or(now);
                if since + GRACE <= now {
                    ctx.delete(removed.key());
                }
                self.unused_since.insert(name, since);
            }
        }
    }
}

/// Stores the copy of an object that is about to be removed.
pub(super) fn keep_copy(ctx: &mut Context, object: &RemovedObject) -> Result<(), CommandError> {
    if needs_copy(ctx) { rows::write(ctx, object) } else { Ok(()) }
}

/// Returns `true` if an object is in use, and no other object has taken its name.
fn is_missed(ctx: &Context, removed: &RemovedObject) -> bool {
    match removed {
        RemovedObject::Network(network) => {
            !ctx.intent.networks().contains_key(&network.name) && objects::check_network_unused(ctx, network).is_err()
        }
        RemovedObject::Data(kind, data) => {
            !ctx.intent.data(*kind).contains_key(&data.name) && is_data_used(ctx, *kind, data)
        }
    }
}

fn is_data_used(ctx: &Context, kind: DataKind, data: &Data) -> bool {
    if services::using(ctx, |spec| spec.task.container.files.iter().any(|file| file.id == data.id)).next().is_some() {
        return true;
    }
    if kind != DataKind::Secret {
        return false;
    }

    // HTTPS routes and DNS zones store only the name of a secret, so look them up as if the secret still existed.
    let mut secrets = ctx.intent.data(kind).clone();
    Arc::make_mut(&mut secrets).insert(data.name.clone(), data.clone());
    let mut passwords = ctx.intent.services().filter_map(|service| service.spec.password_secret(&secrets));
    passwords.any(|secret| secret.id == data.id) || ctx.intent.certificates().zone_using(&data.name).is_some()
}

fn restore(ctx: &mut Context, removed: &RemovedObject) -> Result<(), CommandError> {
    let wall_ms = ctx.now.wall_ms;
    let entry = match removed {
        RemovedObject::Network(network) => {
            let version = network.version.saturating_add(1);
            ctx.intent.write_network(wall_ms, &Network { version, ..network.clone() })
        }
        RemovedObject::Data(kind, data) => {
            let encrypted = ctx.intent.encrypted();
            let current = encrypted.current(&data.id);
            let Some(content) = current.filter(|content| encrypted.has(&data.id) && !encrypted.is_destroyed(content))
            else {
                return Err(CommandError::NoSuchObject { what: kind.word(), name: data.name.clone().into() });
            };

            contents::set_state(ctx, *kind, data, content, ContentState::Stored)?;
            let version = data.version.saturating_add(1);
            ctx.intent.write_data(wall_ms, *kind, &Data { version, ..data.clone() })
        }
    };
    ctx.publish(entry);
    Ok(())
}
