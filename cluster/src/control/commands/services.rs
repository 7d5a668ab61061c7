//! Commands that create, update, roll back and remove services.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::ToString;
use alloc::vec::Vec;
use core::mem::discriminant;

use super::{check_index, contents, deployments, https, objects, ports, reservations, volumes};
use crate::control::upgrade::{check_format, check_understood};
use crate::control::{Context, verdicts};
use crate::hash;
use crate::id::{NodeId, ObjectId, RolloutId, ServiceId};
use crate::intent::key::Key;
use crate::intent::model::canary::Policy;
use crate::intent::model::contents::ContentRef;
use crate::intent::model::history::{Ended, Kept};
use crate::intent::model::rollback::Rollback;
use crate::intent::model::runs::{Runs, Scheduled};
use crate::intent::model::schedule::{self, Schedule};
use crate::intent::model::service::changes::{Changes, Update};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::host_access::FORMAT_WITH_HOST_ACCESS;
use crate::intent::model::service::restrictions::FORMAT_WITH_RESTRICTIONS;
use crate::intent::model::service::{Mode, Service, ServiceSpec, TaskSpec, anonymous};
use crate::intent::model::stored::StoredService;
use crate::intent::model::update::{Outcome, Rollout, Ruling, Verdict};
use crate::io::{CommandError, Receipt, VersionError};
use crate::limits::{BASE_PORTS_MAX, SERVICES_MAX, USER_BYTES_MAX, VALUE_BYTES_MAX};
use crate::plan::https::HttpsError;
use crate::plan::rollout;
use crate::wire::extension::{self, Extensible};

pub(super) fn create(ctx: &mut Context, mut spec: ServiceSpec) -> Result<Receipt, CommandError> {
    volumes::check_one_writer(None, &spec)?;
    ctx.intent.encrypted().pin(&mut spec, &[]);
    insert(ctx, spec, None)
}

/// Creates a service with the pins that its spec has. It takes over the anonymous volumes of the earlier service that
/// has had `volume`.
pub(super) fn insert(
    ctx: &mut Context,
    mut spec: ServiceSpec,
    volume: Option<&VolumeName>,
) -> Result<Receipt, CommandError> {
    spec.check()?;
    Schedule::check(None, &spec)?;
    Policy::check(None, &spec)?;
    objects::check_references(ctx, &spec)?;
    volumes::check_same_node(ctx, None, &spec)?;
    if let Some(existing) = ctx.intent.service_named(&spec.name) {
        return Err(CommandError::NameTaken(existing.spec.name.clone()));
    }
    if ctx.intent.service_count() >= SERVICES_MAX {
        return Err(CommandError::TooManyServices(SERVICES_MAX));
    }
    ports::assign(ctx, None, &mut spec)?;
    https::check(ctx, None, &spec)?;

    let dot = ctx.intent.next_dot();
    let new_id = ServiceId::derive(&dot.actor.node, dot.actor.epoch, dot.counter);
    let service = Service {
        id: volume.and_then(|volume| anonymous::id_with_volume(volume, &new_id)).unwrap_or(new_id),
        version: 1,
        index: 0,
        revision: spec.task.revision(),
        created_ms: ctx.now.wall_ms,
        updated_ms: ctx.now.wall_ms,
        author: ctx.own,
        rollout: None,
        history: Vec::new(),
        ports_ms: BTreeMap::new(),
        contents: objects::content_revisions(ctx, &spec),
        scheduled: scheduled(ctx, None, &spec),
        users: BTreeMap::new(),
        https_ms: https::claimed_since(ctx, None, &spec),
        changes: Changes::default(),
        reserved_before: None,
        kept_secrets: BTreeSet::new(),
        keeps_restrictions: None,
        spec,
    };
    write(ctx, service)
}

/// Replaces the spec of a service. Its secrets and configs keep their versions, so scaling does not undo a rollback.
pub(super) fn update(
    ctx: &mut Context,
    id: &ServiceId,
    read_index: u64,
    mut spec: ServiceSpec,
) -> Result<Receipt, CommandError> {
    let kept = ctx.intent.service(id).map_or_default(|current| contents_in_force(ctx, current));
    ctx.intent.encrypted().pin(&mut spec, &kept);
    replace(ctx, id, read_index, spec)
}

/// Replaces the spec of a service, and gives it the current versions of its secrets and configs.
pub(super) fn deploy(
    ctx: &mut Context,
    id: &ServiceId,
    read_index: u64,
    mut spec: ServiceSpec,
) -> Result<Receipt, CommandError> {
    let current = ctx.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
    renew_contents(ctx, current, &mut spec, &[]);
    replace(ctx, id, read_index, spec)
}

/// Gives the next spec of a service the current version of each secret and config, except for those in `kept`.
pub(super) fn renew_contents(ctx: &Context, current: &Service, spec: &mut ServiceSpec, kept: &[ContentRef]) {
    let encrypted = ctx.intent.encrypted();
    encrypted.pin(spec, kept);

    let before = contents_in_force(ctx, current);
    let has_changed = encrypted
        .all_mounted(&spec.task)
        .any(|new| before.iter().any(|old| old.id == new.id && old.parts != new.parts));
    if has_changed && spec.restarts_for_contents() {
        spec.task.force_update = current.next_force_update(spec.task.force_update);
    }
}

/// Returns the versions of the secrets and configs that the tasks of a service should have.
pub(super) fn contents_in_force(ctx: &Context, service: &Service) -> Vec<ContentRef> {
    ctx.intent.encrypted().all_mounted(&service.spec.task).collect()
}

fn replace(ctx: &mut Context, id: &ServiceId, read_index: u64, mut spec: ServiceSpec) -> Result<Receipt, CommandError> {
    spec.check()?;
    objects::check_references(ctx, &spec)?;

    let current = ctx.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
    let name = &current.spec.name;
    if spec.name != *name {
        return Err(CommandError::Rename { from: name.clone(), to: spec.name });
    }
    check_index("service", name, read_index, current.index)?;
    check_understood(ctx, &Key::service(name))?;
    if discriminant(&current.spec.mode) != discriminant(&spec.mode) {
        return Err(CommandError::ModeChange(name.clone()));
    }
    Schedule::check(Some(&current.spec), &spec)?;
    Policy::check(Some(&current.spec), &spec)?;
    volumes::check_one_writer(Some(current), &spec)?;
    volumes::check_same_node(ctx, Some(current), &spec)?;
    ports::assign(ctx, Some(current), &mut spec)?;
    https::check(ctx, Some(current), &spec)?;

    let service = next_version(ctx, current, spec, false);
    write(ctx, service)
}

/// Restores the spec of version `to`, or of the previous version if `to` is `None`.
pub(super) fn rollback(
    ctx: &mut Context,
    id: &ServiceId,
    read_index: u64,
    to: Option<u64>,
) -> Result<Receipt, CommandError> {
    let current = ctx.intent.service(id).ok_or(CommandError::NoSuchService(*id))?;
    let name = current.spec.name.clone();
    check_index("service", &name, read_index, current.index)?;
    check_understood(ctx, &Key::service(&name))?;

    let outcome = ctx.intent.outcome(current);
    let rollback = current.rollback(to, outcome, ctx.intent.canary(current), ctx.intent.networks());
    let Some(Rollback { version, spec, restrictions }) = rollback else {
        return Err(CommandError::NotKept { name, version: to });
    };

    if let Some(kept) = restrictions {
        if outcome.verdict == Verdict::Completed && spec.has_settings_of(&current.spec) {
            return Err(VersionError::OnlyWidens { version, kept }.into());
        }
        spec.check()?;
    }

    let gone = |error: CommandError| CommandError::Gone { name, version, missing: error.to_string() };
    let service = restored(ctx, current, spec).map_err(gone)?;
    write(ctx, service)
}

/// Builds the version of a service that returns to an earlier spec. Every rollback by an operator comes through here.
///
/// Fails if something that the spec uses is gone, or belongs to another service now.
pub(super) fn restored(ctx: &Context, current: &Service, mut spec: ServiceSpec) -> Result<Service, CommandError> {
    // The secrets come first, because the contents that they replace may have been destroyed.
    current.keep_replaced_secrets(ctx.intent.encrypted(), &mut spec);

    contents::check_stored(ctx, &spec)?;
    objects::check_references(ctx, &spec)?;
    volumes::check_same_node(ctx, Some(current), &spec)?;
    ports::assign(ctx, Some(current), &mut spec)?;
    https::check(ctx, Some(current), &spec)?;
    Ok(next_version(ctx, current, spec, true))
}

/// Returns the value of [`Service::kept_secrets`] for a service that is about to be written.
fn kept_secrets(ctx: &Context, service: &Service) -> BTreeSet<ObjectId> {
    let task = &service.spec.task;
    let Some(base) = service.base() else { return BTreeSet::new() };
    if service.spec.mode.is_job() {
        return BTreeSet::new();
    }

    let mut kept = ctx.intent.encrypted().secrets_to_keep(task, &base.spec.task);
    kept.retain(|id| task.container.files.iter().any(|file| file.id == *id));
    kept
}

pub(super) fn remove(ctx: &mut Context, id: &ServiceId) -> Result<Receipt, CommandError> {
    let current = ctx.intent.service(id).ok_or(CommandError::NoSuchService(*id))?.clone();
    deployments::record_removal(ctx, &current)?;
    delete(ctx, &current);
    Ok(Receipt::Done)
}

/// Deletes a service with its verdict and its completions.
pub(super) fn delete(ctx: &mut Context, service: &Service) {
    let entry = ctx.intent.remove_service(ctx.now.wall_ms, &service.spec.name);
    ctx.publish(entry);
    delete_verdict(ctx, Some(verdict_key(service)));

    let completions = ctx.intent.forget_completions(ctx.now.wall_ms, &service.id, None);
    ctx.publish_all(completions);
}

/// Builds the next version of a service. `backward` is `true` for a rollback.
pub(super) fn next_version(ctx: &Context, current: &Service, mut spec: ServiceSpec, backward: bool) -> Service {
    if let Some(force_update) = force_update_before_move(ctx, current, &spec) {
        spec.task.force_update = force_update;
    }
    // Constraints are not part of the revision. The tasks that they exclude need one, or they would all move at once.
    if excludes_tasks(ctx, current, &spec) {
        spec.task.force_update = current.next_force_update(spec.task.force_update);
    }

    let task_revision = spec.task.revision();
    let scheduled = scheduled(ctx, Some(current), &spec);
    let loses_schedule = current.scheduled.is_some() && scheduled.is_none();
    let last_written = current.failed_update().map_or(&current.spec, |failed| &failed.spec);
    let changes_tasks = task_revision != last_written.task.revision();
    let starts_rollout = changes_tasks || retries_rollout(ctx, current, &spec) || loses_schedule;
    // A rollback that only retries a failed update does not return to an earlier release.
    let backward = backward && (changes_tasks || current.rollout.is_none_or(|rollout| rollout.backward));

    let dot = ctx.intent.next_dot();
    let rollout = Rollout {
        id: RolloutId::derive(&dot.actor.node, dot.actor.epoch, dot.counter),
        started_ms: ctx.now.wall_ms,
        backward,
    };

    let revision = if !spec.mode.is_job() || scheduled.is_some() {
        task_revision
    } else if starts_rollout {
        // Each run of a job has its own revision, so that completions from earlier runs do not apply to it.
        hash::quick([task_revision, rollout.id.0].into_iter())
    } else {
        current.revision
    };
    let history = next_history(ctx, current, &spec, starts_rollout && !backward);

    // A value that is only encrypted has not changed, and must not override a concurrent change in a merge.
    let mut decryptor = ctx.intent.decryptor();
    let from = decryptor.spec(current.spec.clone());
    let to = decryptor.spec(spec.clone());
    let update = Update { dot, wall_ms: ctx.now.wall_ms, from: &from, to: &to, starts_rollout };
    let changes = current.changes.after(&update);

    Service {
        id: current.id,
        version: current.version.saturating_add(1),
        index: 0,
        revision,
        created_ms: current.created_ms,
        updated_ms: ctx.now.wall_ms,
        author: ctx.own,
        rollout: if starts_rollout { Some(rollout) } else { current.rollout },
        history,
        ports_ms: ports::published_since(ctx, current, &spec),
        contents: objects::content_revisions(ctx, &spec),
        scheduled,
        users: current.users.clone(),
        https_ms: https::claimed_since(ctx, Some(current), &spec),
        reserved_before: reservations::before(ctx, current, &spec),
        kept_secrets: BTreeSet::new(),
        keeps_restrictions: None,
        changes,
        spec,
    }
}

/// Returns the base's `ForceUpdate` if the next spec only corrects the constraints of an unfinished move.
fn force_update_before_move(ctx: &Context, current: &Service, next: &ServiceSpec) -> Option<u64> {
    let base = &current.base()?.spec;
    let constraints = &current.spec.placement.constraints;
    let outcome = ctx.intent.outcome(current);
    let is_moving = matches!(outcome.verdict, Verdict::Progressing | Verdict::Paused)
        && !outcome.has_worked
        && *constraints != base.placement.constraints;

    let is_correction = next.placement.constraints != *constraints && next.task == current.spec.task;
    let force_update = base.task.force_update;
    let has_same_tasks = TaskSpec { force_update, ..next.task.clone() } == base.task;
    (is_moving && is_correction && has_same_tasks).then_some(force_update)
}

/// Returns `true` if the next spec rules out a node that may run a task of the same revision.
fn excludes_tasks(ctx: &Context, current: &Service, next: &ServiceSpec) -> bool {
    let revision = next.task.revision();
    let Some(earlier) = current.spec_of(revision) else { return false };

    let may_have_task = |node: &NodeId| {
        let Some(report) = ctx.reports.of(node) else { return true };
        report.tasks_in(current.id, 0..=u32::MAX).any(|task| task.revision == revision && task.pins_slot())
    };
    let mut excluded = ctx.plan.inputs().nodes.iter().filter(|node| node.suits(earlier) && !node.suits(next));
    let excludes_all = ctx.state().excludes_all_members(earlier, next);

    match next.mode {
        Mode::Replicated => excludes_all || excluded.any(|node| may_have_task(&node.id)),
        // The tasks of a global service do not move, so those on the remaining nodes are left alone.
        Mode::Global => excludes_all,
        Mode::ReplicatedJob { .. } | Mode::GlobalJob => false,
    }
}

/// Returns the history of the next version of a service, whose base decides where an automatic rollback goes.
fn next_history(ctx: &Context, current: &Service, spec: &ServiceSpec, starts_update: bool) -> Vec<Kept> {
    let outcome =
        if starts_update { rollout::outcome_when_replaced(current, ctx.state()) } else { ctx.intent.outcome(current) };
    let ended = outcome.ended();
    let is_repeated = match current.failed_update() {
        // A rollback that keeps secrets or restrictions has added a version, so the history may exceed its limits.
        Some(_) if !current.kept_secrets.is_empty() || current.keeps_restrictions.is_some() => false,
        Some(failed) => spec.has_settings_of(&failed.spec),
        None => spec.has_settings_of(&current.spec),
    };

    let mut history = if starts_update && let Some(history) = current.history_after_rollback(ended, spec) {
        history
    } else if is_repeated {
        current.earlier_versions().to_vec()
    } else {
        current.history_with(ended, spec)
    };

    // Nothing has protected the secrets of a base that was out of use. Without a base, a failed update pauses.
    if let Some(base) = history.iter().find(|kept| kept.ended == Ended::Completed).map(|base| &base.spec)
        && current.in_use(outcome.verdict).all(|used| used.task != base.task)
        && contents::check_stored(ctx, base).and_then(|()| objects::check_references(ctx, base)).is_err()
    {
        for kept in history.iter_mut().filter(|kept| kept.ended == Ended::Completed) {
            kept.ended = Ended::Replaced;
        }
    }
    history
}

/// Returns the state of the schedule that a spec has, or `None` if it has no valid schedule.
fn scheduled(ctx: &Context, current: Option<&Service>, spec: &ServiceSpec) -> Option<Scheduled> {
    // A newer release may have accepted a time zone that this release does not know.
    let is_active = current.is_some_and(|old| old.scheduled.is_some() && schedule::has_same_labels(&old.spec, spec));
    if !is_active && Schedule::check(None, spec) != Ok(true) {
        return None;
    }

    let unchanged = current.filter(|old| schedule::has_same_ticks(&old.spec, spec));
    let since_ms = unchanged.and_then(|old| old.scheduled.as_ref()).map_or(ctx.now.wall_ms, |old| old.since_ms);
    Some(Scheduled { since_ms, runs: Runs::default() })
}

/// Returns `true` if an update that keeps the task spec should retry a rollout that was paused or rolled back.
fn retries_rollout(ctx: &Context, current: &Service, spec: &ServiceSpec) -> bool {
    let verdict = ctx.intent.verdict(current);
    let is_deployed = ctx.deployment.as_ref().is_some_and(|deployment| spec.is_in_stack(&deployment.stack));
    let policy_changed = spec.update != current.spec.update || spec.rollback != current.spec.rollback;

    // After a rollback the tasks run another revision. Submitting the failed revision again is therefore a retry, no
    // matter what else changes.
    verdict.is_back() || (verdict.is_paused() && (is_deployed || spec.has_settings_of(&current.spec) || policy_changed))
}

/// Writes a service, and deletes the verdict on its previous rollout if a new rollout starts.
pub(super) fn write(ctx: &mut Context, mut service: Service) -> Result<Receipt, CommandError> {
    // Ports that were assigned automatically may no longer form ranges, and then need more space.
    if service.spec.endpoint.ports.len() > BASE_PORTS_MAX {
        service.spec.check()?;
    }

    reservations::check(ctx, &service)?;
    service.kept_secrets = kept_secrets(ctx, &service);
    service.keeps_restrictions = if ctx.intent.format() >= FORMAT_WITH_RESTRICTIONS {
        service.restrictions_beyond_base(ctx.intent.networks())
    } else {
        None
    };
    record_user(ctx, &mut service);
    while !service.changes.is_empty() && is_too_large(&service) {
        service.changes.drop_oldest();
    }
    // The history leaves no room for the claims of many routes in a service that also publishes many ports.
    while !service.https_ms.is_empty() && is_too_large(&service) {
        if service.history.pop().is_none() {
            return Err(HttpsError::TooLarge.into());
        }
    }

    check_format(ctx, StoredService::from(&service).format())?;
    if service.spec.task.gains_host_access(ctx.intent.service(&service.id).map(|previous| &previous.spec.task)) {
        check_format(ctx, FORMAT_WITH_HOST_ACCESS)?;
    }
    deployments::record_write(ctx, &service.spec)?;
    volumes::release_unneeded(ctx, &service);

    // No slot is ahead of the base after an automatic rollback, even if the same update is tried again.
    if ctx.intent.service(&service.id).is_some_and(|previous| previous.failed_update().is_some()) {
        let progress = ctx.intent.forget_completions(ctx.now.wall_ms, &service.id, None);
        ctx.publish_all(progress);
    }

    let previous = ctx.intent.service(&service.id);
    let obsolete_verdict = previous.filter(|previous| previous.rollout != service.rollout).map(verdict_key);

    // A resumed update is a new rollout, which must not roll back a version that has worked.
    let late_pause = Outcome { verdict: Verdict::Paused, has_worked: true };
    let keeps_proof = obsolete_verdict.is_some()
        && previous.is_some_and(|old| old.revision == service.revision && ctx.intent.outcome(old) == late_pause);

    let entry = ctx.intent.write_service(ctx.now.wall_ms, &service);
    ctx.publish(entry);
    delete_verdict(ctx, obsolete_verdict);
    if keeps_proof {
        let resumed = Outcome { verdict: Verdict::Progressing, ..late_pause };
        verdicts::write(ctx, &Ruling::new(service.id, service.rollout_id(), resumed));
    }
    Ok(Receipt::Service { id: service.id, version: service.version })
}

fn is_too_large(service: &Service) -> bool {
    extension::encode(&StoredService::from(service)).len() > VALUE_BYTES_MAX
}

/// Records who wrote a new version, and forgets the users of the versions that have left the history.
fn record_user(ctx: &Context, service: &mut Service) {
    let Service { users, history, version, .. } = service;
    users.retain(|version, _| history.iter().any(|kept| kept.version == *version));
    if let Some(user) = &ctx.user {
        users.insert(*version, user[..user.floor_char_boundary(USER_BYTES_MAX)].to_string());
    }

    // The history can fill the whole value, and it is more important than the users.
    while !service.users.is_empty() && is_too_large(service) {
        service.users.pop_first();
    }
}

/// Returns the services whose current spec, or the spec that a rollback would restore, matches `uses`.
pub(super) fn using(ctx: &Context, uses: impl Fn(&ServiceSpec) -> bool) -> impl Iterator<Item = &Service> {
    ctx.intent.services().filter(move |service| ctx.intent.in_use(service).any(&uses))
}

fn delete_verdict(ctx: &mut Context, key: Option<Key>) {
    if let Some(key) = key.filter(|key| !ctx.intent.versions(key).is_empty()) {
        let entry = ctx.intent.write(ctx.now.wall_ms, key, None);
        ctx.publish(entry);
    }
}

fn verdict_key(service: &Service) -> Key {
    Key::verdict(&service.id, service.rollout_id())
}
