//! The changes that the dashboard can make. Each has a confirmation page at `/confirm/ACTION/NAME`.
//!
//! The page shows the daemon's preview of the command. Its form identifies the version and the preview that the user
//! saw, and the change is made only while both still apply.

mod command;
mod dialog;
mod submissions;

use askama::Template;
use axum::http::StatusCode;
use shoal_cluster::hash;

use self::command::Ending;
use self::dialog::Dialog;
pub(crate) use self::submissions::Submissions;
use crate::Dashboard;
use crate::address::Address;
use crate::pages::{Content, Context};
use crate::snapshot::Service;
use crate::widgets::Prose;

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
#[template(path = "outcome.html")]
struct Report<'a> {
    title: &'a str,
    tone: &'a str,
    messages: Vec<Prose>,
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
        // The preview refuses a promotion or a rollback, so that a second click can still get the first one's result.
        if matches!(action, Action::Scale | Action::Restart) && !action.applies_to(service) {
            let text = "This action does not apply to this service.";
            return Err(Content::message(StatusCode::CONFLICT, "Not possible", text));
        }
        let page = format!("/services/{}", service.name);
        Ok(Self { action, name: &service.name, id: service.id.to_string(), page, section: "Services" })
    }

    async fn dialog(&self, context: &Context<'_>, form: &Address) -> Content {
        let dialog = Dialog::of(context, self, form).await;
        Content { is_live: false, ..Content::new(self.section, &dialog.title, &dialog) }
    }

    fn report(&self, status: StatusCode, title: &str, messages: Vec<String>) -> Content {
        let tone = if status.is_success() { "warn" } else { "bad" };
        let report = Report { title, tone, messages: messages.into_iter().map(Prose).collect(), back: &self.page };
        Content { status, is_live: false, ..Content::new(self.section, title, &report) }
    }
}

impl Action {
    fn applies_to_node(self) -> bool {
        matches!(self, Self::Drain | Self::Activate)
    }

    fn applies_to(self, service: &Service) -> bool {
        match self {
            Self::Scale => !service.is_global && !service.is_job,
            Self::Restart => service.schedule.is_none(),
            Self::Promote => service.has_canary(),
            Self::Rollback => service.has_history,
            Self::Drain | Self::Activate => false,
        }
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
pub(crate) fn offered(service: &Service) -> Vec<(&'static str, &'static str)> {
    let all = [Action::Scale, Action::Restart, Action::Promote, Action::Rollback];
    all.into_iter().filter(|action| action.applies_to(service)).map(|action| (action.word(), action.label())).collect()
}

/// Renders the confirmation page.
pub(crate) async fn confirm(context: &Context<'_>) -> Content {
    match Request::of(context) {
        Ok(request) => request.dialog(context, &Address::default()).await,
        Err(refusal) => refusal,
    }
}

/// Carries out a confirmed action. `body` is the submitted form.
pub(crate) async fn submit(dashboard: &Dashboard, context: &Context<'_>, body: &[u8]) -> Outcome {
    let request = match Request::of(context) {
        Ok(request) => request,
        Err(refusal) => return Outcome::Page(refusal),
    };

    let Request { action, name, id, .. } = &request;
    let form = Address::new("", body);
    let key = hash::digest("dashboard-form", &[&context.login.id.0, action.word().as_bytes(), id.as_bytes(), body]);
    let work = command::carry_out(dashboard.api(context.login), *action, id.clone(), form.clone());

    Outcome::Page(match dashboard.submissions.once(key, work).await {
        Ending::Done(warnings) if warnings.is_empty() => return Outcome::Redirect(request.page),
        Ending::Done(warnings) => request.report(StatusCode::OK, "Done, with warnings", warnings),
        Ending::Unconfirmed => Content { status: StatusCode::CONFLICT, ..request.dialog(context, &form).await },
        // The other change may be this very confirmation, sent to another manager, so the text invites no repeat.
        Ending::Outdated => {
            let text = format!("{name} has changed since you opened the confirmation: check its current state");
            request.report(StatusCode::CONFLICT, "This confirmation is out of date", vec![text])
        }
        Ending::Failed(error) => request.report(StatusCode::CONFLICT, "The action has failed", vec![error]),
    })
}
