//! Finds the problems of an upgrade that was not completed.

use shoal_api::problems::{Problem, ProblemKind};
use shoal_cluster::Views;
use shoal_cluster::intent::format::Upgrade;
use shoal_cluster::membership::member::Member;

use super::{Fix, problem};
use crate::describe::upgrade::{is_held_back, is_rejected, runs_recorded_release};

/// How long a hold may last before it counts as forgotten.
const HOLD_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// Reports a hold that was probably forgotten. A cluster that is still held cannot upgrade node by node again.
pub(super) fn held_format(views: &Views, now_ms: u64) -> Option<Problem> {
    let Upgrade { in_force, possible, held_ms, .. } = views.upgrade;
    // A node that has just joined does not know the releases of all members yet.
    if !views.settled || !is_held_back(&views.upgrade) || now_ms.saturating_sub(held_ms?) < HOLD_MS_MAX {
        return None;
    }

    let summary = format!("The cluster has been held at format {in_force} for more than a week");
    let cause = format!("All nodes support format {possible}, which the next rolling upgrade needs.");
    let advice = "Finish the upgrade. After that, no node can be downgraded:";
    Some(problem(ProblemKind::FormatHeld, "cluster", &summary, &cause, Fix::new(advice, "shoal upgrade --finish")))
}

/// Reports a member that is up, but cannot read the cluster's format.
pub(super) fn outdated(views: &Views, member: &Member) -> Option<Problem> {
    let in_force = views.upgrade.in_force;
    if member.meta.wire_version >= in_force || !runs_recorded_release(views, member) {
        return None;
    }

    let name = member.meta.name.as_str();
    let effect = if is_rejected(&views.upgrade, member) {
        "it cannot connect to the upgraded nodes"
    } else {
        "it keeps its current tasks but gets no new tasks"
    };
    let cause = format!(
        "{name} runs {} and needs a release that reads format {in_force}: {effect} until it is upgraded",
        member.meta.software
    );
    let fix = Fix::new("Install the current release on that node. List all nodes that are behind:", "shoal upgrade");
    Some(problem(ProblemKind::NodeOutdated, name, &format!("Node {name} needs an upgrade"), &cause, fix))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};
    use shoal_engine::testing::cluster::{NOW_MS, views};

    use super::super::nodes;
    use super::*;

    /// Returns the problem of a cluster whose hold is a week old, after a change to that situation.
    fn held(change: impl FnOnce(&mut Upgrade)) -> Option<Problem> {
        let upgrade = Upgrade {
            in_force: FORMAT_OLDEST,
            stored: FORMAT_OLDEST,
            possible: FORMAT,
            held: Some(FORMAT_OLDEST),
            held_ms: Some(NOW_MS - HOLD_MS_MAX),
            ..Upgrade::default()
        };
        let mut views = Views { upgrade, settled: true, ..views() };
        change(&mut views.upgrade);
        held_format(&views, NOW_MS)
    }

    #[test]
    fn hold_becomes_a_warning_after_a_week() {
        let problem = held(|_| {}).unwrap();
        assert_eq!(problem.command, "shoal upgrade --finish");
        assert!(!problem.kind.is_critical());

        assert_eq!(held(|upgrade| upgrade.held = Some(16)), Some(problem));
        assert_eq!(held(|upgrade| upgrade.held_ms = Some(NOW_MS - HOLD_MS_MAX + 1)), None);
        assert_eq!(held(|upgrade| upgrade.held_ms = Some(NOW_MS + 2 * HOLD_MS_MAX)), None);
    }

    #[test]
    fn hold_without_an_effect_is_no_problem() {
        assert_eq!(held(|upgrade| upgrade.held = None), None);
        assert_eq!(held(|upgrade| upgrade.held = Some(FORMAT)), None);
        assert_eq!(held(|upgrade| upgrade.in_force = FORMAT), None);
        for possible in [17, FORMAT_OLDEST] {
            assert_eq!(held(|upgrade| (upgrade.held, upgrade.possible) = (Some(16), possible)), None);
        }
    }

    /// Returns views in which the members have these formats. The third member is down.
    fn with_formats(stored: u16, formats: [u16; 3]) -> Views {
        let upgrade = Upgrade { in_force: stored.max(FORMAT_OLDEST), stored, ..Upgrade::default() };
        let mut views = Views { upgrade, settled: true, ..views() };
        for (member, format) in views.members.iter_mut().zip(formats) {
            Arc::make_mut(&mut member.meta).wire_version = format;
        }
        views
    }

    fn of_member(views: &Views, name: &str) -> Vec<Problem> {
        nodes::all(views).into_iter().filter(|problem| problem.subject == name).collect()
    }

    #[test]
    fn rejected_node_is_down_and_needs_an_upgrade() {
        for (stored, format, needs_upgrade) in [
            (FORMAT_OLDEST, 17, true),
            (16, FORMAT_OLDEST, true),
            (FORMAT_OLDEST, FORMAT_OLDEST, false),
            (FORMAT, FORMAT_OLDEST, false),
            (16, FORMAT, false),
        ] {
            let problems = of_member(&with_formats(stored, [FORMAT, FORMAT, format]), "node-c");
            let [problem] = problems.as_slice() else { panic!("{problems:?}") };
            assert_eq!(problem.kind, ProblemKind::NodeDown);
            assert_eq!(problem.cause.contains("until it runs the same release"), needs_upgrade, "{problem:?}");
            assert_eq!(problem.advice.starts_with("Upgrade and start shoal"), needs_upgrade, "{problem:?}");
        }
    }

    #[test]
    fn stale_record_after_a_full_stop_is_no_problem() {
        for (format, other) in [(1, 1), (17, 17), (17, FORMAT_OLDEST), (FORMAT_OLDEST, FORMAT_OLDEST)] {
            let mut views = with_formats(format.min(16), [FORMAT, format, other]);
            views.members[2].state = views.members[0].state;
            assert_eq!(of_member(&views, "node-b"), []);
        }
    }

    #[test]
    fn outdated_node_that_is_up_is_reported() {
        let problems = of_member(&with_formats(FORMAT, [FORMAT, FORMAT_OLDEST, FORMAT]), "node-b");
        assert!(problems[0].cause.contains("gets no new tasks"), "{problems:?}");

        let mut views = with_formats(FORMAT_OLDEST, [FORMAT, 17, FORMAT_OLDEST]);
        views.members[2].state = views.members[0].state;
        let problems = of_member(&views, "node-b");
        assert!(problems[0].cause.contains("cannot connect to the upgraded nodes"), "{problems:?}");
    }
}
