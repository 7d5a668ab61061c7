//! `shoal doctor` prints one line for each problem on this host or in the cluster, and fails if there is a problem.

use std::process::ExitCode;

use shoal_client::Client;

use super::output::Output;
use super::status::path_lines;

pub(super) async fn run(client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if client.info().await?.is_waiting() {
        return super::host_check::run(output);
    }

    let nodes = client.doctor().await?;
    for (node, findings) in &nodes {
        if findings.is_empty() {
            output.line(&format!("{node}: ok, small and large packets reach every running node and return"))?;
        }
        for finding in findings {
            output.line(&format!("{node}: {}", finding.replace(char::is_control, " ")))?;
        }
    }

    let status = client.status_with_all_paths().await?;
    output.lines(&path_lines(&status.paths))?;
    Ok(if nodes.values().all(Vec::is_empty) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
