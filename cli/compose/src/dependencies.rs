//! Reads the `depends_on` keys, which order a deployment.
//!
//! `docker stack` ignores the short syntax, so existing files list dependencies that can never be met. They only set
//! an order, and are dropped with a warning. A dependency on health or completion guards its service, so it is an
//! error if it cannot be met. See `docs/guides/stacks.md#deployment-order`.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{ServiceSpec, TaskSpecRestartPolicyConditionEnum as Restart};
use shoal_cluster::intent::model::schedule::SCHEDULE_LABEL;

use super::ReadContext;
use super::tree::{self, ComposeError, Located, invalid};

/// The dependencies of each service, by its name in the cluster. They contain no cycle.
pub type Dependencies = BTreeMap<String, Vec<Dependency>>;

/// A service that must meet a condition before another service is deployed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    /// The name in the cluster.
    pub service: String,
    pub condition: Condition,
    /// If `false`, the dependent service is also deployed when this service fails.
    pub required: bool,
}

impl Dependency {
    /// Returns `true` if the dependent service must not be deployed unless this service is healthy or has completed.
    pub fn is_guard(&self) -> bool {
        self.required && self.condition != Condition::Started
    }
}

/// The `condition` of a dependency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    Started,
    Healthy,
    Completed,
}

impl Condition {
    /// Returns the condition as it is written in a Compose file.
    pub fn word(self) -> &'static str {
        match self {
            Self::Started => "service_started",
            Self::Healthy => "service_healthy",
            Self::Completed => "service_completed_successfully",
        }
    }
}

/// Returns `true` for a job that runs on a schedule, instead of when it is created or updated.
pub fn is_scheduled(spec: &ServiceSpec) -> bool {
    is_job(spec) && spec.labels.as_ref().is_some_and(|labels| labels.contains_key(SCHEDULE_LABEL))
}

/// Reads the dependencies of all services. `entries` is the `services` section, and `specs` are its services.
pub(super) fn read(
    entries: &[(&str, Located<'_>)],
    specs: &[ServiceSpec],
    context: &ReadContext<'_>,
    warnings: &mut Vec<String>,
) -> Result<Dependencies, ComposeError> {
    let specs: BTreeMap<&str, &ServiceSpec> =
        specs.iter().filter_map(|spec| Some((spec.name.as_deref()?, spec))).collect();

    let mut dependencies = Dependencies::new();
    let mut errors = Vec::new();
    for (name, at) in entries {
        let mut warn = |text: String| warnings.push(format!("service {name}: `depends_on` {text}"));
        let Some(at) = at.get("depends_on") else { continue };

        for dependency in declared(&at, &mut warn, &mut errors) {
            let scoped = context.scoped(&dependency.service);
            let target = specs.get(scoped.as_str()).copied();
            let other = &dependency.service;

            match obstacle(dependency.condition, target) {
                Some(why) if dependency.is_guard() => {
                    errors.push(invalid(&at, format!("cannot wait for {other}: {why}, or add `required: false`")));
                }
                Some(why) if dependency.required => warn(format!("{other} is ignored: {why}")),
                Some(_) => {}
                None if target.is_some_and(has_no_replicas) => {
                    warn(format!("{other} is ignored: that service has 0 replicas"));
                }
                None => {
                    if let Some(caveat) = target.and_then(|target| caveat(dependency.condition, target)) {
                        warn(format!("{other} {caveat}"));
                    }
                    let dependency = Dependency { service: scoped, ..dependency };
                    dependencies.entry(context.scoped(name)).or_default().push(dependency);
                }
            }
        }
    }

    // The weak dependencies go first, so that a migration keeps its place if it also lists the application.
    for (name, target) in break_cycles(&mut dependencies, |dependency| !dependency.is_guard()) {
        warnings.push(format!("service {name}: `depends_on` {target} is ignored: it is part of a cycle"));
    }
    for (name, target) in break_cycles(&mut dependencies, |_| true) {
        let reason = format!("{name} waits for {target} in a cycle: remove one dependency of the cycle");
        errors.push(ComposeError::Value { path: "depends_on".to_owned(), reason });
    }

    tree::combine(errors)?;
    Ok(dependencies)
}

/// Gives each service whose completion is awaited the restart policy of Compose, unless it has a condition of its own.
/// By default, it would run again after each exit.
pub(super) fn run_awaited_once(dependencies: &Dependencies, specs: &mut [ServiceSpec]) {
    let completions = dependencies.values().flatten().filter(|dependency| dependency.condition == Condition::Completed);
    let awaited: BTreeSet<&String> = completions.map(|dependency| &dependency.service).collect();

    for spec in specs {
        if spec.name.as_ref().is_some_and(|name| awaited.contains(name)) && !is_job(spec) {
            let task = spec.task_template.get_or_insert_default();
            // A delay or a number of attempts asks for another attempt after a failure.
            let default = if task.restart_policy.is_some() { Restart::ON_FAILURE } else { Restart::NONE };
            task.restart_policy.get_or_insert_default().condition.get_or_insert(default);
        }
    }
}

/// Returns the dependencies in the short or the long syntax, with the service names of the file.
fn declared(at: &Located<'_>, warn: &mut impl FnMut(String), errors: &mut Vec<ComposeError>) -> Vec<Dependency> {
    let started = |service: String| Dependency { service, condition: Condition::Started, required: true };
    let Ok(entries) = at.entries() else {
        let names = at.texts().unwrap_or_else(|error| {
            errors.push(error);
            Vec::new()
        });
        return BTreeSet::from_iter(names).into_iter().map(started).collect();
    };

    let mut dependencies = Vec::new();
    for (name, at) in entries {
        let mut dependency = started(name.to_owned());
        tree::each(&at, errors, |key, at| read_option(key, &at, &mut dependency));
        if at.get("restart").is_some_and(|restart| restart.boolean() == Ok(true)) {
            warn(format!("{name} does not restart this service: use `shoal service restart`"));
        }
        dependencies.push(dependency);
    }
    dependencies
}

fn read_option(key: &str, at: &Located<'_>, dependency: &mut Dependency) -> Result<(), ComposeError> {
    match key {
        "condition" => {
            let text = at.text()?;
            let all = [Condition::Started, Condition::Healthy, Condition::Completed];
            let found = all.into_iter().find(|condition| condition.word() == text);
            dependency.condition =
                found.ok_or_else(|| invalid(at, format!("expected one of {}", all.map(Condition::word).join(", "))))?;
        }
        "required" => dependency.required = at.boolean()?,
        "restart" => {
            at.boolean()?;
        }
        _ => return Err(at.unknown()),
    }
    Ok(())
}

/// Returns the reason why a service can never meet a condition, and the remedy.
fn obstacle(condition: Condition, target: Option<&ServiceSpec>) -> Option<&'static str> {
    let Some(target) = target else {
        return Some("the files declare no such service, or its profile is not selected. Add the service");
    };
    if is_scheduled(target) {
        return Some("a deployment does not wait for a scheduled job. Remove the dependency");
    }

    match condition {
        Condition::Healthy if health_test(target) == Some("NONE") => {
            Some("its health check is disabled. Use the condition service_started")
        }
        Condition::Completed if restart_condition(target) == Some(Restart::ANY) => {
            Some("it is always restarted and never completes. Give it `restart: on-failure`")
        }
        Condition::Started | Condition::Healthy | Condition::Completed => None,
    }
}

/// Describes how a service meets a condition, if its file does not make that clear.
fn caveat(condition: Condition, target: &ServiceSpec) -> Option<&'static str> {
    match condition {
        Condition::Healthy if health_test(target).is_none() => {
            Some("has no `healthcheck`: unless its image has a health check, it is healthy as soon as it runs")
        }
        Condition::Started | Condition::Healthy | Condition::Completed => None,
    }
}

/// Returns the first word of a service's health check, which is its kind.
fn health_test(spec: &ServiceSpec) -> Option<&str> {
    let container = spec.task_template.as_ref()?.container_spec.as_ref()?;
    container.healthcheck.as_ref()?.test.as_ref()?.first().map(String::as_str)
}

fn restart_condition(spec: &ServiceSpec) -> Option<Restart> {
    spec.task_template.as_ref()?.restart_policy.as_ref()?.condition
}

pub(super) fn is_job(spec: &ServiceSpec) -> bool {
    spec.mode.as_ref().is_some_and(|mode| mode.replicated_job.is_some() || mode.global_job.is_some())
}

fn has_no_replicas(spec: &ServiceSpec) -> bool {
    let Some(mode) = &spec.mode else { return false };
    let replicas = mode.replicated.as_ref().and_then(|replicated| replicated.replicas);
    let completions = mode.replicated_job.as_ref().and_then(|job| job.total_completions);
    replicas.or(completions) == Some(0)
}

/// Drops each dependency that is part of a cycle and matches. Returns the services at both ends of each.
fn break_cycles(dependencies: &mut Dependencies, matches: impl Fn(&Dependency) -> bool) -> Vec<(String, String)> {
    let mut dropped = Vec::new();
    let before = dependencies.clone();
    let mut reachable: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();

    for (name, list) in dependencies.iter_mut() {
        list.retain(|dependency| {
            let target = &dependency.service;
            let reached = reachable.entry(target.clone()).or_insert_with(|| reachable_from(target, &before));
            let is_dropped = matches(dependency) && reached.contains(name.as_str());
            if is_dropped {
                dropped.push((name.clone(), target.clone()));
            }
            !is_dropped
        });
    }
    dependencies.retain(|_, list| !list.is_empty());
    dropped
}

/// Returns the services that a service depends on, directly or indirectly.
fn reachable_from<'a>(start: &str, dependencies: &'a Dependencies) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut open: Vec<&Dependency> = dependencies.get(start).into_iter().flatten().collect();
    while let Some(dependency) = open.pop() {
        if reached.insert(dependency.service.as_str()) {
            open.extend(dependencies.get(&dependency.service).into_iter().flatten());
        }
    }
    reached
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stack(files: &[&str]) -> Result<crate::Stack, ComposeError> {
        let context = ReadContext {
            build: false,
            profiles: &[],
            stack: "s",
            folder: std::path::Path::new("/"),
            variables: &|_| None,
            read: &|_, _| Err(std::io::ErrorKind::NotFound.into()),
            check: &|_| Ok(()),
        };
        let texts: Vec<String> = files.iter().map(|services| format!("services: {{ {services} }}")).collect();
        crate::read(&texts, &context)
    }

    /// Returns one line for each dependency of the services in these files, and the warnings.
    fn read(files: &[&str]) -> (Vec<String>, Vec<String>) {
        let stack = stack(files).unwrap();
        let mut lines = Vec::new();
        for (name, list) in &stack.dependencies {
            for Dependency { service, condition, required } in list {
                lines.push(format!("{name} {service} {condition:?}{}", if *required { "" } else { " optional" }));
            }
        }
        (lines, stack.warnings)
    }

    #[test]
    fn short_and_long_syntax_are_merged() {
        let base = "a: { image: i, depends_on: [b, c] }, b: { image: i }, c: { image: i, restart: 'no' }";
        let over = "a: { depends_on: { c: { condition: service_completed_successfully, required: false } } }";
        assert_eq!(read(&[base]).0, ["s_a s_b Started", "s_a s_c Started"]);

        let (lines, warnings) = read(&[base, over]);
        assert_eq!(lines, ["s_a s_b Started", "s_a s_c Completed optional"]);
        assert!(warnings.is_empty(), "{warnings:?}");
    }

    #[test]
    fn questionable_dependencies_only_warn() {
        let healthy = "{ b: { condition: service_healthy } }";
        let scheduled = "deploy: { mode: replicated-job, labels: { shoal.schedule: '@daily' } }";
        for (depends_on, target, kept, warning) in [
            ("[gone]", "init: true", None, "no such service"),
            ("[a]", "init: true", None, "cycle"),
            ("[b]", "scale: 0", None, "0 replicas"),
            ("[b]", scheduled, None, "scheduled job"),
            ("{ b: { restart: true } }", "init: true", Some("Started"), "shoal service restart"),
            (healthy, "init: true", Some("Healthy"), "no `healthcheck`"),
        ] {
            let file = format!("a: {{ image: i, depends_on: {depends_on} }}, b: {{ image: i, {target} }}");
            let (lines, warnings) = read(&[&file]);
            assert_eq!(lines, Vec::from_iter(kept.map(|condition| format!("s_a s_b {condition}"))), "{file}");
            assert!(warnings.len() == 1 && warnings[0].contains(warning), "{file}: {warnings:?}");
        }
    }

    #[test]
    fn awaited_service_is_not_restarted_after_its_work() {
        for (keys, expected) in [
            ("init: true", Some(Restart::NONE)),
            ("restart: on-failure", Some(Restart::ON_FAILURE)),
            ("deploy: { restart_policy: { max_attempts: 3 } }", Some(Restart::ON_FAILURE)),
            ("deploy: { mode: replicated-job }", None),
        ] {
            let awaits = "depends_on: { b: { condition: service_completed_successfully } }";
            let stack = stack(&[&format!("a: {{ image: i, {awaits} }}, b: {{ image: i, {keys} }}")]).unwrap();
            assert_eq!(stack.services.iter().map(restart_condition).collect::<Vec<_>>(), [None, expected], "{keys}");
            assert!(stack.warnings.is_empty(), "{keys}");
        }
    }

    #[test]
    fn guards_that_cannot_apply_fail() {
        let healthy = "{ b: { condition: service_healthy } }";
        let completed = "{ b: { condition: service_completed_successfully } }";
        for (depends_on, target, expected) in [
            ("{ gone: { condition: service_healthy } }", "init: true", "no such service"),
            (healthy, "profiles: [x]", "profile is not selected"),
            (healthy, "healthcheck: { disable: true }", "is disabled"),
            (healthy, "depends_on: { a: { condition: service_healthy } }", "cycle"),
            (completed, "restart: always", "never completes"),
            (completed, "deploy: { mode: replicated-job, labels: { shoal.schedule: '@daily' } }", "scheduled job"),
            ("[{ b: c }]", "init: true", "expected a string"),
            ("{ b: { condition: soon } }", "init: true", "expected one of service_started"),
            ("{ b: { conditon: service_healthy } }", "init: true", "is not supported"),
        ] {
            let file = format!("a: {{ image: i, depends_on: {depends_on} }}, b: {{ image: i, {target} }}");
            let error = stack(&[&file]).unwrap_err().to_string();
            assert!(error.contains(expected), "{file}: {error}");
        }

        let optional = "a: { image: i, depends_on: { gone: { condition: service_healthy, required: false } } }";
        assert_eq!(read(&[optional]), (vec![], vec![]));
    }

    #[test]
    fn only_dependencies_inside_a_cycle_are_dropped() {
        let (lines, warnings) = read(&["a: { image: i, depends_on: [b] }, b: { image: i, depends_on: [c] }, \
             c: { image: i, depends_on: [a, db] }, db: { image: i }, proxy: { image: i, depends_on: [a] }"]);
        assert_eq!(lines, ["s_c s_db Started", "s_proxy s_a Started"]);
        assert_eq!(warnings.len(), 3, "{warnings:?}");
    }

    #[test]
    fn cycle_is_broken_at_its_weakest_condition() {
        let (lines, _) =
            read(&["app: { image: i, depends_on: { job: { condition: service_completed_successfully } } }, \
             job: { image: i, restart: 'no', depends_on: [app] }"]);
        assert_eq!(lines, ["s_app s_job Completed"]);
    }
}
