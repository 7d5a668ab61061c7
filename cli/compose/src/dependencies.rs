//! Reads the `depends_on` keys, which order a deployment.
//!
//! `docker stack` ignores this key, so existing files contain dependencies that can never be met. Such a dependency is
//! dropped with a warning, and is never an error. See `docs/guides/stacks.md#deployment-order`.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{ServiceSpec, TaskSpecRestartPolicyConditionEnum as Restart};
use shoal_cluster::intent::model::schedule::SCHEDULE_LABEL;

use super::ReadContext;
use super::tree::{ComposeError, Located, invalid};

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
) -> Dependencies {
    let specs: BTreeMap<&str, &ServiceSpec> =
        specs.iter().filter_map(|spec| Some((spec.name.as_deref()?, spec))).collect();

    let mut dependencies = Dependencies::new();
    for (name, at) in entries {
        let mut warn = |text: String| warnings.push(format!("service {name}: `depends_on` {text}"));
        let keys = at.entries().unwrap_or_default();
        let Some((_, at)) = keys.iter().find(|(key, _)| *key == "depends_on") else { continue };

        for mut dependency in declared(at, &mut warn) {
            let scoped = context.scoped(&dependency.service);
            if adapt(&mut dependency, specs.get(scoped.as_str()).copied(), &mut warn) {
                let dependency = Dependency { service: scoped, ..dependency };
                dependencies.entry(context.scoped(name)).or_default().push(dependency);
            }
        }
    }

    // The weakest condition goes first, so that a migration keeps its place if it also lists the application.
    break_cycles(&mut dependencies, |condition| condition == Condition::Started, warnings);
    break_cycles(&mut dependencies, |_| true, warnings);
    dependencies
}

/// Returns the dependencies in the short or the long syntax, with the service names of the file.
fn declared(at: &Located<'_>, warn: &mut impl FnMut(String)) -> Vec<Dependency> {
    let started = |service: String| Dependency { service, condition: Condition::Started, required: true };
    let Ok(entries) = at.entries() else {
        let names = at.texts().unwrap_or_else(|error| {
            warn(format!("is ignored: {error}"));
            Vec::new()
        });
        return BTreeSet::from_iter(names).into_iter().map(started).collect();
    };

    let mut dependencies = Vec::new();
    for (name, at) in entries {
        let mut dependency = started(name.to_owned());
        let mut errors = Vec::new();
        super::tree::each(&at, &mut errors, |key, at| read_option(key, &at, &mut dependency));
        for error in errors {
            warn(format!("has a setting that is ignored: {error}"));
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
        "restart" if at.boolean()? => {
            return Err(invalid(at, "services are not restarted with their dependencies: use `shoal service restart`"));
        }
        "restart" => {}
        _ => return Err(at.unknown()),
    }
    Ok(())
}

/// Adapts a dependency to the service that it names. Returns `false` if a deployment cannot wait for that service.
fn adapt(dependency: &mut Dependency, target: Option<&ServiceSpec>, warn: &mut impl FnMut(String)) -> bool {
    let name = dependency.service.as_str();
    let Some(target) = target else {
        if dependency.required {
            warn(format!("{name} is ignored: the files declare no such service, or its profile is not selected"));
        }
        return false;
    };
    if is_scheduled(target) {
        warn(format!("{name} is ignored: a deployment does not wait for a scheduled job"));
        return false;
    }
    if has_no_replicas(target) {
        warn(format!("{name} is ignored: that service has 0 replicas"));
        return false;
    }

    let task = target.task_template.as_ref();
    let health = task.and_then(|task| task.container_spec.as_ref()?.healthcheck.as_ref()?.test.as_ref()?.first());
    let restart = task.and_then(|task| task.restart_policy.as_ref()?.condition);
    match (dependency.condition, restart) {
        (Condition::Healthy, _) if health.is_none_or(|kind| kind == "NONE") => warn(format!(
            "{name} has no `healthcheck`: unless its image has a health check, it is healthy as soon as it runs"
        )),
        (Condition::Completed, Some(Restart::ANY)) => {
            warn(format!("{name} is always restarted and never completes: the deployment only waits until it starts"));
            dependency.condition = Condition::Started;
        }
        (Condition::Completed, None) if !is_job(target) => warn(format!(
            "{name} is not a job, so it runs again after each exit: give it `deploy.mode: replicated-job`"
        )),
        _ => {}
    }
    true
}

fn is_job(spec: &ServiceSpec) -> bool {
    spec.mode.as_ref().is_some_and(|mode| mode.replicated_job.is_some() || mode.global_job.is_some())
}

fn has_no_replicas(spec: &ServiceSpec) -> bool {
    let Some(mode) = &spec.mode else { return false };
    let replicas = mode.replicated.as_ref().and_then(|replicated| replicated.replicas);
    let completions = mode.replicated_job.as_ref().and_then(|job| job.total_completions);
    replicas.or(completions) == Some(0)
}

/// Drops each dependency that is part of a cycle and whose condition matches.
fn break_cycles(dependencies: &mut Dependencies, matches: impl Fn(Condition) -> bool, warnings: &mut Vec<String>) {
    let before = dependencies.clone();
    let mut reachable: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();

    for (name, list) in dependencies.iter_mut() {
        list.retain(|dependency| {
            let target = &dependency.service;
            let reached = reachable.entry(target.clone()).or_insert_with(|| reachable_from(target, &before));
            let is_dropped = matches(dependency.condition) && reached.contains(name.as_str());
            if is_dropped {
                warnings.push(format!("service {name}: `depends_on` {target} is ignored: it is part of a cycle"));
            }
            !is_dropped
        });
    }
    dependencies.retain(|_, list| !list.is_empty());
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

    /// Returns one line for each dependency of the services in these files, and the warnings.
    fn read(files: &[&str]) -> (Vec<String>, Vec<String>) {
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
        let stack = crate::read(&texts, &context).unwrap();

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
        let completed = "{ b: { condition: service_completed_successfully } }";
        let scheduled = "deploy: { mode: replicated-job, labels: { shoal.schedule: '@daily' } }";
        for (depends_on, target, kept, warning) in [
            ("[gone]", "init: true", None, "no such service"),
            ("[a]", "init: true", None, "cycle"),
            ("[{ b: c }]", "init: true", None, "expected a string"),
            ("[b]", "scale: 0", None, "0 replicas"),
            (completed, scheduled, None, "scheduled job"),
            ("{ b: { condition: soon } }", "init: true", Some("Started"), "expected one of service_started"),
            ("{ b: { restart: true } }", "init: true", Some("Started"), "shoal service restart"),
            (healthy, "init: true", Some("Healthy"), "no `healthcheck`"),
            (completed, "restart: always", Some("Started"), "never completes"),
            (completed, "init: true", Some("Completed"), "is not a job"),
        ] {
            let file = format!("a: {{ image: i, depends_on: {depends_on} }}, b: {{ image: i, {target} }}");
            let (lines, warnings) = read(&[&file]);
            assert_eq!(lines, Vec::from_iter(kept.map(|condition| format!("s_a s_b {condition}"))), "{file}");
            assert!(warnings.len() == 1 && warnings[0].contains(warning), "{file}: {warnings:?}");
        }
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
