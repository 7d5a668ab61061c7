//! `shoal events` streams the events of a node.

use std::collections::BTreeMap;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use futures::StreamExt;
use http_body_util::BodyExt;
use serde_json::Value;
use shoal_api::timestamp::rfc3339;

use super::logs::time;
use super::objects::filter;
use super::output::Output;
use crate::client::{Client, encoded};

/// Maximum size of one event in the stream.
const LINE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Args)]
pub struct EventsArgs {
    /// Show events since a timestamp (RFC 3339) or a relative time such as 10m. A node keeps its last 1,024 events.
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<String>,
    /// Stop at a timestamp (RFC 3339) or a relative time. Use 0s to show only past events.
    #[arg(long, value_name = "TIME", value_parser = time)]
    until: Option<String>,
    /// Filter by type, event, scope, label, container, service, node, image, network, secret, config or volume, for
    /// example type=service (repeatable).
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = filter)]
    filter: Vec<(String, String)>,
    /// Print each event as JSON.
    #[arg(long)]
    json: bool,
    /// Format each event: 'json', or a Go template such as '{{.Type}} {{.Action}}'.
    #[arg(long, value_name = "FORMAT", conflicts_with = "json")]
    format: Option<String>,
}

pub(super) async fn run(args: &EventsArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut filters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, value) in &args.filter {
        filters.entry(key).or_default().push(value);
    }
    let mut path = format!("/events?filters={}", encoded(&serde_json::to_string(&filters)?));
    for (name, value) in [("since", &args.since), ("until", &args.until)] {
        if let Some(value) = value {
            path += &format!("&{name}={}", encoded(value));
        }
    }

    let mut body = client.open(&path).await?.into_body().into_data_stream();
    let mut buffer = Vec::new();
    while let Some(chunk) = body.next().await {
        buffer.extend_from_slice(&chunk.context("lost the connection to the node")?);
        anyhow::ensure!(buffer.len() <= LINE_BYTES_MAX, "invalid response from the node: an event is too long");

        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Vec<u8> = buffer.drain(..=end).collect();
            let event: Value = serde_json::from_slice(&line).context("invalid response from the node")?;
            match &args.format {
                Some(template) => super::format::each(template, &[event], output)?,
                None if args.json => output.line(&event.to_string())?,
                None => output.line(&describe(&event))?,
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats an event as a human-readable line.
fn describe(event: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let attributes = event["Actor"]["Attributes"].as_object().into_iter().flatten();
    let attributes: Vec<String> = attributes.map(|(key, value)| format!("{key}={}", text(value))).collect();

    let time = rfc3339(event["timeNano"].as_u64().unwrap_or_default() / 1_000_000);
    let kind = text(&event["Type"]);
    let action = text(&event["Action"]);
    let id = text(&event["Actor"]["ID"]);
    format!("{time} {kind} {action} {id} ({})", attributes.join(", "))
}
