//! `shoal access` manages the SSH keys and the users of the dashboard.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::{Args, Subcommand};
use shoal_api::access::{ACCOUNT, AccessRole, NewGrant, Scope, ShownGrant};
use shoal_api::units::parse_duration;
use shoal_client::Client;
use shoal_cluster::intent::model::object::ObjectName;

use super::format::FormatArgs;
use super::output::Output;
use super::{examples, input, report};

const KEY_FILE_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum AccessCommand {
    /// Give a person or a program a role on all managers.
    ///
    /// An SSH key logs in as `ssh://shoal@MANAGER`, with shoal's or Docker's client. It gets no shell. To sign a
    /// browser in with the same name and role, run `shoal dashboard --as NAME`.
    #[command(after_help = examples::ACCESS_ADD)]
    Add(AddArgs),
    /// List the keys and the users of the dashboard.
    #[command(visible_alias = "list")]
    Ls {
        #[command(flatten)]
        format: FormatArgs,
        /// Only show names.
        #[arg(short, long)]
        quiet: bool,
    },
    /// Revoke access, close its connections and sign out its browsers.
    #[command(visible_alias = "remove")]
    Rm {
        /// Names of the keys or users.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Role: read, deploy or admin.
    #[arg(long, value_parser = parse_role)]
    role: AccessRole,
    /// File with the public key, or `-` for standard input [default: only the dashboard].
    #[arg(long, value_name = "FILE")]
    ssh_key: Option<PathBuf>,
    /// End the access after this time [default: never].
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    expires: Option<Duration>,
    /// Stack that the deploy role may change. Can be repeated.
    #[arg(long = "stack", value_name = "STACK", value_parser = ObjectName::new)]
    stacks: Vec<ObjectName>,
    /// Image name that the deploy role may push, in addition to `STACK-*`. Can end with `/*`, and can be repeated.
    #[arg(long = "image", value_name = "REPOSITORY")]
    images: Vec<String>,
    /// Host name that the deploy role may serve over HTTPS. Can start with `*.`, and can be repeated.
    #[arg(long = "domain", value_name = "HOST")]
    domains: Vec<String>,
    /// Port that the deploy role may publish. Can be repeated.
    #[arg(long = "port", value_name = "PORT")]
    ports: Vec<u16>,
    /// Let the deploy role build images on the managers. Builds are less isolated than tasks.
    #[arg(long)]
    allow_build: bool,
    /// Name for the audit log and the history of services.
    name: String,
}

fn parse_role(text: &str) -> Result<AccessRole, &'static str> {
    AccessRole::ALL.into_iter().find(|role| role.word() == text).ok_or("expected read, deploy or admin")
}

pub(super) async fn run(command: AccessCommand, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    match command {
        AccessCommand::Add(args) => add(args, client, output).await?,
        AccessCommand::Ls { format, quiet } => list(&format, quiet, client, output).await?,
        AccessCommand::Rm { names } => return remove(&names, client, output).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn add(args: AddArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let ssh_key = args.ssh_key.map(|path| input::text(&path, KEY_FILE_BYTES_MAX)).transpose()?;
    let is_private = ssh_key.as_ref().is_some_and(|key| key.contains("PRIVATE KEY-----"));
    ensure!(!is_private, "this is a private key: pass the public key, whose file name ends with .pub");

    let scope = Scope {
        stacks: args.stacks.into_iter().collect(),
        images: args.images.into_iter().collect(),
        domains: args.domains.into_iter().collect(),
        ports: args.ports.into_iter().collect(),
        may_build: args.allow_build,
    };
    let valid_ms = args.expires.map(|valid| valid.as_millis() as u64);
    let request = NewGrant { name: args.name, role: args.role, scope, ssh_key, valid_ms };

    output.stored(&client.add_grant(&request).await?);
    output.line(&request.name)?;
    if request.ssh_key.is_some() {
        output.note(&format!("Use the key with `shoal -H ssh://{ACCOUNT}@MANAGER` or Docker's client."));
    } else {
        output.note(&format!("Run `shoal dashboard --as {}` to create a sign-in link.", request.name));
    }
    Ok(())
}

async fn list(format: &FormatArgs, quiet: bool, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let grants = client.grants().await?;
    if quiet {
        return Ok(output.lines(&grants.into_iter().map(|grant| grant.name).collect::<Vec<_>>())?);
    }

    let columns = [
        ("NAME", "Name"),
        ("ROLE", "Role"),
        ("STACKS", "Stacks"),
        ("ALSO ALLOWED", "Allowed"),
        ("EXPIRES", "Expires"),
        ("BROWSERS", "Browsers"),
        ("KEY", "Key"),
    ];
    format.table(columns, &grants.into_iter().map(row).collect::<Vec<_>>(), output)
}

fn row(grant: ShownGrant) -> [String; 7] {
    let allowed = grant.also_allowed();
    let expires = match grant.expires_at {
        Some(_) if grant.expired => "expired".to_owned(),
        Some(time) => format!("{time:.19}Z"),
        None => "never".to_owned(),
    };
    [
        grant.name,
        grant.role.word().to_owned(),
        grant.scope.stacks.iter().map(ObjectName::as_str).collect::<Vec<_>>().join(", "),
        allowed.join(", "),
        expires,
        grant.browsers.to_string(),
        grant.fingerprint.unwrap_or_default(),
    ]
}

async fn remove(names: &[String], client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut status = ExitCode::SUCCESS;
    for name in names {
        match client.remove_grant(name).await {
            Ok(stored) => {
                output.stored(&stored);
                output.line(name)?;
            }
            Err(error) => status = report(&error.into()),
        }
    }
    Ok(status)
}
