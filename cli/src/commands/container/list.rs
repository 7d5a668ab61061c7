//! `shoal ps` lists the containers on this node.

use std::process::ExitCode;

use clap::Args;
use shoal_api::timestamp::rfc3339;
use shoal_client::Client;
use shoal_client::models::{ListedContainer, ListedPort};

use crate::commands::format::Column;
use crate::commands::objects::ListArgs;
use crate::commands::output::Output;
use crate::commands::words::{ago, short_id};

/// Maximum length of a truncated command.
const COMMAND_CHARS_MAX: usize = 20;

const COLUMNS: [Column; 11] = [
    ("CONTAINER ID", "ID"),
    ("IMAGE", "Image"),
    ("COMMAND", "Command"),
    ("CREATED", "RunningFor"),
    ("STATUS", "Status"),
    ("PORTS", "Ports"),
    ("NAMES", "Names"),
    ("", "State"),
    ("", "Labels"),
    ("", "Networks"),
    ("", "CreatedAt"),
];

#[derive(Debug, Args)]
pub struct PsArgs {
    /// Also show the containers that are not running.
    #[arg(short, long)]
    all: bool,
    /// Do not truncate IDs, images and commands.
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    list: ListArgs,
}

pub(super) async fn run(args: &PsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let containers = client.containers(args.all, &args.list.filter.filters()).await?;

    let rows: Vec<_> = containers.iter().map(|container| row(container, args.no_trunc)).collect();
    args.list.print(COLUMNS, 0, &rows, output)
}

fn row(container: &ListedContainer, no_trunc: bool) -> [String; 11] {
    let created = rfc3339(container.created.saturating_mul(1_000));
    let command = if no_trunc { container.command.clone() } else { short_command(&container.command) };

    // A name with a second slash is the alias of a link.
    let names = container.names.iter().map(|name| name.trim_start_matches('/'));
    let names: Vec<&str> = names.filter(|name| no_trunc || !name.contains('/')).collect();
    let ports: Vec<String> = container.ports.iter().map(port).collect();
    let labels: Vec<String> = container.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let networks: Vec<&str> = container.network_settings.networks.keys().map(String::as_str).collect();

    [
        if no_trunc { container.id.clone() } else { short_id(&container.id) },
        if no_trunc { container.image.clone() } else { short_image(&container.image) },
        format!("\"{command}\""),
        ago(Some(&created)),
        container.status.clone(),
        ports.join(", "),
        names.join(","),
        container.state.clone(),
        labels.join(","),
        networks.join(","),
        created,
    ]
}

fn short_image(image: &str) -> String {
    if image.starts_with("sha256:") { short_id(image) } else { image.split('@').next().unwrap_or(image).to_owned() }
}

fn short_command(command: &str) -> String {
    if command.chars().count() <= COMMAND_CHARS_MAX {
        return command.to_owned();
    }
    command.chars().take(COMMAND_CHARS_MAX - 1).chain(['…']).collect()
}

fn port(port: &ListedPort) -> String {
    let target = format!("{}/{}", port.private_port, port.protocol);
    let address = &port.address;
    match port.public_port {
        0 => target,
        published if address.contains(':') => format!("[{address}]:{published}->{target}"),
        published => format!("{address}:{published}->{target}"),
    }
}
