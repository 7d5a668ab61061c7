//! `shoal ps` lists the containers on this node.

use std::process::ExitCode;

use clap::Args;
use serde_json::Value;
use shoal_api::timestamp::rfc3339;

use crate::client::Client;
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
    let filters = args.list.filter.query().replacen('?', "&", 1);
    let containers: Vec<Value> = client.get_json(&format!("/containers/json?all={}{filters}", args.all)).await?;

    let rows: Vec<_> = containers.iter().map(|container| row(container, args.no_trunc)).collect();
    args.list.print(COLUMNS, 0, &rows, output)
}

fn row(container: &Value, no_trunc: bool) -> [String; 11] {
    let cell = |field: &str, truncate: fn(&str) -> String| {
        let value = text(&container[field]);
        if no_trunc { value.to_owned() } else { truncate(value) }
    };
    let created = rfc3339(container["Created"].as_u64().unwrap_or_default().saturating_mul(1_000));

    // A name with a second slash is the alias of a link.
    let names = container["Names"].as_array().into_iter().flatten().map(|name| text(name).trim_start_matches('/'));
    let names: Vec<&str> = names.filter(|name| no_trunc || !name.contains('/')).collect();
    let ports: Vec<String> = container["Ports"].as_array().into_iter().flatten().map(port).collect();
    let labels = container["Labels"].as_object().into_iter().flatten();
    let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={}", text(value))).collect();
    let networks = container["NetworkSettings"]["Networks"].as_object().into_iter().flatten();
    let networks: Vec<&str> = networks.map(|(name, _)| name.as_str()).collect();

    [
        cell("Id", short_id),
        cell("Image", short_image),
        format!("\"{}\"", cell("Command", short_command)),
        ago(Some(&created)),
        text(&container["Status"]).to_owned(),
        ports.join(", "),
        names.join(","),
        text(&container["State"]).to_owned(),
        labels.join(","),
        networks.join(","),
        created,
    ]
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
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

fn port(port: &Value) -> String {
    let target = format!("{}/{}", port["PrivatePort"], text(&port["Type"]));
    let address = text(&port["IP"]);
    match port["PublicPort"].as_u64() {
        None | Some(0) => target,
        Some(published) if address.contains(':') => format!("[{address}]:{published}->{target}"),
        Some(published) => format!("{address}:{published}->{target}"),
    }
}
