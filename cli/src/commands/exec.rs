//! `shoal exec` runs a command in a container on this node, or in a task on any node.

use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use serde_json::{Value, json};

use super::session::{Session, exit_code};
use crate::client::{Client, encoded};

#[derive(Debug, Args)]
pub struct ExecArgs {
    /// Keep standard input open and pass it to the command.
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY.
    #[arg(short, long)]
    tty: bool,
    /// Run the command in the background.
    #[arg(short, long, conflicts_with_all = ["interactive", "tty"])]
    detach: bool,
    /// Set an environment variable (repeatable).
    #[arg(short, long, value_name = "NAME=VALUE")]
    env: Vec<String>,
    /// Username or UID to run the command as.
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// Working directory inside the container.
    #[arg(short, long, value_name = "PATH")]
    workdir: Option<String>,
    /// Run with all capabilities and without a seccomp filter.
    #[arg(long)]
    privileged: bool,
    /// Container name or ID, task ID, SERVICE.SLOT, or a service name to use any of its running tasks.
    #[arg(value_name = "CONTAINER|TASK")]
    task: String,
    /// Command to run, and its arguments.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub(super) async fn run(args: ExecArgs, client: &Client) -> anyhow::Result<ExitCode> {
    let session = Session::new(args.interactive, args.tty)?;
    let size = session.size();
    let request = json!({
        "AttachStdin": args.interactive, "AttachStdout": !args.detach, "AttachStderr": !args.detach,
        "Tty": args.tty, "ConsoleSize": size, "Env": args.env, "User": args.user, "WorkingDir": args.workdir,
        "Privileged": args.privileged, "Cmd": args.command,
    });
    let created: Value = client.post(&format!("/containers/{}/exec", encoded(&args.task)), &request).await?;
    let id = created["Id"].as_str().context("the node did not return an exec ID")?;
    if args.detach {
        client.post_without_response(&format!("/exec/{id}/start"), &json!({ "Detach": true })).await?;
        return Ok(ExitCode::SUCCESS);
    }

    let start = json!({ "Tty": args.tty, "ConsoleSize": size });
    let stream = client.hijack(&format!("/exec/{id}/start"), &start).await?;
    session.forward(stream, &format!("/exec/{id}"), client).await?;

    let inspected: Value = client.get_json(&format!("/exec/{id}/json")).await?;
    let code = inspected["ExitCode"].as_i64().context("the command's exit code is unknown: its node may be down")?;
    Ok(exit_code(code))
}
