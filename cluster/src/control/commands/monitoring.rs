//! Commands for the receivers of alerts and for the logins of the dashboard.

use alloc::string::{String, ToString};

use super::{access, rows};
use crate::control::Context;
use crate::control::trust::keys;
use crate::id::ObjectId;
use crate::intent::model::monitoring::{Delivery, Login, Receiver, SentAlert};
use crate::intent::model::object::ObjectName;
use crate::intent::model::table::Row;
use crate::io::{CommandError, MonitoringCommand, NewReceiver};
use crate::limits::{LOGINS_MAX, RECEIVERS_MAX};

/// The word for a receiver in error messages.
const RECEIVER: &str = "alert receiver";
/// How long a resolved alert is remembered, so that the next occurrence of its problem gets another number.
const RESOLVED_KEPT_MS: u64 = 24 * 3_600_000;

pub(super) fn run(ctx: &mut Context, command: MonitoringCommand) -> Result<(), CommandError> {
    match command {
        MonitoringCommand::AddReceiver(new) => add_receiver(ctx, new),
        MonitoringCommand::RemoveReceiver(name) => remove_receiver(ctx, &name),
        MonitoringCommand::RecordAlert(alert) => record_alert(ctx, &alert),
        MonitoringCommand::RecordDelivery { receiver, error, retry_after_ms } => {
            record_delivery(ctx, receiver, error, retry_after_ms)
        }
        MonitoringCommand::AddGrant(grant) => access::add(ctx, &grant),
        MonitoringCommand::RemoveGrants(name) => access::remove(ctx, &name),
        MonitoringCommand::AddLogin(login) => add_login(ctx, &login),
        MonitoringCommand::RemoveLogins(id) => {
            let logins = ctx.intent.monitoring().logins.clone();
            rows::remove(ctx, &logins, |login| id.is_none_or(|id| id == login.id));
            Ok(())
        }
    }
}

fn add_receiver(ctx: &mut Context, new: NewReceiver) -> Result<(), CommandError> {
    let NewReceiver { id, name, format, host, url, delay_ms } = new;
    let receivers = &ctx.intent.monitoring().receivers;
    if receivers.get(name.as_str()).is_some() {
        return Err(CommandError::ObjectTaken { what: RECEIVER, name });
    }
    if receivers.len() >= RECEIVERS_MAX {
        return Err(CommandError::TooManyObjects { what: RECEIVER, max: RECEIVERS_MAX });
    }

    let url = keys::wrap(ctx, &url);
    rows::write(ctx, &Receiver { id, name, format, host, url, delay_ms })
}

fn remove_receiver(ctx: &mut Context, name: &ObjectName) -> Result<(), CommandError> {
    let receivers = ctx.intent.monitoring().receivers.clone();
    if receivers.get(name.as_str()).is_none() {
        return Err(CommandError::NoSuchObject { what: RECEIVER, name: name.to_string() });
    }

    rows::remove(ctx, &receivers, |receiver| receiver.name == *name);
    remove_unneeded(ctx);
    Ok(())
}

fn record_alert(ctx: &mut Context, alert: &SentAlert) -> Result<(), CommandError> {
    record_delivery(ctx, alert.receiver, None, 0)?;
    remove_unneeded(ctx);
    rows::write(ctx, alert)
}

fn record_delivery(
    ctx: &mut Context,
    receiver: ObjectId,
    error: Option<String>,
    retry_after_ms: u64,
) -> Result<(), CommandError> {
    let monitoring = ctx.intent.monitoring();
    if !monitoring.receivers.iter().any(|known| known.id == receiver) {
        return Err(CommandError::NoSuchObject { what: RECEIVER, name: receiver.to_string() });
    }

    let last = monitoring.deliveries.get(&receiver.to_string());
    let next = match (error, last) {
        (Some(error), _) => Delivery {
            receiver,
            failures: last.map_or(0, |last| last.failures).saturating_add(1),
            in_a_row: last.map_or(0, |last| last.in_a_row).saturating_add(1),
            failed_on: ctx.own,
            error,
            retry_after_ms,
        },
        (None, Some(last)) if last.in_a_row > 0 => Delivery { in_a_row: 0, ..last.clone() },
        (None, _) => return Ok(()),
    };
    rows::write(ctx, &next)
}

/// Removes the records of receivers that no longer exist, and the alerts that were resolved long ago.
fn remove_unneeded(ctx: &mut Context) {
    let monitoring = ctx.intent.monitoring().clone();
    let exists = |id: &ObjectId| monitoring.receivers.iter().any(|receiver| receiver.id == *id);
    let oldest_ms = ctx.expiry_ms().saturating_sub(RESOLVED_KEPT_MS);
    let is_old = |alert: &SentAlert| alert.is_resolved && alert.sent_ms < oldest_ms;

    rows::remove(ctx, &monitoring.deliveries, |delivery| !exists(&delivery.receiver));
    rows::remove(ctx, &monitoring.alerts, |alert| !exists(&alert.receiver) || is_old(alert));
}

/// Adds a login, and removes the expired logins. At the limit, the login that expires first makes room.
/// A grant gives up its own logins first, so that it cannot sign out everyone else.
fn add_login(ctx: &mut Context, login: &Login) -> Result<(), CommandError> {
    let logins = ctx.intent.monitoring().logins.clone();
    let first = logins.iter().min_by_key(|old| (old.grant != login.grant, old.until_ms));
    let first = if logins.len() >= LOGINS_MAX { first.map(Row::name) } else { None };
    let expiry_ms = ctx.expiry_ms();

    rows::write(ctx, login)?;
    rows::remove(ctx, &logins, |old| old.until_ms <= expiry_ms || Some(old.name()) == first);
    Ok(())
}
