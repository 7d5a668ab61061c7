//! Commands for scheduled backups and for restoring a cluster.

use alloc::collections::BTreeSet;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::{encryption, objects, rows, services};
use crate::control::Context;
use crate::control::trust::keys;
use crate::control::upgrade::check_format;
use crate::id::{NodeId, ObjectId};
use crate::intent::key::{Key, Kind};
use crate::intent::model::backups::{BackupResult, BackupSchedule, BackupSpec, BackupTarget, FORMAT_WITH_COVERAGE};
use crate::intent::model::home::{FORMAT_WITH_HOMES, Home};
use crate::intent::model::object::{DataKind, ObjectName};
use crate::intent::model::schedule::Schedule;
use crate::intent::model::table::Row;
use crate::intent::model::volume::{Claim, Identity};
use crate::intent::trust::keyring::values;
use crate::io::{BackupCommand, CommandError, NewObject};
use crate::limits::{BACKUP_SCHEDULES_MAX, BACKUP_TARGETS_MAX};
use crate::signer::vault::Plain;
use crate::{hash, wire};

const TARGET: &str = "backup target";
const SCHEDULE: &str = "backup schedule";

pub(super) fn run(ctx: &mut Context, command: BackupCommand) -> Result<(), CommandError> {
    match command {
        BackupCommand::WriteTarget { name, location, credentials } => write_target(ctx, name, location, &credentials),
        BackupCommand::RemoveTarget(name) => remove_target(ctx, &name),
        BackupCommand::WriteSchedule { spec, credentials } => write_schedule(ctx, spec, &credentials),
        BackupCommand::RemoveSchedule(id) => {
            let schedule = find(ctx, id)?;
            remove_schedule(ctx, &schedule);
            Ok(())
        }
        BackupCommand::Run(id) => {
            let schedule = find(ctx, id)?;
            let requests = next_request(ctx, &schedule);
            rows::edit(ctx, Some(&schedule), &BackupSchedule { requests, ..schedule.clone() })
        }
        BackupCommand::Record(result) => {
            let findings = own_result(ctx, result.schedule)?.findings;
            let state_digest = if ctx.intent.format() >= FORMAT_WITH_COVERAGE { result.state_digest } else { None };
            rows::write(ctx, &BackupResult { node: ctx.own, findings, state_digest, ..result })
        }
        BackupCommand::RecordFindings(id, findings) => {
            let result = own_result(ctx, id)?;
            rows::write(ctx, &BackupResult { findings, ..result })
        }
        BackupCommand::KnowSlots(id, slots) => {
            let schedule = find(ctx, id)?;
            let known_slots = slots.max(schedule.known_slots);
            rows::edit(ctx, Some(&schedule), &BackupSchedule { known_slots, ..schedule.clone() })
        }
        BackupCommand::Exclude(id, volume) => {
            check_format(ctx, FORMAT_WITH_COVERAGE)?;
            let before = find(ctx, id)?;
            let mut schedule = before.clone();
            schedule.spec.coverage.excluded.insert(volume);
            rows::edit(ctx, Some(&before), &schedule)
        }
        BackupCommand::RestoreHome(home, node) => restore_home(ctx, home, node),
        BackupCommand::RestoreData { kind, new, versions, is_template } => {
            if versions.len() > 1 {
                ctx.rehearse(|ctx| restore_data(ctx, kind, &new, &versions, is_template))?;
            }
            restore_data(ctx, kind, &new, &versions, is_template)
        }
        BackupCommand::RestoreService { mut spec, contents, anonymous_volume } => {
            ctx.intent.encrypted().pin(&mut spec, &contents);
            encryption::write(ctx, *spec, |ctx, spec| services::insert(ctx, spec, anonymous_volume.as_ref())).map(drop)
        }
    }
}

fn write_target(ctx: &mut Context, name: ObjectName, location: String, plain: &Plain) -> Result<(), CommandError> {
    let targets = &ctx.intent.backups().targets;
    if targets.get(name.as_str()).is_none() && targets.len() >= BACKUP_TARGETS_MAX {
        return Err(CommandError::TooManyObjects { what: TARGET, max: BACKUP_TARGETS_MAX });
    }

    ctx.in_order(|ctx| {
        let credentials = keys::wrap(ctx, plain);
        rows::write(ctx, &BackupTarget { name, location, credentials })
    })
}

fn remove_target(ctx: &mut Context, name: &ObjectName) -> Result<(), CommandError> {
    check_target(ctx, name)?;

    let schedules = ctx.intent.backups().schedules.clone();
    for schedule in schedules.iter().filter(|schedule| schedule.spec.target == *name) {
        remove_schedule(ctx, schedule);
    }
    ctx.delete(Key::of(Kind::BackupTarget, name));
    Ok(())
}

fn write_schedule(ctx: &mut Context, spec: BackupSpec, credentials: &Plain) -> Result<(), CommandError> {
    check_target(ctx, &spec.target)?;
    Schedule::parse(&spec.cron, spec.timezone.as_deref())?;
    if spec.coverage != Default::default() {
        check_format(ctx, FORMAT_WITH_COVERAGE)?;
    }

    let schedules = &ctx.intent.backups().schedules;
    let before = schedules.get(&spec.name()).cloned();
    let schedule = match &before {
        Some(current) => {
            let has_same_ticks = current.spec.cron == spec.cron && current.spec.timezone == spec.timezone;
            let since_ms = if has_same_ticks { current.since_ms } else { ctx.now.wall_ms };
            BackupSchedule { spec, since_ms, ..*current }
        }
        None if schedules.len() >= BACKUP_SCHEDULES_MAX => {
            return Err(CommandError::TooManyObjects { what: SCHEDULE, max: BACKUP_SCHEDULES_MAX });
        }
        None => {
            let id = ObjectId(hash::id128("backup-schedule", &[&wire::encode(&ctx.intent.next_dot())]));
            BackupSchedule { id, spec, since_ms: ctx.now.wall_ms, requests: 1, known_slots: 0 }
        }
    };

    let stored = ctx.intent.encrypted().open(&schedule.id, &ctx.own, &*ctx.config.signer);
    // No node may see the schedule before its credentials.
    ctx.in_order(|ctx| {
        if stored.as_ref() != Some(credentials) {
            let revision = super::contents::next_revision(ctx, &schedule.id);
            keys::write_encrypted(ctx, &schedule.id, revision, credentials);
        }
        remove_credentials(ctx, &schedule.key(), Some(schedule.id));
        rows::edit(ctx, before.as_ref(), &schedule)
    })
}

/// Returns a number that is also greater than the requests in concurrent versions of a schedule.
fn next_request(ctx: &Context, schedule: &BackupSchedule) -> u64 {
    let versions = values::<BackupSchedule>(ctx.intent.versions(&schedule.key()));
    versions.map(|version| version.requests).fold(schedule.requests, u64::max).saturating_add(1)
}

fn remove_schedule(ctx: &mut Context, schedule: &BackupSchedule) {
    remove_credentials(ctx, &schedule.key(), None);
    ctx.delete(schedule.key());

    let backups = ctx.intent.backups().clone();
    let remaining: BTreeSet<ObjectId> = backups.schedules.iter().map(|schedule| schedule.id).collect();
    rows::remove(ctx, &backups.results, |result| !remaining.contains(&result.schedule));
}

/// Deletes the credentials of all schedules that were created concurrently under one key, except for `kept`.
fn remove_credentials(ctx: &mut Context, key: &Key, kept: Option<ObjectId>) {
    let ids: Vec<ObjectId> = values::<BackupSchedule>(ctx.intent.versions(key)).map(|version| version.id).collect();
    for id in ids.into_iter().filter(|id| Some(*id) != kept) {
        for part in ctx.intent.keys_of_parts(&id) {
            ctx.delete(part);
        }
        ctx.delete(Key::of(Kind::Content, id));
    }
}

fn restore_home(ctx: &mut Context, home: Home, node: NodeId) -> Result<(), CommandError> {
    check_format(ctx, FORMAT_WITH_HOMES)?;
    let name = home.name();
    if ctx.intent.claim_of(&name).is_none() {
        let identity = Some(Identity { since_ms: ctx.now.wall_ms, moves: 0 });
        let claim = Claim { node, identity, is_tentative: false, home: Some(home) };
        let entry = ctx.intent.write_claim(ctx.now.wall_ms, &name, &claim);
        ctx.publish(entry);
    }
    Ok(())
}

fn restore_data(
    ctx: &mut Context,
    kind: DataKind,
    new: &NewObject,
    versions: &[Plain],
    is_template: bool,
) -> Result<(), CommandError> {
    let Some((first, later)) = versions.split_first() else {
        return Err(CommandError::NoSuchObject { what: kind.word(), name: new.name.to_string() });
    };

    objects::create_data(ctx, kind, new.clone(), first, is_template)?;
    for plain in later {
        objects::update_data(ctx, kind, &new.id, plain)?;
    }
    Ok(())
}

fn own_result(ctx: &Context, schedule: ObjectId) -> Result<BackupResult, CommandError> {
    find(ctx, schedule)?;

    let empty = BackupResult::empty(schedule, ctx.own);
    Ok(ctx.intent.backups().results.get(&empty.name()).cloned().unwrap_or(empty))
}

fn check_target(ctx: &Context, name: &ObjectName) -> Result<(), CommandError> {
    match ctx.intent.backups().targets.get(name.as_str()) {
        Some(_) => Ok(()),
        None => Err(CommandError::NoSuchObject { what: TARGET, name: name.to_string() }),
    }
}

fn find(ctx: &Context, id: ObjectId) -> Result<BackupSchedule, CommandError> {
    let found = ctx.intent.backups().schedules.iter().find(|schedule| schedule.id == id);
    found.cloned().ok_or_else(|| CommandError::NoSuchObject { what: SCHEDULE, name: id.to_string() })
}
