//! `shoal run` creates a container, pulling its image if necessary, and starts it.

use std::process::ExitCode;

use bollard::models::{ContainerCreateBody, ContainerCreateResponse};
use clap::{Args, ValueEnum};
use shoal_client::{Client, ClientError};

use super::flags::ContainerFlags;
use super::{attach, remove};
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
    /// Use the image, environment, secrets, configs, networks and mounts of a service. Omit the image.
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
    fn request(&self) -> anyhow::Result<ContainerCreateBody> {
        let mut request = self.flags.request()?;
        if let Some(service) = &self.like {
            request.labels.get_or_insert_default().insert(LIKE_LABEL.to_owned(), service.clone());
        }

        let command = &self.words[usize::from(self.image().is_some())..];
        request.image = self.image().map(str::to_owned);
        request.cmd = (!command.is_empty()).then(|| command.to_vec());

        let is_attached = !self.detach;
        request.tty = Some(self.tty);
        request.open_stdin = Some(self.interactive);
        request.stdin_once = Some(self.interactive && is_attached);
        request.attach_stdin = Some(self.interactive && is_attached);
        request.attach_stdout = Some(is_attached);
        request.attach_stderr = Some(is_attached);
        request.host_config.get_or_insert_default().auto_remove = Some(self.rm);
        Ok(request)
    }
}

pub(super) async fn run(args: &RunArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match create_and_start(args, client, output).await {
        Err(error) if !is_closed_pipe(&error) => {
            output.clear_progress();
            let _ = report(&error);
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
    request.host_config.get_or_insert_default().console_size = session.console_size();

    let created = create(args, &request, client, output).await?;
    let id = &created.id;
    for warning in &created.warnings {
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
    client.start_container(id).await?;
    output.line(id)?;
    Ok(ExitCode::SUCCESS)
}

async fn create(
    args: &RunArgs,
    request: &ContainerCreateBody,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ContainerCreateResponse> {
    let name = args.name.as_deref();

    match (args.image(), args.pull) {
        (Some(image), Pull::Always) => pull_to_stderr(image, client, output).await?,
        (Some(image), Pull::Missing) => {
            let created = client.create_container(name, request).await;
            // A missing network or container has the same status as a missing image.
            if !is_not_found(&created) || !is_not_found(&client.image(image).await) {
                return Ok(created?);
            }
            output.note(&format!("The image {image} is not on this node. Pulling it."));
            pull_to_stderr(image, client, output).await?;
        }
        (None, _) | (_, Pull::Never) => {}
    }
    Ok(client.create_container(name, request).await?)
}

fn is_not_found<T>(response: &Result<T, ClientError>) -> bool {
    response.as_ref().is_err_and(|error| error.is_status(404))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::{Value, json};

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: RunArgs,
    }

    fn request(line: &str) -> anyhow::Result<Value> {
        Ok(json!(Line::try_parse_from(line.split_whitespace())?.args.request()?))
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
    fn flags_use_the_field_names_of_the_api() {
        let request =
            request("run -p 8080:80 -v /data --restart unless-stopped --network a --ip 10.0.0.2 web").unwrap();
        assert_eq!(request["ExposedPorts"], json!({ "80/tcp": {} }));
        assert_eq!(request["Volumes"], json!({ "/data": {} }));
        assert_eq!(request["HostConfig"]["PortBindings"]["80/tcp"], json!([{ "HostIp": "", "HostPort": "8080" }]));
        assert_eq!(request["HostConfig"]["RestartPolicy"]["Name"], "unless-stopped");
        assert_eq!(request["NetworkingConfig"]["EndpointsConfig"]["a"]["IPAMConfig"]["IPv4Address"], "10.0.0.2");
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
