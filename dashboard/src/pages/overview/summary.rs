//! Computes the banner and the tiles of the overview. Only the list of problems makes any of them red or yellow.

use shoal_api::problems::{Problem, ProblemKind};

use crate::format::counted;
use crate::snapshot::{Service, Snapshot};
use crate::widgets::tone_of;

pub(super) struct Summary {
    pub(super) tone: &'static str,
    pub(super) headline: String,
    pub(super) tiles: [Tile; 3],
}

pub(super) struct Tile {
    pub(super) title: &'static str,
    pub(super) link: &'static str,
    pub(super) tone: &'static str,
    pub(super) good: u64,
    pub(super) total: u64,
    /// Explains the tone, or the difference between the two numbers.
    pub(super) note: Option<String>,
}

impl Tile {
    pub(super) fn percent(&self) -> u64 {
        100 * self.good.min(self.total) / self.total.max(1)
    }
}

impl Summary {
    pub(super) fn of(snapshot: &Snapshot) -> Self {
        let services: Vec<&Service> = snapshot.services.iter().filter(|service| !service.is_job).collect();
        let tasks = tasks_tile(&services);

        let most_urgent = snapshot.problems.iter().flat_map(Problem::with_effects).map(|problem| problem.kind).min();
        let headline = match snapshot.problems.len() {
            0 if tasks.good < tasks.total => "No problems".to_owned(),
            0 => "Everything is running".to_owned(),
            1 => "1 problem needs attention".to_owned(),
            count => format!("{} need attention", counted(count, "problem")),
        };
        Self { tone: tone(most_urgent), headline, tiles: [nodes_tile(snapshot), services_tile(&services), tasks] }
    }
}

fn tone(most_urgent: Option<ProblemKind>) -> &'static str {
    most_urgent.map_or("ok", tone_of)
}

fn note(count: u64, text: &str) -> Option<String> {
    (count > 0).then(|| format!("{count} {text}"))
}

fn nodes_tile(snapshot: &Snapshot) -> Tile {
    let nodes = &snapshot.nodes;
    let total = nodes.len() as u64;
    let good = nodes.iter().filter(|node| node.state.is_up()).count() as u64;
    let problems = || nodes.iter().filter_map(|node| node.problem);

    let note = note(total - good, "not up").or_else(|| note(problems().count() as u64, "with problems"));
    Tile { title: "Nodes up", link: "/nodes", tone: tone(problems().min()), good, total, note }
}

fn services_tile(services: &[&Service]) -> Tile {
    let total = services.len() as u64;
    let problems = || services.iter().filter_map(|service| service.problem);
    let affected = problems().count() as u64;
    let unchecked = services.iter().filter(|service| !service.is_checked).count() as u64;

    let note = note(affected, "with problems").or_else(|| note(unchecked, "not checked"));
    Tile { title: "Services OK", link: "/services", tone: tone(problems().min()), good: total - affected, total, note }
}

fn tasks_tile(services: &[&Service]) -> Tile {
    let total: u64 = services.iter().map(|service| service.wanted).sum();
    let missing: u64 = services.iter().map(|service| service.missing_tasks()).sum();
    let incomplete = services.iter().filter(|service| service.missing_tasks() > 0);

    let (tone, text) = match incomplete.filter_map(|service| service.problem).min() {
        Some(kind) => (tone_of(kind), "not running"),
        None if missing > 0 => ("info", "not running, as expected"),
        None => ("ok", ""),
    };
    Tile { title: "Tasks running", link: "/nodes", tone, good: total - missing, total, note: note(missing, text) }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::membership::member::MemberState;

    use super::*;
    use crate::snapshot::State;
    use crate::testing::{node, problem, service};
    use crate::widgets::Badge;

    fn snapshot(states: &[State], problems: Vec<Problem>) -> Snapshot {
        let mut snapshot = Snapshot {
            nodes: vec![node("node1", MemberState::Alive)],
            services: vec![service("web", states)],
            problems,
            ..Snapshot::default()
        };
        snapshot.assign_problems();
        snapshot
    }

    fn tones(summary: &Summary) -> [&str; 4] {
        [summary.tone, summary.tiles[0].tone, summary.tiles[1].tone, summary.tiles[2].tone]
    }

    #[test]
    fn nothing_is_red_or_yellow_without_a_problem() {
        use State::{Complete, GivenUp, Pending, Preparing, Restarting, Running, Starting, Stopping};
        for state in [GivenUp, Restarting, Pending, Preparing, Starting, Stopping, Running, Complete] {
            for states in [&[state][..], &[state, Running]] {
                let snapshot = snapshot(states, Vec::new());
                let summary = Summary::of(&snapshot);
                let is_complete = matches!(state, Running | Complete);
                assert_eq!(tones(&summary), ["ok", "ok", "ok", if is_complete { "ok" } else { "info" }], "{states:?}");
                assert_eq!(summary.headline == "Everything is running", is_complete, "{states:?}");

                let web = &snapshot.services[0];
                for badge in [Badge::of_service(web), Badge::of_task(web, &web.tasks[0])] {
                    assert!(!badge.needs_attention() && badge.text != "Down", "{states:?}: {}", badge.text);
                }
            }
        }
    }

    #[test]
    fn task_that_fails_its_clients_is_red() {
        let mut snapshot = snapshot(&[State::Running; 2], vec![problem(ProblemKind::RouteFailing, "web")]);
        let web = &mut snapshot.services[0];
        web.tasks[1].is_failing = true;
        assert_eq!([0, 1].map(|slot| Badge::of_task(web, &web.tasks[slot]).tone), ["ok", "bad"]);
    }

    #[test]
    fn problem_gives_its_colour_to_the_banner_the_tile_and_the_badge() {
        for (kind, subject, state, expected, text) in [
            (ProblemKind::ServiceDegraded, "web", State::Restarting, ["bad", "ok", "bad", "bad"], "Down"),
            (ProblemKind::RouteFailing, "web", State::Running, ["bad", "ok", "bad", "ok"], "Failing"),
            (ProblemKind::SecretOutdated, "web", State::Running, ["warn", "ok", "warn", "ok"], "Has problems"),
            (ProblemKind::PortClosed, "node1", State::Running, ["bad", "bad", "ok", "ok"], "Healthy"),
            (ProblemKind::NodeOutdated, "node1", State::Running, ["warn", "warn", "ok", "ok"], "Healthy"),
        ] {
            let snapshot = snapshot(&[state], vec![problem(kind, subject)]);
            assert_eq!(tones(&Summary::of(&snapshot)), expected, "{kind:?}");

            let badge = Badge::of_service(&snapshot.services[0]);
            assert_eq!([Badge::of_node(&snapshot.nodes[0]).tone, badge.tone], expected[1..3], "{kind:?}");
            assert_eq!(badge.text, text, "{kind:?}");
        }
    }

    #[test]
    fn service_without_evidence_is_not_called_healthy() {
        let mut snapshot = snapshot(&[State::Running], Vec::new());
        snapshot.services[0].has_health_check = false;
        snapshot.services[0].is_checked = false;
        assert_eq!(Summary::of(&snapshot).tiles[1].note.as_deref(), Some("1 not checked"));
        assert_eq!(Badge::of_service(&snapshot.services[0]).text, "Running, not checked");
    }
}
