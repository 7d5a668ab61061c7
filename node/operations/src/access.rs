//! Decides what the caller of a request may see and change. See `docs/internals/access.md`.

mod commands;
mod images;
mod meaning;
mod ownership;
mod privileges;
mod socket;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::access::{AccessRole, Grant, Scope};
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::{Command, ObjectId, ServiceId, Views};
use shoal_engine::driver::commands::ApplyError;

pub use ownership::Ownership;
pub use socket::check_api_label;

tokio::task_local! {
    /// The permissions of the request that the current task handles.
    static PERMISSIONS: Permissions;
}

/// A role with its scope. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permissions {
    Read,
    Deploy(Arc<Scope>),
    Admin,
}

impl Permissions {
    pub fn of(grant: &Grant) -> Self {
        match grant.role {
            AccessRole::Read => Self::Read,
            AccessRole::Deploy => Self::Deploy(Arc::new(grant.scope.clone())),
            AccessRole::Admin => Self::Admin,
        }
    }

    /// Returns the permissions of the current request.
    ///
    /// The daemon's own tasks may do everything. A handler must therefore call this before it spawns a task.
    pub fn current() -> Self {
        PERMISSIONS.try_with(Self::clone).unwrap_or(Self::Admin)
    }

    /// Runs `work` with these permissions.
    pub async fn enforce<F: Future>(self, work: F) -> F::Output {
        PERMISSIONS.scope(self, work).await
    }

    /// Like [`Self::enforce`], for work that does not wait.
    pub fn enforce_now<T>(self, work: impl FnOnce() -> T) -> T {
        PERMISSIONS.sync_scope(self, work)
    }

    pub fn role(&self) -> AccessRole {
        match self {
            Self::Read => AccessRole::Read,
            Self::Deploy(_) => AccessRole::Deploy,
            Self::Admin => AccessRole::Admin,
        }
    }

    pub fn is_admin(&self) -> bool {
        *self == Self::Admin
    }

    /// Returns `true` if the caller may change a stack and see its confidential values. `None` means no stack.
    pub fn manages(&self, stack: Option<&str>) -> bool {
        match self {
            Self::Read => false,
            Self::Deploy(scope) => stack.is_some_and(|stack| scope.has_stack(stack)),
            Self::Admin => true,
        }
    }

    pub fn manages_service(&self, views: &Views, id: &ServiceId) -> bool {
        self.is_admin() || views.service(id).is_some_and(|service| self.manages(stack_of(&service.spec.labels)))
    }

    /// Checks that the caller may read the logs of a service, or with `None`, logs that belong to no single service.
    pub fn check_logs(&self, views: &Views, service: Option<&ServiceId>) -> Result<(), ApplyError> {
        if self.role() == AccessRole::Deploy && !service.is_some_and(|id| self.manages_service(views, id)) {
            return deny("the deploy role can only read the logs of the services in its own stacks");
        }
        Ok(())
    }

    /// Lets a deploy key submit a service that it cannot change, as long as the stack file is the same.
    ///
    /// If `spec` differs only in its spelling or in the digest of its tag, this replaces it with the spec in force, so
    /// that no task restarts. Returns a warning if the service does not get the requested image.
    pub fn keep_locked(&self, views: &Views, id: &ServiceId, spec: &mut ServiceSpec) -> Option<String> {
        let Self::Deploy(_) = self else { return None };
        // The result must not reveal whether a key has guessed the settings of another stack.
        if !self.manages_service(views, id) {
            return None;
        }

        let service = views.service(id)?;
        commands::keep_locked(&service.spec, spec)
    }

    /// Checks the result that a command would have.
    pub fn check_command(&self, views: &Views, command: &Command) -> Result<(), ApplyError> {
        match self {
            Self::Admin => commands::check_overlap(views, command),
            // `shoal status` asks the other nodes whether they agree.
            _ if matches!(command, Command::Compare { .. }) => Ok(()),
            Self::Read => deny("the read role cannot change the cluster"),
            Self::Deploy(scope) => commands::check(&Ownership::new(views, scope), command),
        }
    }
}

/// Returns `true` if a text may quote the confidential values of a service.
///
/// This is `false` outside a request, because the daemon's own texts, such as alerts and symptoms, reach every role.
pub(crate) fn may_quote(views: &Views, service: &ServiceId) -> bool {
    PERMISSIONS.try_with(|permissions| permissions.manages_service(views, service)).unwrap_or(false)
}

/// Returns a grant unless it has expired or was revoked.
pub fn valid_grant<'a>(views: &'a Views, id: &ObjectId) -> Option<&'a Grant> {
    views.monitoring.grants.get(&id.to_string()).filter(|grant| !grant.has_expired(now_ms()))
}

/// Returns the stack of an object with these labels.
pub fn stack_of(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(STACK_LABEL).map(String::as_str)
}

fn deny<T>(reason: impl Into<String>) -> Result<T, ApplyError> {
    Err(ApplyError::Denied(reason.into()))
}
