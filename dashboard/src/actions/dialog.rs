//! Puts the preview of a command into words.

use askama::Template;
use shoal_api::escape::short_line;
use shoal_api::preview::{CanaryWait, Preview, ServiceChange, TaskEffect};

use super::command::{Command, fingerprint};
use super::{Action, Request};
use crate::address::Address;
use crate::format::{counted, milliseconds};
use crate::pages::Context;
use crate::specs::{Changes, Fields};
use crate::widgets::{DETAIL_BYTES_MAX, Prose};

#[derive(Default, Template)]
#[template(path = "confirm.html")]
pub(super) struct Dialog {
    pub(super) title: String,
    sentences: Vec<String>,
    button: &'static str,
    version: u64,
    /// The contents of the field for the number of replicas, if the action has one.
    replicas: Option<String>,
    changes: Option<Changes>,
    warnings: Vec<Prose>,
    fingerprint: String,
    refusal: Option<Prose>,
    back: String,
}

impl Dialog {
    /// Previews a request with the values of a form, which is empty when the dialog opens.
    pub(super) async fn of(context: &Context<'_>, request: &Request<'_>, form: &Address) -> Self {
        let Request { action, name, id, .. } = request;
        let mut dialog = Self {
            title: format!("{} {name}?", action.label()),
            button: action.label(),
            version: form.get("version").parse().unwrap_or_default(),
            back: request.page.clone(),
            ..Self::default()
        };
        if let (Action::Scale, Some(service)) = (action, context.snapshot.service(name)) {
            dialog.replicas = Some(form.given("replicas").map_or_else(|| service.replicas.to_string(), str::to_owned));
        }

        let previewed = match Command::new(&context.api, *action, id, form).await {
            Ok(command) => {
                dialog.version = command.version;
                command.preview(&context.api).await.map_err(Into::into)
            }
            Err(error) => Err(error),
        };
        if previewed.is_ok() && form.given("version").is_some() {
            dialog.sentences.push("There is more to know about this change, so please confirm it again.".to_owned());
        }
        match previewed {
            Ok(preview) => dialog.describe(context, *action, preview),
            Err(error) => dialog.refusal = Some(Prose(error.to_string())),
        }
        dialog
    }

    fn describe(&mut self, context: &Context<'_>, action: Action, preview: Preview) {
        self.fingerprint = fingerprint(&preview);
        self.warnings = preview.warnings.into_iter().map(Prose).collect();

        let purpose = match action {
            Action::Scale => "Tasks are added or removed at once. The other tasks keep running.",
            Action::Promote => "The remaining tasks are updated, and error rates no longer cause a rollback.",
            Action::Drain => "The node stops accepting tasks, and gives up the tasks that it has.",
            Action::Activate => "The node accepts tasks again, and some tasks may move to it.",
            Action::Restart | Action::Rollback => {
                if let Some(change) = &preview.service {
                    self.describe_change(context, change);
                }
                return;
            }
        };
        self.sentences.push(purpose.to_owned());
    }

    fn describe_change(&mut self, context: &Context<'_>, change: &ServiceChange) {
        if let Some(version) = change.restored_version {
            self.sentences.push(format!("The service returns to version {version}."));
            // The specs do not reveal new contents of secrets and configs.
            if !change.changes.is_empty() {
                self.sentences.push(format!("Changes: {}.", short_line(&change.changes.join(", "), DETAIL_BYTES_MAX)));
            }

            let networks = &context.snapshot.networks;
            let before = Fields::of(Some(&change.before), networks);
            self.changes = Some(Fields::of(Some(&change.after), networks).changes_since(&before));
        }

        match (change.tasks, &change.canary) {
            (TaskEffect::JobRunsAgain, _) => {
                let warning = "The job runs again from the start, even if it has finished. Its running tasks stop.";
                self.warnings.push(Prose(warning.to_owned()));
            }
            (_, Some(CanaryWait { tasks, hold_ms })) => {
                let end = match hold_ms {
                    Some(ms) => format!("it has worked for {}", milliseconds(*ms as f64)),
                    None => "you promote it".to_owned(),
                };
                let tasks = counted(*tasks as usize, "task");
                self.sentences.push(format!("A canary of {tasks} starts first. The other tasks wait until {end}."));
            }
            (TaskEffect::Replaced, None) => {
                self.sentences.push("Tasks are replaced, following the settings of the service.".to_owned());
            }
            (TaskEffect::Kept, None) => self.sentences.push("Tasks that run these settings keep running.".to_owned()),
        }
    }
}
