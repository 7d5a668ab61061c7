//! `shoal doctor` prints one line for each problem on this host or in the cluster, and fails if there is a problem.

use std::collections::BTreeMap;
use std::process::ExitCode;

use shoal_api::status::Status;

use super::output::Output;
use super::status::path_lines;
use crate::client::Client;

pub(super) async fn run(client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if client.is_waiting().await? {
        return super::host_check::run(output);
    }

    let nodes: BTreeMap<String, Vec<String>> = client.get_json("/shoal/doctor").await?;
    for (node, findings) in &nodes {
        if findings.is_empty() {
            output.line(&format!("{node}: ok, small and large packets reach every running node and return"))?;
        }
        for finding in findings {
            output.line(&format!("{node}: {}", finding.replace(char::is_control, " ")))?;
        }
    }

    let status: Status = client.get_json("/shoal/status?paths=all").await?;
    output.lines(&path_lines(&status.paths))?;
    Ok(if nodes.values().all(Vec::is_empty) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
