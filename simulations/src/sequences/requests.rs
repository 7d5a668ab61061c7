//! A model of what the operator has asked for. It keeps the releases that have worked, and names the one result that
//! each rollback must have.

use std::collections::BTreeMap;

use shoal_cluster::intent::model::update::FailureAction;

use super::nodes::Nodes;
use super::shop::{Contents, Release, Service};

/// The settings of a service that steps change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Settings {
    pub(super) contents: Contents,
    pub(super) replicas: u32,
    /// Whether the service has a constraint that no node meets.
    pub(super) has_typo: bool,
    /// Whether updates begin with a canary.
    pub(super) has_canary: bool,
}

/// The cause of a service's current settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Cause {
    Update,
    Rollback,
    AutomaticRollback,
}

/// The past and present settings of one service.
#[derive(Clone, Debug, Hash)]
pub(super) struct History {
    pub(super) current: Settings,
    pub(super) cause: Cause,
    /// The settings before the last command.
    pub(super) previous: Option<Settings>,
    /// Version 1, unless a later version with the same tasks has taken its place in `service history`.
    pub(super) first: Option<Settings>,
    /// Whether a canary waits for the operator.
    pub(super) is_canary_waiting: bool,
    /// Whether the service has had no replicas since it got its current contents.
    pub(super) was_empty: bool,
    /// Containers of earlier releases belong to a removed service with the same name.
    pub(super) created_with: u32,
    /// Whether any contents have worked. Until then, the service has no version for a canary or an automatic rollback.
    pub(super) has_base: bool,
    /// The contents that have worked in all tasks, with the most recent last.
    worked: Vec<Contents>,
    /// Whether the service had a canary option when all tasks last worked.
    had_canary: bool,
    /// The contents that the operator has rolled back.
    rejected: Vec<Contents>,
}

impl History {
    /// Starts the history of a service whose first release has no flaw, but has yet to run.
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            current: settings,
            cause: Cause::Update,
            previous: None,
            first: Some(settings),
            is_canary_waiting: false,
            was_empty: false,
            created_with: settings.contents.release.number,
            has_base: false,
            worked: vec![settings.contents],
            had_canary: false,
            rejected: Vec::new(),
        }
    }

    pub(super) fn update(&mut self, settings: Settings) {
        if self.previous.is_none() && settings.contents == self.current.contents {
            self.first = None;
        }
        if settings.contents != self.current.contents {
            // Without tasks, there is nothing to hold back.
            self.is_canary_waiting = settings.has_canary && settings.replicas > 0;
        }
        self.change(settings, Cause::Update);
    }

    fn change(&mut self, settings: Settings, cause: Cause) {
        self.was_empty = settings.replicas == 0 || (self.was_empty && settings.contents == self.current.contents);
        if settings != self.current {
            self.previous = Some(std::mem::replace(&mut self.current, settings));
            self.cause = cause;
        }
    }

    /// Records that all tasks work with the current contents.
    pub(super) fn prove(&mut self) {
        let contents = self.current.contents;
        self.worked.retain(|other| !other.differs_only_in_secret(contents));
        self.worked.push(contents);
        self.has_base = true;
        self.had_canary = self.current.has_canary;
    }

    fn has_worked(&self, contents: Contents) -> bool {
        self.worked.iter().any(|other| other.differs_only_in_secret(contents))
    }

    pub(super) fn is_rejected(&self, contents: Contents) -> bool {
        self.rejected.iter().any(|other| other.differs_only_in_secret(contents))
    }

    /// Returns `true` if the update to the current settings may fail.
    pub(super) fn may_fail(&self) -> bool {
        let contents = self.current.contents;
        self.current.has_typo || (contents.release.flaw.is_some() && !self.has_worked(contents))
    }

    /// Returns `true` if shoal may roll the current update back by itself.
    pub(super) fn may_roll_back(&self, service: Service) -> bool {
        service.failure_action() == FailureAction::Rollback && self.cause == Cause::Update && self.may_fail()
    }

    /// Returns the last settings that have worked and that the operator has not rejected. The number of replicas and
    /// a replaced secret stay as they are.
    pub(super) fn last_working(&self) -> Settings {
        let accepted = self.worked.iter().rfind(|contents| !self.is_rejected(**contents));
        let contents = *accepted.or(self.worked.last()).expect("the first release has worked");
        let secret = contents.secret.max(self.current.contents.secret);
        Settings { contents: Contents { secret, ..contents }, has_typo: false, ..self.current }
    }

    /// Returns the settings that `service rollback` must bring. It rejects a canary, or an unfinished update that was
    /// scaled since. Otherwise it undoes the last command.
    pub(super) fn rollback_target(&self) -> Option<Settings> {
        let contents = self.current.contents;
        let is_unfinished = self.cause == Cause::Update && !self.was_empty && !self.has_worked(contents);
        let was_scaled = self.previous.is_some_and(|previous| previous.contents == contents);
        if self.is_canary_waiting || (is_unfinished && was_scaled && self.has_base) {
            return Some(Settings { has_canary: self.had_canary, ..self.last_working() });
        }
        self.previous
    }

    pub(super) fn roll_back_automatically(&mut self) {
        self.current = self.last_working();
        self.previous = self.previous.map(|previous| Settings { replicas: previous.replicas, ..self.current });
        self.cause = Cause::AutomaticRollback;
        self.is_canary_waiting = false;
    }

    /// Applies a rollback by the operator. It keeps a secret that was replaced since, unless it undoes only that.
    /// Secrets up to `removed_secret` no longer exist.
    pub(super) fn roll_back(&mut self, mut target: Settings, removed_secret: u32) {
        let from = self.current.contents;
        let undoes_only_secret = target.contents.differs_only_in_secret(from);
        if !undoes_only_secret || target.contents.secret <= removed_secret {
            target.contents.secret = target.contents.secret.max(from.secret);
        }

        if !undoes_only_secret {
            self.rejected.retain(|other| !other.differs_only_in_secret(target.contents));
            self.rejected.push(from);
        }
        self.is_canary_waiting = false;
        self.change(target, Cause::Rollback);
        if self.has_base && self.has_worked(target.contents) {
            self.prove();
        }
    }
}

/// The change that a deployment has made to one service.
#[derive(Clone, Copy, Debug, Hash)]
struct Change {
    /// The last settings that had worked.
    before: Settings,
    after: Settings,
}

impl Change {
    /// Returns the settings without this change, and whether one of the changed settings has changed again since.
    /// Such a setting keeps its current value.
    fn revert(&self, current: Settings) -> (Settings, bool) {
        fn revert<T: Copy + PartialEq>(before: T, after: T, current: &mut T) -> bool {
            if *current == after {
                *current = before;
            }
            before != after && *current != before
        }

        let Self { before, after } = *self;
        let mut settings = current;
        let conflicts = [
            revert(before.contents.release, after.contents.release, &mut settings.contents.release),
            revert(before.contents.config, after.contents.config, &mut settings.contents.config),
            revert(before.replicas, after.replicas, &mut settings.replicas),
            revert(before.has_canary, after.has_canary, &mut settings.has_canary),
            revert(before.has_typo, after.has_typo, &mut settings.has_typo),
        ];
        (settings, conflicts.contains(&true))
    }
}

/// All requests that one machine has heard of.
#[derive(Clone, Debug, Hash)]
pub(super) struct Requests {
    pub(super) services: BTreeMap<Service, History>,
    pub(super) drained: Nodes,
    pub(super) removed: Nodes,
    /// The newest release, config and secret.
    pub(super) newest: Contents,
    /// The last contents of the secrets that were removed, or 0.
    pub(super) removed_secret: u32,
    /// The deployments that `stack rollback` can undo, oldest first.
    deployments: Vec<BTreeMap<Service, Change>>,
}

impl Requests {
    /// Returns the requests after the first deployment.
    pub(super) fn new() -> Self {
        let mut services = BTreeMap::new();
        for service in Service::SERVERS {
            let settings = Settings {
                contents: Contents::FIRST,
                replicas: service.replicas(),
                has_typo: false,
                has_canary: false,
            };
            services.insert(service, History::new(settings));
        }

        Self {
            services,
            drained: Nodes::NONE,
            removed: Nodes::NONE,
            newest: Contents::FIRST,
            removed_secret: 0,
            deployments: Vec::new(),
        }
    }

    pub(super) fn of(&self, service: Service) -> &History {
        &self.services[&service]
    }

    pub(super) fn history(&mut self, service: Service) -> &mut History {
        self.services.get_mut(&service).expect("every server has a history")
    }

    /// Returns the settings of a service in the stack file. Only the web service mounts the secret and the config.
    pub(super) fn in_file(&self, service: Service, release: Release, has_typo: bool) -> Settings {
        let files = if service == Service::Web { self.newest } else { Contents::FIRST };
        let has_typo = has_typo && service.has_constraint();
        Settings { contents: Contents { release, ..files }, replicas: service.replicas(), has_typo, has_canary: false }
    }

    pub(super) fn deploy(&mut self, release: Release, has_typo: bool) {
        let mut changes = BTreeMap::new();
        for service in Service::SERVERS {
            let after = self.in_file(service, release, has_typo);
            let history = self.history(service);
            changes.insert(service, Change { before: history.last_working(), after });
            history.update(after);
        }
        self.deployments.push(changes);
    }

    pub(super) fn has_deployments(&self) -> bool {
        !self.deployments.is_empty()
    }

    /// Returns `true` if a service was created again outside the stack.
    pub(super) fn has_strangers(&self) -> bool {
        self.services.values().any(|history| history.created_with != Release::FIRST.number)
    }

    /// Returns `true` if `stack rollback` may refuse, because something has changed since the last deployment.
    pub(super) fn has_changed_since_deployment(&self) -> bool {
        let mut changes = self.deployments.last().into_iter().flatten();
        self.has_strangers() || changes.any(|(service, change)| change.revert(self.of(*service).current).1)
    }

    /// `continued` earlier deployments are undone too. They have never worked, so they must not change the result.
    pub(super) fn roll_back_stack(&mut self, continued: usize) {
        let removed_secret = self.removed_secret;
        for (service, change) in self.deployments.pop().into_iter().flatten() {
            let history = self.history(service);
            if history.created_with == Release::FIRST.number {
                let (target, _) = change.revert(history.current);
                history.roll_back(target, removed_secret);
            }
        }
        self.deployments.truncate(self.deployments.len().saturating_sub(continued));
    }
}
