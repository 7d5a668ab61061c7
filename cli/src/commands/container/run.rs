//! `shoal run` creates a container, pulling its image if necessary, and starts it.

use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use super::flags::ContainerFlags;
use super::{attach, control, remove};
use crate::client::{Client, ClientError, encoded};
use crate::commands::image::pull::pull_to_stderr;
use crate::commands::output::{Output, is_closed_pipe};
use crate::commands::report;
use crate::commands::session::Session;

/// The label that asks the node to configure a container like the tasks of a service.
const LIKE_LABEL: &str = "shoal.like";

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Container name [default: generated].
    #[arg(long)]
    name: Option<String>,
    /// Use the image, environment, secrets, configs and networks of a service. Omit the image.
    #[arg(long, value_name = "SERVICE", conflicts_with = "pull")]
    like: Option<String>,
    /// Run the container in the background and print its ID.
    #[arg(short, long)]
    detach: bool,
    /// Keep standard input open and pass it to the container.
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY. With --interactive, press Ctrl-P and then Ctrl-Q to detach.
    #[arg(short, long)]
    tty: bool,
    /// Remove the container and its anonymous volumes when it exits.
    #[arg(long)]
    rm: bool,
    /// When to pull the image.
    #[arg(long, value_enum, value_name = "WHEN", default_value_t = Pull::Missing)]
    pull: Pull,
    #[command(flatten)]
    flags: ContainerFlags,
    /// Image to run, followed by a command that replaces the image's CMD. With --like, only the command.
    #[arg(value_name = "ARG", required_unless_present = "like", trailing_var_arg = true)]
    words: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Pull {
    Always,
    Missing,
    Never,
}

impl RunArgs {
    fn image(&self) -> Option<&str> {
        self.words.first().filter(|_| self.like.is_none()).map(String::as_str)
    }

    /// Returns the body of the create request.
    fn request(&self) -> anyhow::Result<Value> {
        let mut request = self.flags.request()?;
        if let Some(service) = &self.like {
            request["Labels"][LIKE_LABEL] = json!(service);
        }

        let command = &self.words[usize::from(self.image().is_some())..];
        request["Image"] = json!(self.image());
        request["Cmd"] = json!((!command.is_empty()).then_some(command));

        let is_attached = !self.detach;
        request["Tty"] = json!(self.tty);
        request["OpenStdin"] = json!(self.interactive);
        request["StdinOnce"] = json!(self.interactive && is_attached);
        request["AttachStdin"] = json!(self.interactive && is_attached);
        request["AttachStdout"] = json!(is_attached);
        request["AttachStderr"] = json!(is_attached);
        request["HostConfig"]["AutoRemove"] = json!(self.rm);
        Ok(request)
    }
}

pub(super) async fn run(args: &RunArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match create_and_start(args, client, output).await {
        Err(error) if !is_closed_pipe(&error) => {
            output.clear_progress();
            report(&error);
            Ok(ExitCode::from(error.downcast_ref::<StartError>().map_or(125, StartError::status)))
        }
        done => done,
    }
}

/// The node's reason for not starting a container that it has created.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct StartError(String);

impl StartError {
    /// Returns the exit status that `docker run` uses. The API reports the cause only as text.
    fn status(&self) -> u8 {
        let message = self.0.to_lowercase();
        if message.contains("executable file not found") || message.contains("no such file or directory") {
            127
        } else if message.contains("permission denied") || message.contains("is a directory") {
            126
        } else {
            125
        }
    }
}

async fn create_and_start(args: &RunArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let session = Session::new(args.interactive && !args.detach, args.tty)?;
    let mut request = args.request()?;
    request["HostConfig"]["ConsoleSize"] = json!(session.size());

    let created = create(args, &request, client, output).await?;
    let id = created["Id"].as_str().context("the node did not return a container ID")?;
    for warning in created["Warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output.warning(warning);
    }

    let result = if args.detach {
        start_detached(id, client, output).await
    } else {
        attach::start(id, session, args.rm, client).await
    };

    let rejection = result.as_ref().err().and_then(|error| error.downcast_ref::<ClientError>());
    if let Some(ClientError::Rejected { message, .. }) = rejection {
        if args.rm {
            // The node removes the container after a failed start, but not after a failed attach.
            let _ = remove(id, false, true, client).await;
        }
        return Err(StartError(message.clone()).into());
    }
    result
}

async fn start_detached(id: &str, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    control(id, "start", client).await?;
    output.line(id)?;
    Ok(ExitCode::SUCCESS)
}

async fn create(args: &RunArgs, request: &Value, client: &Client, output: &mut Output) -> anyhow::Result<Value> {
    let query = args.name.as_deref().map(|name| format!("?name={}", encoded(name))).unwrap_or_default();
    let path = format!("/containers/create{query}");

    match (args.image(), args.pull) {
        (Some(image), Pull::Always) => pull_to_stderr(image, client, output).await?,
        (Some(image), Pull::Missing) => {
            let created = client.post::<Value>(&path, request).await;
            // A missing network or container has the same status as a missing image.
            if !is_not_found(&created) || has_image(image, client).await {
                return Ok(created?);
            }
            output.note(&format!("The image {image} is not on this node. Pulling it."));
            pull_to_stderr(image, client, output).await?;
        }
        (None, _) | (_, Pull::Never) => {}
    }
    Ok(client.post(&path, request).await?)
}

async fn has_image(image: &str, client: &Client) -> bool {
    !is_not_found(&client.get_json(&format!("/images/{}/json", encoded(image))).await)
}

fn is_not_found(response: &Result<Value, ClientError>) -> bool {
    response.as_ref().is_err_and(|error| error.is_status(404))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: RunArgs,
    }

    fn request(line: &str) -> anyhow::Result<Value> {
        Line::try_parse_from(line.split_whitespace())?.args.request()
    }

    #[test]
    fn flags_after_the_image_belong_to_the_command() {
        let request = request("run -i web -d --rm").unwrap();
        assert_eq!(request["Image"], "web");
        assert_eq!(request["Cmd"], json!(["-d", "--rm"]));
        assert_eq!(request["StdinOnce"], true);
        assert_eq!(request["HostConfig"]["AutoRemove"], false);
    }

    #[test]
    fn like_replaces_the_image() {
        let request = request("run --like web rake db:migrate").unwrap();
        assert!(request["Image"].is_null());
        assert_eq!(request["Cmd"], json!(["rake", "db:migrate"]));
        assert_eq!(request["Labels"][LIKE_LABEL], "web");
    }

    #[test]
    fn invalid_lines_are_rejected() {
        for line in ["run", "run --unknown web", "run --restart often web", "run -p x web", "run --device a:b:c:d web"]
        {
            assert!(request(line).is_err(), "{line}");
        }
    }
}
