//! `shoal doctor` lists the problems of the cluster, tests the hosts and tunnels, and fails if it finds anything.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use shoal_client::Client;

use super::output::Output;
use super::problems;
use super::status::path_lines;

/// The time that the nodes get to withdraw their warnings after their firewalls were changed.
const SETTLE_MAX: Duration = Duration::from_secs(20);
const SETTLE_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// Add the missing rules to ufw or firewalld before the checks.
    ///
    /// The rules are permanent. They allow the traffic of containers, and open the cluster's port and all published
    /// ports of services, except for ports that already have a rule. On a manager, this changes all nodes.
    #[arg(long)]
    pub(super) fix_firewall: bool,
}

pub(super) async fn run(args: &DoctorArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if let Some(advice) = super::build::buildx::advice() {
        output.warning(advice);
    }
    if client.info().await?.is_waiting() {
        return super::host_check::run(args.fix_firewall, output);
    }

    let is_fixed = !args.fix_firewall || fix_firewall(client, None, output).await?;
    let nodes = client.doctor().await?;
    let status = client.status_with_all_paths().await?;
    let problems = problems::of_status(client, &status).await?;

    output.lines(&problems::lines(&problems))?;
    for (node, findings) in &nodes {
        if findings.is_empty() {
            output.line(&format!("{node}: ok, small and large packets reach every running node and return"))?;
        }
        for finding in findings {
            output.line(&format!("{node}: {}", finding.replace(char::is_control, " ")))?;
        }
    }

    output.lines(&path_lines(&status.paths))?;
    let is_healthy = is_fixed && problems.is_empty() && nodes.values().all(Vec::is_empty);
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Adds the missing firewall rules on one node or on all, and prints the commands. Returns `false` if a node failed.
pub(super) async fn fix_firewall(client: &Client, node: Option<&str>, output: &mut Output) -> anyhow::Result<bool> {
    let fixes = client.fix_firewall(node).await.context("cannot change the firewalls")?;
    for (node, fix) in &fixes {
        for command in &fix.commands {
            output.line(&format!("{node}: ran {}", command.replace(char::is_control, " ")))?;
        }
        if let Some(error) = &fix.error {
            let error = error.replace(char::is_control, " ");
            output.warning(format!("cannot change the firewall of {node}: {error}"));
        }
    }

    let is_fixed = fixes.values().all(|fix| fix.error.is_none());
    if is_fixed && fixes.values().any(|fix| !fix.commands.is_empty()) {
        let started = Instant::now();
        while started.elapsed() < SETTLE_MAX && !client.doctor().await?.values().all(Vec::is_empty) {
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }
    Ok(is_fixed)
}
