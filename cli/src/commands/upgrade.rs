//! `shoal upgrade` upgrades all nodes, shows the progress, and controls whether nodes can still be downgraded.

mod delay;
mod requirement;
mod rolling;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use shoal_api::status::{NodeBehind, UpgradeStatus};
use shoal_api::units::parse_duration;
use shoal_client::Client;
use shoal_cluster::intent::model::home::FORMAT_WITH_HOMES;

use super::machines::health::{Cluster, PATIENCE, POLL_INTERVAL};
use super::output::Output;
use super::table::table;
use crate::remote::host::SshHost;
use crate::remote::target::Target;

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Install this build on all nodes: a Debian package, an archive, a binary, or a directory with the files of a
    /// release (repeatable, for several architectures). Implies --hold, unless you pass --finish.
    #[arg(long, value_name = "PACKAGE")]
    to: Vec<PathBuf>,
    /// SSH address of a machine that the command does not find by itself (repeatable).
    #[arg(long, value_name = "USER@HOST", requires = "to")]
    ssh: Vec<SshHost>,
    /// Time that each node gets to come back, before it returns to its old binary.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "3m", requires = "to")]
    timeout: Duration,
    /// Keep the current data format even after all nodes are upgraded, so that they can still be downgraded.
    #[arg(long, conflicts_with = "finish")]
    hold: bool,
    /// End --hold and switch to the new data format. After that, no node can be downgraded.
    #[arg(long)]
    finish: bool,
}

pub(super) async fn run(
    args: &UpgradeArgs,
    target: &Target,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if !args.to.is_empty() {
        rolling::run(args, &mut Cluster::new(target, client).await?, output).await?;
        return Ok(ExitCode::SUCCESS);
    }

    if args.hold {
        client.hold_format(true).await?;
    } else if args.finish {
        finish(client, output).await?;
    }

    let status = client.status().await?;
    output.lines(&lines(&status.upgrade))?;
    Ok(ExitCode::SUCCESS)
}

/// Ends the hold, and waits until a manager has activated the format that all nodes support.
async fn finish(client: &Client, output: &mut Output) -> anyhow::Result<()> {
    let before = client.status().await?.upgrade;
    if before.in_force < FORMAT_WITH_HOMES && before.possible >= FORMAT_WITH_HOMES {
        output.lines(&waiting_services(&before))?;
    }
    client.hold_format(false).await?;

    let started = Instant::now();
    while started.elapsed() < PATIENCE {
        let upgrade = client.status().await?.upgrade;
        if upgrade.in_force >= upgrade.possible {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn lines(upgrade: &UpgradeStatus) -> Vec<String> {
    let UpgradeStatus { in_force, possible, newest, held, behind, .. } = upgrade;
    let mut lines = vec![format!("Format in force: {in_force}")];
    lines.push(match (behind.is_empty(), *held) {
        (true, false) if possible > in_force => {
            format!("All nodes support format {possible}, but no manager has enabled it yet.")
        }
        (true, false) => "All nodes support this format, and no node supports a newer format.".to_owned(),
        (true, true) => format!(
            "All nodes support format {possible}, but it is held back, so nodes can still be downgraded. Run \
             `shoal upgrade --finish` to enable it."
        ),
        (false, _) => format!("Format {newest} will be enabled when these nodes run a release that supports it:"),
    });

    if !behind.is_empty() {
        let state = |up: bool| if up { "up" } else { "down" };
        let row = |node: &NodeBehind| {
            [node.name.clone(), node.version.clone(), node.format.to_string(), state(node.up).to_owned()]
        };
        lines.push(String::new());
        lines.extend(table(["NODE", "RELEASE", "FORMAT", "STATE"], &behind.iter().map(row).collect::<Vec<_>>()));
    }

    // After a full stop, the format rises without the nodes that are still down.
    for node in behind.iter().filter(|node| !node.up && node.format < *in_force) {
        let NodeBehind { name, version, .. } = node;
        lines.push(format!(
            "warning: {name} cannot return with {version}, which does not read format {in_force}: install the \
             release of the other nodes on it, or run `shoal node rm {name}`"
        ));
    }
    if !upgrade.will_wait.is_empty() {
        lines.extend(waiting_services(upgrade));
    }
    lines.extend(warnings(upgrade));
    lines
}

/// Lists the services that stop failing over when the cluster gets homes.
fn waiting_services(upgrade: &UpgradeStatus) -> Vec<String> {
    let mut lines = vec![format!(
        "From format {FORMAT_WITH_HOMES} on, these services wait for the node with their data instead of moving:"
    )];
    for service in &upgrade.will_wait {
        lines.push(format!("  {service}, unless the data is on a network file system"));
    }
    lines
        .push("  each service with one replica that writes to an anonymous volume or to its image's VOLUME".to_owned());
    lines.push("`shoal why SERVICE` then names the mount, and the change that frees the service.".to_owned());
    lines
}

/// Returns warnings about nodes that cannot read the current format, which stops their services from converging.
pub(super) fn warnings(upgrade: &UpgradeStatus) -> Vec<String> {
    let mut warnings = Vec::new();
    for node in upgrade.behind.iter().filter(|node| node.up && node.format < upgrade.in_force) {
        warnings.push(format!(
            "warning: {} runs {} and needs a release that reads format {}: it keeps its current tasks but gets no new \
             tasks until it is upgraded",
            node.name, node.version, upgrade.in_force
        ));
    }
    for service in &upgrade.frozen {
        warnings.push(format!(
            "warning: service {service} was written by a later release than this node runs: its tasks on this node do \
             not change until the node is upgraded"
        ));
    }
    warnings
}

/// Prints the upgrade [`warnings`] after a list of services or tasks.
pub(super) async fn warn(client: &Client, output: &mut Output) {
    // The list has already been printed, so the command succeeds even if the node stops now.
    if let Ok(status) = client.status().await {
        for warning in warnings(&status.upgrade) {
            output.note(&warning);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_node(in_force: u16, version: &str, format: u16, up: bool) -> UpgradeStatus {
        let behind = vec![NodeBehind { name: "b".to_owned(), version: version.to_owned(), format, up }];
        UpgradeStatus { in_force, possible: format, newest: 19, behind, ..Default::default() }
    }

    #[test]
    fn format_that_is_about_to_rise_is_not_called_the_newest() {
        let upgrade = UpgradeStatus { in_force: 18, possible: 19, newest: 19, ..Default::default() };
        assert_eq!(lines(&upgrade)[1], "All nodes support format 19, but no manager has enabled it yet.");
    }

    #[test]
    fn held_format_lists_the_services_that_will_wait() {
        let will_wait = vec!["db (/srv/db)".to_owned()];
        let upgrade = UpgradeStatus { in_force: 18, possible: 19, held: true, will_wait, ..Default::default() };
        assert_eq!(lines(&upgrade)[3], "  db (/srv/db), unless the data is on a network file system");
    }

    #[test]
    fn warns_about_nodes_that_are_too_old() {
        assert!(warnings(&with_node(18, "0.5.0", 18, true)).is_empty(), "an upgrade in progress needs no warning");
        assert!(warnings(&with_node(19, "0.5.0", 18, false)).is_empty());
        assert!(warnings(&with_node(19, "0.5.0", 18, true))[0].starts_with("warning: b runs 0.5.0 and needs"));

        let lines = lines(&with_node(18, "0.5.0", 18, false));
        assert_eq!(lines[1], "Format 19 will be enabled when these nodes run a release that supports it:");
        assert!(lines.len() == 5 && lines[4].starts_with("b ") && lines[4].ends_with("down"), "{lines:?}");
    }

    #[test]
    fn node_that_missed_a_full_stop_must_be_upgraded_first() {
        let lines = lines(&with_node(18, "0.3.0", 16, false));
        assert_eq!(lines[0], "Format in force: 18");
        assert!(
            lines[5].starts_with("warning: b cannot return with 0.3.0, which does not read format 18"),
            "{lines:?}"
        );
    }
}
