//! `shoal doctor`: a line for each thing that a node finds wrong with its network. Fails if there is any.

use std::collections::BTreeMap;
use std::process::ExitCode;

use super::output::Output;
use crate::client::Client;

pub(super) async fn run(client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let nodes: BTreeMap<String, Vec<String>> = client.ask("/shoal/doctor").await?;
    for (node, findings) in &nodes {
        if findings.is_empty() {
            output.line(&format!("{node}: ok, short and long packets get to every node that is up, and back"))?;
        }
        for finding in findings {
            output.line(&format!("{node}: {}", finding.replace(char::is_control, " ")))?;
        }
    }
    Ok(if nodes.values().all(Vec::is_empty) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
