//! The eight rules. They judge the [`Model`], and never ask a core what should run.
//!
//! If a rule seems to need an exception, first ask whether the product should change. Otherwise the exception is a
//! limit of a promise, and belongs in `docs/reference/promises.md`.

use std::collections::BTreeSet;

use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder};

use super::machines::Power;
use super::model::{Container, Harm, Life, Model, Readings};
use super::nodes::Nodes;
use super::requests::{History, Requests};
use super::shop::Service;
use crate::workload::Flaw;

/// How long a successor on another machine must work before clients know it, in microseconds.
const OVERLAP_US: u64 = 900_000;
/// How long machines can need to notice that they have lost or found each other.
const STEADY_US: u64 = 15_000_000;
/// How long a machine needs to be heard again after a silence.
const RETURN_US: u64 = 2_000_000;
const MINUTE_US: u64 = 60_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, clap::ValueEnum)]
pub enum Rule {
    /// Work that must not run twice never does, unless `failover now` was false
    OneWriter,
    /// A working task stops only for a reason of promise 16
    NoNeedlessStop,
    /// A slot starts an earlier release only after a rollback
    NoDowngrade,
    /// A rollback brings the right release, and changes nothing else
    ExactRollback,
    /// In a quiet cluster, exactly the requested tasks run, unless promise 1 lets them wait
    EverythingRuns,
    /// A manager refuses work only if a missing node could have changed the answer
    CautionHasReason,
    /// `shoal plan` names every task that a drain, a shutdown or a failure stops
    TrueForecast,
    /// A task never runs without data that its slot has written
    KeepsData,
}

impl Rule {
    pub fn name(self) -> String {
        clap::ValueEnum::to_possible_value(&self).map_or_default(|value| value.get_name().to_owned())
    }

    pub(super) fn broken<T>(self, subject: &'static str, text: String) -> Result<T, Harm> {
        Err(Harm { rule: self, subject, text })
    }
}

/// Rule 1, for a container whose process starts.
pub(super) fn one_writer(model: &Model, started: &Container) -> Result<(), Harm> {
    let service = started.service;
    if !service.is_exclusive() || (service == Service::Writer && model.machines.is_confirmation_false) {
        return Ok(());
    }

    match model.containers.values().find(|other| other.service == service && other.has_process()) {
        Some(other) => Rule::OneWriter.broken(service.short_name(), format!("{started} starts while {other} runs")),
        None => Ok(()),
    }
}

/// Rule 1, for a task of the scheduled job.
pub(super) fn one_run(model: &Model, started: &Container) -> Result<(), Harm> {
    let last = model.run;
    let ticks = model.now_us / MINUTE_US;
    let is_result_known = !last.is_interrupted && !(last.witnesses & model.machines.running()).is_empty();
    let is_repeated = if started.revision == last.revision { is_result_known } else { last.count >= ticks };
    let may_run_on_both_sides = model.machines.is_confirmation_false && !model.machines.cut_off.is_empty();
    if is_repeated && !may_run_on_both_sides {
        return Rule::OneWriter.broken(started.service.short_name(), format!("{started} repeats the run of a tick"));
    }
    Ok(())
}

/// The reasons of promise 16 for which a working task may stop.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stop {
    /// A command has removed its slot or its service.
    Unwanted,
    Succeeded,
    /// Its machine is drained or shuts down, and no successor can work first.
    Evacuated,
    /// Another machine could otherwise start a second writer.
    SecondWriter,
    /// It is the slot's turn in an update whose new task can start.
    Update,
}

/// Rule 2, for a working container that is stopped.
pub(super) fn no_needless_stop(model: &Model, stopped: &Container) -> Result<Stop, Harm> {
    let mut recent = model.machines.recent_requests(stopped.node, model.now_us);
    match recent.find_map(|requests| reason_to_stop(model, requests, stopped)) {
        Some(reason) => Ok(reason),
        None => Rule::NoNeedlessStop.broken(stopped.service.short_name(), format!("{stopped} works, and is stopped")),
    }
}

fn reason_to_stop(model: &Model, requests: &Requests, stopped: &Container) -> Option<Stop> {
    let Container { node, service, .. } = *stopped;
    let history = requests.of(service);
    if !is_wanted(history, stopped) {
        return Some(Stop::Unwanted);
    }
    if model.working(service, model.machines.side(node)).any(|other| succeeds(model, other, stopped)) {
        return Some(Stop::Succeeded);
    }
    if evacuated(model, requests).contains(node) && !can_hand_over(model, requests, stopped) {
        return Some(Stop::Evacuated);
    }

    let risks_second_writer = match service {
        Service::Ledger => model.machines.lacked_majority(node, model.now_us),
        Service::Writer => model.machines.was_outnumbered(node, model.now_us),
        _ => false,
    };
    if risks_second_writer {
        return Some(Stop::SecondWriter);
    }

    let is_outdated = stopped.contents != history.current.contents || history.may_roll_back(service);
    let is_replaced = is_outdated && !history.current.has_typo && service.order() == UpdateOrder::StopFirst;
    (is_replaced && is_turn_of(model, requests, stopped)).then_some(Stop::Update)
}

fn is_wanted(history: &History, container: &Container) -> bool {
    let has_slot = container.service == Service::Agent || container.slot <= history.current.replicas;
    has_slot && container.contents.release.number >= history.created_with
}

fn succeeds(model: &Model, successor: &Container, stopped: &Container) -> bool {
    // No overlap is needed if the successor has replaced a task on its own machine, or if the stopped task is too new
    // for clients to know it.
    let is_replaced = |other: &Container| {
        (other.slot(), other.node, other.life) == (successor.slot(), successor.node, Life::Stopping)
    };
    let is_known_to_clients = successor.node == stopped.node
        || model.now_us >= successor.since_us + OVERLAP_US
        || model.now_us < stopped.since_us + OVERLAP_US
        || model.containers.values().any(is_replaced);
    successor.slot == stopped.slot && is_known_to_clients && !successor.is_rival
}

/// Returns `true` if a new container duplicates a task that must stay, because its machine is silent only for a
/// moment.
pub(super) fn is_rival(model: &Model, created: &Container) -> bool {
    let staying = model.machines.side(created.node) - evacuated(model, model.machines.requests(created.node));
    model.working(created.service, staying).any(|other| {
        // A machine that boots cannot tell a short silence from a failure.
        let is_silent = model.machines.is_silent(other.node, model.now_us.saturating_sub(RETURN_US))
            && !model.machines.has_booted_since_silence_of(created.node, other.node);
        (other.slot, other.contents) == (created.slot, created.contents) && is_silent
    })
}

/// Returns `true` if every machine has had time to notice which machines it reaches.
pub(super) fn is_steady(model: &Model) -> bool {
    model.now_us >= model.machines.changed_us + STEADY_US
}

fn evacuated(model: &Model, requests: &Requests) -> Nodes {
    requests.drained | model.machines.with_power(Power::ShuttingDown)
}

/// Returns `true` if another machine could have run a successor before this container stops.
fn can_hand_over(model: &Model, requests: &Requests, stopped: &Container) -> bool {
    let side = model.machines.side(stopped.node);
    stopped.service.overlaps_in_moves()
        && !requests.of(stopped.service).may_fail()
        && is_steady(model)
        && required_tasks(model, side, stopped.service) > 0
}

/// Returns `true` if the update has no other slot down. All services update one slot at a time, on each group of
/// machines that know each other's progress.
fn is_turn_of(model: &Model, requests: &Requests, stopped: &Container) -> bool {
    let service = stopped.service;
    let ignores_failures = service.failure_action() == FailureAction::Continue && requests.of(service).may_fail();
    if ignores_failures || !is_steady(model) {
        return true;
    }

    let active = model.machines.side(stopped.node) - evacuated(model, requests);
    let mut down = model.updating.iter().filter(|(_, node)| active.contains(**node));
    !down.any(|((other, slot), _)| *other == service && *slot != stopped.slot)
}

/// Rule 3, for a new container. An automatic rollback may still explain a violation.
pub(super) fn no_downgrade(model: &Model, created: &Container) -> Result<(), Harm> {
    let service = created.service;
    let release = created.contents.release;
    let Some(&(reached, witnesses)) = model.progress.get(&created.slot()) else { return Ok(()) };
    let is_reachable = |node: usize| node == created.node || !model.machines.is_silent(node, model.now_us);
    let is_known = (witnesses & model.machines.side(created.node)).iter().any(is_reachable);
    if release.number >= reached.release.number || !is_known {
        return Ok(());
    }

    let mut recent = model.machines.recent_requests(created.node, model.now_us);
    let is_requested = recent.any(|requests| {
        let history = requests.of(service);
        // The operator has given up the contents that this slot ran, and they have left no data. The slot joins the
        // replicas that still run the last release that worked.
        let starts_over = service.is_stateless() && reached != history.current.contents;
        history.current.contents.release == release
            || (starts_over && history.last_working().contents.release == release)
    });
    if is_requested {
        return Ok(());
    }
    Rule::NoDowngrade.broken(service.short_name(), format!("{created} starts, but {reached} has run there"))
}

/// Rule 3, for the slots that a restore would start.
pub(super) fn no_downgrade_by_restore(model: &Model, manager: usize, readings: &Readings) -> Result<(), Harm> {
    let side = model.machines.side(manager);
    for (service, saved) in &readings.backed_up {
        let release = model.machines.requests(manager).of(*service).current.contents.release;
        if model.is_judged(*service) && has_completed(model, side, *service) && saved.number < release.number {
            let name = service.name();
            let text = format!("all tasks of {name} run release {release}, but a backup would restore release {saved}");
            return Rule::NoDowngrade.broken("backup", text);
        }
    }
    Ok(())
}

/// Rule 4, for an update that shoal has rolled back by itself.
pub(super) fn rollback_has_reason(history: &History, service: Service) -> Result<(), Harm> {
    if history.may_roll_back(service) {
        return Ok(());
    }
    let text = format!("{} is rolled back from {}", service.name(), history.current.contents);
    Rule::ExactRollback.broken(service.short_name(), text)
}

/// Returns the requests of a side, on which all machines know the same.
fn requests_of(model: &Model, side: Nodes) -> &Requests {
    model.machines.requests(side.iter().next().expect("a side has a machine"))
}

/// Returns how many tasks of a service a side must run if its release works. By promise 1, the others may wait.
fn required_tasks(model: &Model, side: Nodes, service: Service) -> usize {
    let machines = &model.machines;
    let requests = requests_of(model, side);
    let active = side - evacuated(model, requests);
    let has_majority = side.iter().all(|node| machines.has_majority(node));
    let has_authority = has_majority || side.iter().any(|node| machines.is_confirmed(node));
    let has_manager = !(side & machines.managers()).is_empty();

    let eligible = match service {
        Service::Agent => return active.len(),
        Service::Db | Service::Queue | Service::Wiki => {
            active & model.data_nodes.get(&service).copied().into_iter().collect()
        }
        Service::Web | Service::Cache if has_majority || has_manager => active,
        Service::Writer | Service::Uploads if has_authority => active & machines.counting(),
        Service::Ledger if has_majority => active,
        Service::Report if has_authority && has_manager => return active.len().min(1),
        _ => Nodes::NONE,
    };
    if eligible.is_empty() { 0 } else { requests.of(service).current.replicas as usize }
}

/// Returns `true` if all slots of a service work on this side, with the requested contents.
pub(super) fn has_completed(model: &Model, side: Nodes, service: Service) -> bool {
    let current = requests_of(model, side).of(service).current;
    let slots =
        if service == Service::Agent { required_tasks(model, side, service) } else { current.replicas as usize };
    let count = model.working(service, side).count();
    count > 0 && count == slots && model.working(service, side).all(|it| it.contents == current.contents)
}

/// Rule 5, for a service on one side of a quiet cluster. After a rollback, this is also rule 4.
pub(super) fn everything_runs(model: &Model, side: Nodes, service: Service) -> Result<(), Harm> {
    let has_manager = !(side & model.machines.managers()).is_empty();
    let required = required_tasks(model, side, service);
    if service == Service::Report {
        if required > 0 && model.run.started_us < model.event_us {
            return Rule::EverythingRuns.broken(service.short_name(), format!("{} no longer runs", service.name()));
        }
        return Ok(());
    }

    let requests = requests_of(model, side);
    let history = requests.of(service);
    let target = history.current.contents;
    let working: Vec<&Container> = model.working(service, side).collect();

    let mut slots = BTreeSet::new();
    let all = model.containers.values().filter(|it| it.service == service && side.contains(it.node));
    for container in all.filter(|it| matches!(it.life, Life::Working | Life::Failing)) {
        let is_duplicate = container.life == Life::Working && !slots.insert(container.slot);
        let must_leave = requests.drained.contains(container.node) && has_manager && !history.may_fail();
        if !is_wanted(history, container) || must_leave || is_duplicate {
            return Rule::EverythingRuns.broken(service.short_name(), format!("{container} runs, but should not"));
        }
    }

    let required = required.saturating_sub(slots_lost_to_update(model, history, service, required));
    if working.len() < required {
        let text = format!("{} tasks of {} work on {side}, instead of {required}", working.len(), service.name());
        return Rule::EverythingRuns.broken(service.short_name(), text);
    }

    // An update waits for its slots, and only a manager decides about it.
    if required == 0 || !has_manager {
        return Ok(());
    }
    let outdated = working.iter().find(|container| container.contents != target);
    if history.may_roll_back(service) && target.release.flaw == Some(Flaw::Exit) && decides(model, side) {
        return Rule::EverythingRuns.broken(service.short_name(), format!("{} stays on {target}", service.name()));
    }
    if history.is_canary_waiting {
        return canary_holds_back(history, service, &working);
    }
    match outdated {
        Some(container) if !history.may_fail() => {
            Rule::EverythingRuns.broken(service.short_name(), format!("{container} runs instead of {target}"))
        }
        _ => Ok(()),
    }
}

/// Returns how many of the required slots a failing update may leave without a working task.
fn slots_lost_to_update(model: &Model, history: &History, service: Service, required: usize) -> usize {
    if history.current.has_typo {
        // Tasks that run must stay, by rule 2. No new task can start.
        return required;
    }
    if !history.current.contents.release.always_fails() {
        return 0;
    }
    if service.failure_action() == FailureAction::Continue || history.was_empty {
        return required;
    }

    // By rule 3, a slot that an earlier update has reached cannot return to the last release that worked.
    let last_working = history.last_working().contents.release.number;
    let reached =
        model.progress.iter().filter(|((other, _), (ran, _))| *other == service && ran.release.number > last_working);
    reached.count().max(1)
}

/// Returns `true` if a side must roll back a failed update, whichever manager has started it.
fn decides(model: &Model, side: Nodes) -> bool {
    side.iter().all(|node| model.machines.has_majority(node))
}

/// Rules 2 and 5, for a canary: it runs, and one task keeps the old contents, unless it is the only task.
fn canary_holds_back(history: &History, service: Service, working: &[&Container]) -> Result<(), Harm> {
    let target = history.current.contents;
    if working.len() > 1 && working.iter().all(|container| container.contents == target) {
        let text = format!("all tasks of {} run {target}, which nobody has promoted", service.name());
        return Rule::NoNeedlessStop.broken(service.short_name(), text);
    }
    if !history.may_fail() && working.iter().all(|container| container.contents != target) {
        return Rule::EverythingRuns.broken(service.short_name(), format!("no canary runs {target}"));
    }
    Ok(())
}

/// Rule 6, for the backups and the clean-up of a manager in a quiet cluster.
pub(super) fn caution_has_reason(model: &Model, manager: usize, readings: &Readings) -> [Result<(), Harm>; 2] {
    let machines = &model.machines;
    let has_majority = machines.has_majority(manager);
    let has_all_managers = (machines.missing(manager) & machines.managers()).is_empty();
    let may_back_up = has_majority || has_all_managers || machines.is_confirmed(manager);
    // A daemon that has never had a majority may have started from a disk that was restored.
    let may_clean_up =
        has_majority || (has_all_managers && machines.had_majority(manager)) || machines.is_confirmed_recently(manager);

    [("backup", may_back_up, &readings.backup_refusal), ("clean-up", may_clean_up, &readings.clean_up_refusal)].map(
        |(work, is_safe, refusal)| match refusal {
            Some(reason) if is_safe => {
                Rule::CautionHasReason.broken(work, format!("node{manager} refuses the {work}: {reason}"))
            }
            _ => Ok(()),
        },
    )
}

/// Rule 7, for a working container that is lost, or is stopped by anything but an update.
pub(super) fn true_forecast(model: &Model, stopped: &Container) -> Result<(), Harm> {
    let Some(forecast) = model.forecast.as_ref().filter(|_| model.is_judged(stopped.service)) else { return Ok(()) };
    if forecast.side.contains(stopped.node) && !forecast.slots.contains(&stopped.slot()) {
        let text = format!("{stopped} stops, but `shoal plan` has not named it");
        return Rule::TrueForecast.broken(stopped.service.short_name(), text);
    }
    Ok(())
}

/// Rule 8, for a container whose process starts.
///
/// The product allows a start without the data in these cases, none of which a sequence contains:
///
/// - The operator has used `volume place --force`, `volume rm --force` or `shoal.rebalance=on`.
/// - The machine loses power or is cut off before its claim has reached another node.
/// - A service with several replicas has only anonymous volumes.
/// - The cluster uses format 18, which has claims only for named volumes.
pub(super) fn keeps_data(model: &Model, started: &Container) -> Result<(), Harm> {
    match model.data_nodes.get(&started.service) {
        Some(node) if *node != started.node => {
            let text = format!("{started} starts without its data, which is on node{node}");
            Rule::KeepsData.broken(started.service.short_name(), text)
        }
        _ => Ok(()),
    }
}
