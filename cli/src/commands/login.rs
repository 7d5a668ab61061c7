//! `shoal login` checks credentials with a registry and stores them in the same file as `docker login`.

use std::io::{self, IsTerminal};
use std::process::ExitCode;

use anyhow::{Context, bail};
use bollard::models::AuthConfig;
use clap::Args;
use shoal_client::Client;

use super::input;
use super::output::Output;
use crate::logins;

#[derive(Debug, Args)]
pub struct LoginArgs {
    /// Registry address [default: Docker Hub].
    #[arg(value_name = "HOST[:PORT]", default_value = "docker.io", hide_default_value = true)]
    registry: String,
    /// Username.
    #[arg(short, long)]
    username: String,
    /// Read the password or access token from standard input instead of prompting for it.
    #[arg(long)]
    password_stdin: bool,
}

pub(super) async fn run(args: LoginArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let path = logins::file().context("cannot find a place to store the credentials: set HOME or DOCKER_CONFIG")?;
    if !args.password_stdin && !io::stdin().is_terminal() {
        bail!("cannot prompt for the password without a terminal: use --password-stdin");
    }
    let password = input::hidden("password", !args.password_stdin)?;

    let login = AuthConfig {
        username: Some(args.username.clone()),
        password: Some(password.clone()),
        serveraddress: Some(args.registry.clone()),
    };
    client.check_login(&login).await?;
    logins::store(&path, &args.registry, &args.username, &password)?;
    output.line("Login Succeeded")?;
    Ok(ExitCode::SUCCESS)
}
