//! `shoal upgrade`: how far an upgrade has come, and whether nodes can still go back.

use std::process::ExitCode;

use clap::Args;
use shoal_api::status::{HoldFormat, NodeBehind, Status, UpgradeStatus};

use super::output::Output;
use super::table::table;
use crate::client::Client;

/// What to do about the format in force.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Keep the format in force when all nodes are replaced, so that they can go back to the last release.
    #[arg(long, conflicts_with = "finish")]
    hold: bool,
    /// Let go of a format that was held: from then on no node can go back.
    #[arg(long)]
    finish: bool,
}

pub(super) async fn run(args: &UpgradeArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if args.hold || args.finish {
        client.tell("/shoal/upgrade", &HoldFormat { hold: args.hold }).await?;
    }
    let status: Status = client.ask("/shoal/status").await?;
    for line in lines(&status.upgrade) {
        output.line(&line)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn lines(upgrade: &UpgradeStatus) -> Vec<String> {
    let UpgradeStatus { in_force, possible, newest, held, behind, .. } = upgrade;
    let mut lines = vec![format!("Format in force: {in_force}")];
    lines.push(match (behind.is_empty(), *held) {
        (true, false) => "All nodes run a release that reads it, and none reads a newer one.".to_owned(),
        (true, true) => format!(
            "All nodes read format {possible}, and it is held back: any can go back to the last release. `shoal upgrade --finish` \
             ends that."
        ),
        (false, _) => format!("Format {newest} follows once these nodes run a release that reads it:"),
    });
    if !behind.is_empty() {
        let state = |up: bool| if up { "up" } else { "down" };
        let row = |node: &NodeBehind| {
            [node.name.clone(), node.version.clone(), node.format.to_string(), state(node.up).to_owned()]
        };
        lines.push(String::new());
        lines.extend(table(["NODE", "RELEASE", "FORMAT", "STATE"], &behind.iter().map(row).collect::<Vec<_>>()));
    }
    lines.extend(warnings(upgrade));
    lines
}

/// Returns what keeps services from being as they are wanted: nodes that cannot read what is written.
pub(super) fn warnings(upgrade: &UpgradeStatus) -> Vec<String> {
    let late = upgrade.behind.iter().filter(|node| node.up && node.format < upgrade.in_force);
    let late = late.map(|node| {
        format!(
            "warning: {} runs {} and needs a release that reads format {}: until then it keeps the tasks that it has and gets no \
             others",
            node.name, node.version, upgrade.in_force
        )
    });
    let frozen = upgrade.frozen.iter().map(|service| {
        format!(
            "warning: service {service} was written by a later release than this node runs: its tasks here stay as they are until \
             the binary is replaced"
        )
    });
    late.chain(frozen).collect()
}

/// Tells people beside a list of services or tasks what keeps them from being as they are wanted.
pub(super) async fn warn(client: &Client, output: &mut Output) {
    // The list itself has been printed; a node that ends now is no error of it.
    if let Ok(status) = client.ask::<Status>("/shoal/status").await {
        warnings(&status.upgrade).iter().for_each(|warning| output.note(warning));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(format: u16, up: bool) -> NodeBehind {
        NodeBehind { name: "b".to_owned(), version: "0.1.0".to_owned(), format, up }
    }

    #[test]
    fn a_node_that_cannot_read_what_is_written_is_named_wherever_services_are_listed() {
        let upgrade =
            |in_force, behind| UpgradeStatus { in_force, possible: 1, newest: 2, behind, ..Default::default() };
        assert!(
            warnings(&upgrade(1, vec![behind(1, true)])).is_empty(),
            "an upgrade that goes on is nothing to warn of"
        );
        assert!(warnings(&upgrade(2, vec![behind(1, false)])).is_empty());
        assert!(warnings(&upgrade(2, vec![behind(1, true)]))[0].starts_with("warning: b runs 0.1.0 and needs"));
        let lines = lines(&upgrade(1, vec![behind(1, false)]));
        assert_eq!(lines[1], "Format 2 follows once these nodes run a release that reads it:");
        assert!(lines[4].starts_with("b ") && lines[4].ends_with("down"), "{lines:?}");
    }
}
