//! `shoal login`: shows a login to a registry and keeps it where `docker login` does.

use std::io::{self, IsTerminal};
use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use serde_json::json;

use super::input;
use super::output::Output;
use crate::client::Client;
use crate::logins;

/// The registry and the user.
#[derive(Debug, Args)]
pub struct LoginArgs {
    /// The registry [default: Docker Hub].
    #[arg(value_name = "HOST[:PORT]", default_value = "docker.io", hide_default_value = true)]
    registry: String,
    /// User name.
    #[arg(short, long)]
    username: String,
    /// Read the password or access token from standard input [default: ask for it].
    #[arg(long)]
    password_stdin: bool,
}

pub(super) async fn run(args: LoginArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let path = logins::file().context("cannot tell where to keep the login: set HOME or DOCKER_CONFIG")?;
    let password = match args.password_stdin || io::stdin().is_terminal() {
        true => input::hidden("password", !args.password_stdin)?,
        false => bail!("there is no terminal to ask for the password: use --password-stdin"),
    };
    let asked = json!({ "username": args.username, "password": password, "serveraddress": args.registry });
    client.post::<serde_json::Value>("/auth", &asked).await?;
    logins::keep(&path, &args.registry, &args.username, &password)?;
    output.line("Login Succeeded")?;
    Ok(ExitCode::SUCCESS)
}
