//! `shoal backup target` manages the locations that store backups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{anyhow, ensure};
use clap::{Args, Subcommand};
use shoal_api::backups::{AddTarget, CREDENTIALS_BYTES_MAX};
use shoal_client::Client;
use shoal_compose::{ENV_FILE_BYTES_MAX, dotenv};

use super::wait;
use crate::commands::format::FormatArgs;
use crate::commands::output::Output;
use crate::commands::{examples, input};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum TargetCommand {
    /// Add a location for backups, or connect to existing backups.
    ///
    /// The password encrypts the backups. Keep a copy outside the cluster, because no backup can be restored without
    /// it. The password and the variables are stored like secrets, and are never shown again.
    #[command(after_help = examples::BACKUP_TARGET_ADD)]
    Add(AddArgs),
    /// List the targets.
    #[command(visible_alias = "list")]
    Ls(FormatArgs),
    /// Remove a target. Its backups stay in the repository.
    #[command(visible_alias = "remove")]
    Rm {
        /// Also remove the schedules that use the target.
        #[arg(short, long)]
        force: bool,
        /// Name of the target.
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Read the password from a file, or from standard input with `-` [default: ask].
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Read variables for restic from a file, such as the credentials of the storage. Quotes work as in a shell.
    #[arg(long, value_name = "FILE")]
    env_file: Option<PathBuf>,
    /// Replace the location and the credentials of an existing target.
    #[arg(short, long)]
    force: bool,
    /// Name of the target.
    name: String,
    /// Location in restic's notation, such as s3:HOST/BUCKET or sftp:USER@HOST:/PATH.
    repository: String,
}

pub(super) async fn run(command: TargetCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        TargetCommand::Add(args) => return add(args, client, output).await,
        TargetCommand::Ls(format) => {
            let targets = client.backups().await?.targets;
            let rows: Vec<_> = targets.into_iter().map(|target| [target.name, target.repository]).collect();
            format.table([("NAME", "Name"), ("REPOSITORY", "Repository")], &rows, output)?;
        }
        TargetCommand::Rm { force, name } => {
            output.stored(&client.remove_backup_target(&name, force).await?);
            output.line(&name)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(args: AddArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut env = BTreeMap::new();
    let mut verbatim_env = BTreeMap::new();
    if let Some(path) = &args.env_file {
        for entry in dotenv_entries(path, &input::text(path, ENV_FILE_BYTES_MAX)?)? {
            if let Some(warning) = entry.warning {
                output.warning(format!("{}: {warning}", path.display()));
            }
            if let Some(value) = entry.value.or_else(|| std::env::var(entry.name).ok()) {
                verbatim_env.insert(entry.name.to_owned(), entry.verbatim.unwrap_or(&value).to_owned());
                env.insert(entry.name.to_owned(), value);
            }
        }
    }
    let password = match &args.password_file {
        // restic also trims the contents of a password file.
        Some(file) => input::text(file, CREDENTIALS_BYTES_MAX)?.trim().to_owned(),
        None => env.remove("RESTIC_PASSWORD").map_or_else(ask_password, Ok)?,
    };

    let request =
        AddTarget { name: args.name, repository: args.repository, password, env, verbatim_env, force: args.force };
    let before = client.backups().await?;
    let requested = wait::requested(client.add_backup_target(&request).await?, output);
    output.line(&request.name)?;
    wait::for_runs(requested, &before, client, output).await
}

fn dotenv_entries<'a>(path: &Path, text: &'a str) -> anyhow::Result<Vec<dotenv::Entry<'a>>> {
    let entries = dotenv::parse(text, &|name| std::env::var(name).ok());
    entries.map_err(|line| anyhow!("{}: line {line} is not NAME=VALUE", path.display()))
}

fn ask_password() -> anyhow::Result<String> {
    ensure!(input::is_interactive(), "the backups need a password: use --password-file");
    let password = input::hidden("password", true)?;
    ensure!(password == input::hidden("repeated password", true)?, "the passwords differ");
    Ok(password)
}
