//! `shoal doctor` lists the problems of the cluster, tests the hosts and tunnels, and fails if it finds anything.

mod consent;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Args;
use shoal_api::firewall::FirewallChange;
use shoal_api::problems::Problem;
use shoal_client::Client;
use shoal_client::options::Filters;
use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;

pub(super) use self::consent::OpenArgs;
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
    /// The rules are permanent. They allow the traffic of containers, and open the cluster's port. A published
    /// port is opened only if you confirm it on a terminal or name it with `--open`. Ports that already have a rule
    /// are left alone. If the firewall admits only selected addresses or interfaces, no port is opened. On a manager,
    /// this changes all nodes.
    #[arg(long)]
    pub(super) fix_firewall: bool,

    #[command(flatten)]
    pub(super) ports: OpenArgs,

    /// Make `docker build` use the node's builder instead of buildx, and run no checks.
    ///
    /// This adds `export DOCKER_BUILDKIT=0` to your shell's profile. The variable applies to all Docker hosts.
    #[arg(long, conflicts_with = "fix_firewall")]
    pub(super) fix_buildx: bool,
}

pub(super) async fn run(args: &DoctorArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if let Some(advice) = super::build::buildx::advice() {
        output.warning(advice);
    }
    if client.info().await?.is_waiting() {
        return super::host_check::run(args, container_ports(client).await?, output);
    }

    let is_fixed = !args.fix_firewall || fix_firewall(client, None, &args.ports, output).await?;
    let nodes = client.doctor().await?;
    let status = client.status_with_all_paths().await?;
    let problems = problems::of_status(&status)?;

    let (verdict, code) = verdict(problems, &nodes, is_fixed);
    output.lines(&verdict)?;
    for (node, findings) in &nodes {
        if findings.is_empty() {
            output.line(&format!("{node}: ok, small and large packets reach every running node and return"))?;
        }
        for finding in findings {
            output.line(&format!("{node}: {}", finding.replace(char::is_control, " ")))?;
        }
    }

    output.lines(&path_lines(&status.paths))?;
    Ok(code)
}

/// Returns the published ports of a node that is in no cluster.
async fn container_ports(client: &Client) -> anyhow::Result<Vec<Opening>> {
    let mut openings = Vec::new();
    for container in client.containers(false, &Filters::default()).await? {
        let name = container.names.first().map_or(container.id.as_str(), |name| name.trim_start_matches('/'));
        for port in container.ports.iter().filter(|port| port.public_port != 0) {
            let protocol = if port.protocol == "udp" { Protocol::Udp } else { Protocol::Tcp };
            let host = SocketAddr::new(port.address.parse()?, port.public_port.try_into()?);
            openings.extend(Opening::new(format!("container {name}"), protocol, host, None));
        }
    }
    Ok(Opening::join(openings))
}

/// Returns the first lines of the output together with the exit status, so that the two cannot disagree.
fn verdict(problems: &[Problem], findings: &BTreeMap<String, Vec<String>>, is_fixed: bool) -> (Vec<String>, ExitCode) {
    // The tests find more than the nodes notice by themselves, and find it sooner.
    let failed = findings.values().map(Vec::len).sum::<usize>();
    if !problems.is_empty() {
        (problems::lines(problems), ExitCode::FAILURE)
    } else if failed > 0 {
        (vec![format!("Problems:  {failed}, found by the tests below")], ExitCode::FAILURE)
    } else if !is_fixed {
        (vec!["Problems:  a firewall could not be changed".to_owned()], ExitCode::FAILURE)
    } else {
        (problems::lines(problems), ExitCode::SUCCESS)
    }
}

/// Adds the missing firewall rules on one node or on all, and prints the commands. Returns `false` if a node failed.
pub(super) async fn fix_firewall(
    client: &Client,
    node: Option<&str>,
    ports: &OpenArgs,
    output: &mut Output,
) -> anyhow::Result<bool> {
    let published = client.firewall_ports(node).await.context("cannot read the firewalls")?;
    let consent = ports.choose(&published, output)?;

    let change = FirewallChange { open: consent.approved };
    let fixes = client.fix_firewall(node, &change).await.context("cannot change the firewalls")?;
    for (node, fix) in &fixes {
        for command in &fix.commands {
            output.line(&format!("{node}: ran {}", command.replace(char::is_control, " ")))?;
        }
        for note in &fix.notes {
            output.line(&format!("{node}: {}", note.replace(char::is_control, " ")))?;
        }
        if let Some(error) = &fix.error {
            let error = error.replace(char::is_control, " ");
            output.warning(format!("cannot change the firewall of {node}: {error}"));
        }
    }

    let is_fixed = fixes.values().all(|fix| fix.error.is_none());
    // A port that stays closed remains a finding, so there is nothing to wait for.
    if is_fixed && consent.declined.is_empty() && fixes.values().any(|fix| !fix.commands.is_empty()) {
        let started = Instant::now();
        while started.elapsed() < SETTLE_MAX && !client.doctor().await?.values().all(Vec::is_empty) {
            tokio::time::sleep(SETTLE_INTERVAL).await;
        }
    }
    Ok(is_fixed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_successful_run_reports_no_problems() {
        for (findings, is_fixed, line, code) in [
            (vec![], true, "Problems:  none", ExitCode::SUCCESS),
            (vec!["no tunnel".to_owned()], true, "Problems:  1, found by the tests below", ExitCode::FAILURE),
            (vec![], false, "Problems:  a firewall could not be changed", ExitCode::FAILURE),
        ] {
            let nodes = BTreeMap::from([("node1".to_owned(), findings)]);
            assert_eq!(verdict(&[], &nodes, is_fixed), (vec![line.to_owned()], code));
        }
    }
}
