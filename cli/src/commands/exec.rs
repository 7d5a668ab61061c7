//! `shoal exec` runs a command in a container on this node, or in a task on any node.

use std::process::ExitCode;

use anyhow::Context;
use bollard::models::{ExecConfig, ExecStartConfig};
use clap::Args;
use shoal_client::Client;
use shoal_client::options::Process;

use super::session::{Session, exit_code};
use super::stack;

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
    let config = ExecConfig {
        attach_stdin: Some(args.interactive),
        attach_stdout: Some(!args.detach),
        attach_stderr: Some(!args.detach),
        tty: Some(args.tty),
        console_size: session.console_size(),
        env: Some(args.env),
        user: args.user,
        working_dir: args.workdir,
        privileged: Some(args.privileged),
        cmd: Some(args.command),
        detach_keys: None,
    };
    let id = client.create_exec(&stack::in_project(&args.task, client).await, &config).await?.id;
    if args.detach {
        client.start_exec_detached(&id).await?;
        return Ok(ExitCode::SUCCESS);
    }
    attach(&id, config, session, client).await
}

/// Starts an exec instance, forwards its streams, and returns its exit code.
pub(super) async fn attach(
    id: &str,
    config: ExecConfig,
    session: Session,
    client: &Client,
) -> anyhow::Result<ExitCode> {
    let start = ExecStartConfig { detach: None, tty: config.tty, console_size: config.console_size };
    let stream = client.start_exec(id, &start).await?;
    session.forward(stream, Process::Exec(id), client).await?;

    let inspected = client.inspect_exec(id).await?;
    let code = inspected.exit_code.context("the command's exit code is unknown: its node may be down")?;
    Ok(exit_code(code))
}
