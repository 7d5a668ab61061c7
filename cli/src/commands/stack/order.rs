//! Decides from the state of a service's dependencies whether the service may be deployed.

use shoal_compose::{Condition, Dependency};

use crate::commands::service::{Watch, progress};

/// The state of a service that has been deployed.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Observed {
    started: bool,
    healthy: bool,
    completed: bool,
    /// A task has failed or has no node, but the service may still recover.
    failing: bool,
    failed: bool,
}

impl Observed {
    pub(super) fn of(watch: &Watch) -> Self {
        let Some(latest) = &watch.progress else { return Self::default() };
        Self {
            started: latest.has_started,
            healthy: progress::has_all_tasks(latest) && !watch.has_failed(),
            completed: latest.has_completed,
            failing: watch.is_failing(),
            failed: watch.has_failed(),
        }
    }

    fn meets(self, condition: Condition) -> bool {
        match condition {
            Condition::Started => self.started,
            Condition::Healthy => self.healthy,
            Condition::Completed => self.completed,
        }
    }
}

/// Whether a service may be deployed.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Readiness<'a> {
    /// The service may be deployed, although these optional dependencies are failing.
    Ready { skipped: Vec<&'a str> },
    /// The service waits for this dependency, and possibly for others.
    Waiting(&'a Dependency),
    /// This required dependency will never meet its condition.
    Blocked(&'a Dependency),
}

/// Checks the dependencies of one service. `observed` returns the default for a service that is not deployed yet.
pub(super) fn readiness<'a>(dependencies: &'a [Dependency], observed: impl Fn(&str) -> Observed) -> Readiness<'a> {
    let mut skipped = Vec::new();
    let mut waiting = None;
    for dependency in dependencies {
        let state = observed(&dependency.service);
        if state.meets(dependency.condition) {
            continue;
        }

        if !dependency.required && (state.failing || state.failed) {
            skipped.push(dependency.service.as_str());
        } else if state.failed {
            return Readiness::Blocked(dependency);
        } else {
            waiting.get_or_insert(dependency);
        }
    }
    waiting.map_or(Readiness::Ready { skipped }, Readiness::Waiting)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn on(service: &str, condition: Condition, required: bool) -> Dependency {
        Dependency { service: service.to_owned(), condition, required }
    }

    fn observed(name: &str) -> Observed {
        let started = Observed { started: true, ..Observed::default() };
        match name {
            "starting" => started,
            "healthy" => Observed { healthy: true, ..started },
            "retrying" => Observed { failing: true, ..started },
            "failed" => Observed { failed: true, ..started },
            _ => Observed::default(),
        }
    }

    #[test]
    fn each_condition_waits_for_its_own_state() {
        for (service, condition, is_ready) in [
            ("absent", Condition::Started, false),
            ("starting", Condition::Started, true),
            ("retrying", Condition::Started, true),
            ("starting", Condition::Healthy, false),
            ("healthy", Condition::Healthy, true),
            ("healthy", Condition::Completed, false),
            ("retrying", Condition::Completed, false),
        ] {
            let list = [on(service, condition, true)];
            let expected = if is_ready { Readiness::Ready { skipped: vec![] } } else { Readiness::Waiting(&list[0]) };
            assert_eq!(readiness(&list, observed), expected);
        }
    }

    #[test]
    fn failed_dependency_blocks_while_others_are_awaited() {
        let list = [on("starting", Condition::Healthy, true), on("failed", Condition::Completed, true)];
        assert_eq!(readiness(&list, observed), Readiness::Blocked(&list[1]));
    }

    #[test]
    fn optional_dependency_is_awaited_until_it_fails() {
        let list = [on("starting", Condition::Healthy, false)];
        assert_eq!(readiness(&list, observed), Readiness::Waiting(&list[0]));

        let list = [on("retrying", Condition::Healthy, false), on("failed", Condition::Completed, false)];
        assert_eq!(readiness(&list, observed), Readiness::Ready { skipped: vec!["retrying", "failed"] });
    }
}
