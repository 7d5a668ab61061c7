//! Carries out the decisions of [`super::stop`] and [`super::start`], and reports the result.
//!
//! Slots are decided one at a time, because each decision must see the earlier starts and stops.

pub(super) mod drain;
mod launch;
mod starts;
pub(super) mod stops;

use self::starts::start_missing;
use self::stops::{replace_outdated, stop_guarded, stop_held, stop_unwanted};
use super::history::location::release_locations;
use super::history::retention::forget_finished;
use super::history::servers::watch_servers;
use super::outbox::Outbox;
use super::parts::Parts;
use super::turn::Turn;
use super::updates::rolling::{record_progress, report_given_up};

pub(crate) fn stop_and_start(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    // Stop before starting. For example, a writer that gives up its slot makes the slot's next task wait.
    stop_guarded(parts, turn, outbox);
    stop_held(parts, turn, outbox);
    stop_unwanted(parts, turn, outbox);
    replace_outdated(parts, turn, outbox);
    start_missing(parts, turn, outbox);
}

/// Reports and forgets. This follows the starts, so that it covers the new tasks and the slots that had to wait.
pub(crate) fn conclude(parts: &mut Parts, turn: &Turn<'_>, outbox: &mut Outbox) {
    let cluster = turn.cluster;
    let Parts { tasks, rivals, history, .. } = parts;
    watch_servers(turn, tasks);
    record_progress(cluster, tasks, outbox);
    rivals.confirmations.ask(turn, tasks, &rivals.single_writer, outbox);
    report_given_up(turn, history, outbox);
    history.start_failures.report(turn, tasks, outbox);
    history.restarts.report_attempts(turn, tasks, outbox);

    forget_finished(cluster, tasks, outbox);
    history.restarts.forget(turn, tasks);
    history.identities.forget(cluster);
    release_locations(turn, tasks, &history.restarts, outbox);
    history.failures.forget_failures(cluster, outbox);
}
