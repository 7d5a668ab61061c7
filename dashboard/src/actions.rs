//! The changes that the dashboard can make. Each has a confirmation page at `/confirm/ACTION/NAME`.
//!
//! The form contains the version of the object that the user saw. Submitting it twice, or after someone else has
//! changed the object, therefore changes nothing.

use askama::Template;
use axum::BoxError;
use axum::http::StatusCode;
use bollard::models::{NodeSpecAvailabilityEnum as Availability, ObjectVersion};
use shoal_api::status::Stored;
use shoal_api::storage::BlockedService;
use shoal_cluster::limits::REPLICAS_MAX;

use crate::address::Address;
use crate::format::{capitalised, counted};
use crate::pages::{Content, Context};
use crate::specs::{Changes, Fields};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Scale,
    Restart,
    Promote,
    Rollback,
    Drain,
    Activate,
}

/// An action with the service or node that it applies to.
struct Request<'a> {
    action: Action,
    name: &'a str,
    id: String,
    /// The path of the object's page.
    page: String,
    section: &'static str,
}

pub(crate) enum Outcome {
    Redirect(String),
    Page(Content),
}

#[derive(Template)]
#[template(path = "confirm.html")]
struct Confirmation {
    title: String,
    text: String,
    button: &'static str,
    version: u64,
    /// The current number of replicas, if the action changes it.
    replicas: Option<u32>,
    changes: Option<Changes>,
    warnings: Vec<String>,
    back: String,
}

#[derive(Template)]
#[template(path = "outcome.html")]
struct Report<'a> {
    title: &'a str,
    tone: &'a str,
    messages: Vec<String>,
    back: &'a str,
}

impl<'a> Request<'a> {
    fn of(context: &Context<'a>) -> Result<Self, Content> {
        if context.login.is_read_only {
            let text = "This login cannot change the cluster.";
            return Err(Content::message(StatusCode::FORBIDDEN, "Read-only access", text));
        }

        let snapshot = context.snapshot;
        let (action, name) = match context.address.segments().as_slice() {
            ["confirm", "scale", name] => (Action::Scale, *name),
            ["confirm", "restart", name] => (Action::Restart, *name),
            ["confirm", "promote", name] => (Action::Promote, *name),
            ["confirm", "rollback", name] => (Action::Rollback, *name),
            ["confirm", "drain", name] => (Action::Drain, *name),
            ["confirm", "activate", name] => (Action::Activate, *name),
            _ => return Err(Content::not_found("This page")),
        };

        let service = if action.applies_to_node() { None } else { snapshot.service(name) };
        if !context.may_change(service.and_then(|service| service.stack.as_deref())) {
            let text = "This login can only change the services of its own stacks.";
            return Err(Content::message(StatusCode::FORBIDDEN, "Access denied", text));
        }

        if action.applies_to_node() {
            let node = &snapshot.nodes[snapshot.node_position(name).ok_or_else(|| Content::not_found("This node"))?];
            let page = format!("/nodes/{}", node.name);
            return Ok(Self { action, name: &node.name, id: node.id.to_string(), page, section: "Nodes" });
        }

        let service = service.ok_or_else(|| Content::not_found("This service"))?;
        if !offered(service).iter().any(|(word, _)| *word == action.word()) {
            let text = "This action does not apply to this service.";
            return Err(Content::message(StatusCode::CONFLICT, "Not possible", text));
        }
        let page = format!("/services/{}", service.name);
        Ok(Self { action, name: &service.name, id: service.id.to_string(), page, section: "Services" })
    }

    /// Checks that the object still has the version that the user has confirmed.
    fn check_version(&self, current: Option<ObjectVersion>, confirmed: u64) -> Result<(), BoxError> {
        if current.and_then(|version| version.index) == Some(confirmed) {
            return Ok(());
        }
        Err(format!("{} has changed since you opened the confirmation: check it and try again", self.name).into())
    }

    fn report(&self, status: StatusCode, messages: Vec<String>) -> Content {
        let (title, tone) =
            if status.is_success() { ("Done, with warnings", "warn") } else { ("Nothing was changed", "bad") };
        let messages = messages.iter().map(|message| capitalised(message)).collect();
        let report = Report { title, tone, messages, back: &self.page };
        Content { status, is_live: false, ..Content::new(self.section, title, &report) }
    }
}

impl Action {
    fn applies_to_node(self) -> bool {
        matches!(self, Self::Drain | Self::Activate)
    }

    fn word(self) -> &'static str {
        match self {
            Self::Scale => "scale",
            Self::Restart => "restart",
            Self::Promote => "promote",
            Self::Rollback => "rollback",
            Self::Drain => "drain",
            Self::Activate => "activate",
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Scale => "Scale",
            Self::Restart => "Restart",
            Self::Promote => "Promote",
            Self::Rollback => "Roll back",
            Self::Drain => "Drain",
            Self::Activate => "Activate",
        }
    }
}

/// Returns the word in the path and the label of each action that applies to a service.
pub(crate) fn offered(service: &crate::snapshot::Service) -> Vec<(&'static str, &'static str)> {
    let all = [
        (Action::Scale, !service.is_global && !service.is_job),
        (Action::Restart, service.schedule.is_none()),
        (Action::Promote, service.has_canary()),
        (Action::Rollback, service.has_history),
    ];
    all.into_iter().filter(|(_, applies)| *applies).map(|(action, _)| (action.word(), action.label())).collect()
}

/// Renders the confirmation page.
pub(crate) async fn confirm(context: &Context<'_>) -> Content {
    let request = match Request::of(context) {
        Ok(request) => request,
        Err(refusal) => return refusal,
    };

    match confirmation(context, &request).await {
        Ok(page) => Content { is_live: false, ..Content::new(request.section, &page.title, &page) },
        Err(error) => request.report(StatusCode::CONFLICT, vec![error.to_string()]),
    }
}

async fn confirmation(context: &Context<'_>, request: &Request<'_>) -> Result<Confirmation, BoxError> {
    let Request { action, name, id, .. } = request;
    let api = &context.api;
    let version = if action.applies_to_node() { api.node(id).await?.version } else { api.service(id).await?.version };
    let mut page = Confirmation {
        title: format!("{} {name}?", action.label()),
        text: String::new(),
        button: action.label(),
        version: version.and_then(|version| version.index).unwrap_or_default(),
        replicas: None,
        changes: None,
        warnings: Vec::new(),
        back: request.page.clone(),
    };

    page.text = match action {
        Action::Scale => {
            page.replicas = context.snapshot.service(name).map(|service| service.replicas);
            "Tasks are added or removed at once. The other tasks keep running.".to_owned()
        }
        Action::Restart if context.snapshot.service(name).is_some_and(|service| service.is_job) => {
            "The job runs again from the start. Its running tasks are stopped.".to_owned()
        }
        Action::Restart => "All tasks are replaced, following the update settings of the service.".to_owned(),
        Action::Promote => "The remaining tasks are updated, and error rates no longer cause a rollback.".to_owned(),
        Action::Rollback => {
            let versions = api.service_history(id, true).await?;
            let (current, earlier) = versions.split_first().ok_or("the service has no versions")?;
            // A version that was rolled back automatically has never worked, so a rollback skips it.
            let has_failed = earlier.first().is_some_and(|last| last.state == "rolled back");
            let has_canary = context.snapshot.service(name).is_some_and(|service| service.has_canary());
            let target = earlier.iter().find(|old| !(has_failed || has_canary) || old.state == "completed");
            let mut target = target.or(earlier.first()).ok_or("the service has no earlier version")?.clone();
            // The rollback of a canary keeps the number of replicas.
            if has_canary && let Some((restored, now)) = target.spec.as_mut().zip(current.spec.as_ref()) {
                restored["Mode"] = now["Mode"].clone();
            }

            let [old, new] = [current, &target].map(|one| Fields::of(one.spec.as_ref(), &context.snapshot.networks));
            page.changes = Some(new.changes_since(&old));
            let mut text = format!("The service returns to version {}.", target.version);
            // The specs do not reveal new contents of secrets and configs.
            if earlier.first().is_some_and(|last| last.version == target.version) && !current.changes.is_empty() {
                text.push_str(&format!(" This undoes: {:.400}.", current.changes.join(", ")));
            }
            text.push_str(" Closed ports, port addresses, allow lists and passwords stay as strict as they are now.");
            if current.state == "rolled back" {
                format!(
                    "The last update was already rolled back automatically, but its settings are still stored. {text}"
                )
            } else {
                text
            }
        }
        Action::Drain => {
            let status = api.drain_status(id).await?;
            let waiting = status.blocked.iter().filter(|blocked| blocked.tasks > 0);
            page.warnings = waiting.map(BlockedService::describe).map(|text| capitalised(&text)).collect();
            format!("The node stops accepting tasks, and gives up its {}.", counted(status.running.len(), "task"))
        }
        Action::Activate => "The node accepts tasks again, and some tasks may move to it.".to_owned(),
    };
    Ok(page)
}

/// Carries out a confirmed action.
pub(crate) async fn submit(context: &Context<'_>, form: &Address) -> Outcome {
    let request = match Request::of(context) {
        Ok(request) => request,
        Err(refusal) => return Outcome::Page(refusal),
    };

    match apply(context, &request, form).await.map(|stored| stored.warnings.unwrap_or_default()) {
        Ok(warnings) if warnings.is_empty() => Outcome::Redirect(request.page),
        Ok(warnings) => Outcome::Page(request.report(StatusCode::OK, warnings)),
        Err(error) => Outcome::Page(request.report(StatusCode::CONFLICT, vec![error.to_string()])),
    }
}

async fn apply(context: &Context<'_>, request: &Request<'_>, form: &Address) -> Result<Stored, BoxError> {
    let version: u64 = form.get("version").parse().map_err(|_| "the form has no version")?;
    let Request { action, id, .. } = request;
    let api = &context.api;

    if action.applies_to_node() {
        let node = api.node(id).await?;
        request.check_version(node.version, version)?;
        let mut spec = node.spec.unwrap_or_default();
        spec.availability = Some(if *action == Action::Drain { Availability::DRAIN } else { Availability::ACTIVE });
        return Ok(api.update_node(id, version, &spec).await?);
    }

    let service = api.service(id).await?;
    request.check_version(service.version, version)?;
    let mut spec = service.spec.unwrap_or_default();
    match action {
        Action::Scale => {
            let replicas = form.get("replicas").trim().parse::<u32>().ok().filter(|replicas| *replicas <= REPLICAS_MAX);
            let replicas = replicas.ok_or(format!("the number of replicas must be between 0 and {REPLICAS_MAX}"))?;
            spec.mode.get_or_insert_default().replicated.get_or_insert_default().replicas = Some(replicas.into());
        }
        Action::Restart => {
            let task = spec.task_template.get_or_insert_default();
            task.force_update = Some(task.force_update.unwrap_or_default().wrapping_add(1));
        }
        Action::Promote => return Ok(api.promote_canary(id).await?),
        Action::Rollback => return Ok(api.roll_back_service(id, version, &spec, None).await?),
        Action::Drain | Action::Activate => unreachable!("these actions apply to nodes"),
    }
    Ok(api.update_service(id, version, &spec).await?)
}
