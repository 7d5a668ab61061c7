//! `shoal volume move` moves volumes and their services to another node.

use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::Args;
use futures::StreamExt;
use shoal_api::storage::{MoveEvent, PlannedMove};
use shoal_api::units::size;
use shoal_client::{Client, ClientError};

use crate::commands::output::Output;

#[derive(Debug, Args)]
pub struct MoveArgs {
    /// Replace other copies of the volumes on the destination node.
    #[arg(short, long)]
    force: bool,
    /// Check the move and show what would move, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Volume name.
    #[arg(value_name = "VOLUME")]
    name: String,
    /// Name or ID of the destination node.
    #[arg(value_name = "NODE")]
    node: String,
}

/// A request to move a volume and the volumes that belong with it.
pub(in crate::commands) struct Relocation<'a> {
    pub(in crate::commands) volume: &'a str,
    /// The destination. If this is empty, the node chooses one.
    pub(in crate::commands) node: &'a str,
    pub(in crate::commands) force: bool,
}

pub(super) async fn run(args: &MoveArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    client.node(&args.node).await?;
    let relocation = Relocation { volume: &args.name, node: &args.node, force: args.force };

    let planned = relocation.check(client).await?;
    if planned.volumes.is_empty() {
        output.line(&format!("{} lives on {}", args.name, args.node))?;
    } else if args.dry_run {
        output.line(&format!("Would move {}", describe(&planned)))?;
    } else {
        relocation.run(&planned, client, output).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Describes a move, such as `conf, data (12MB) to node2, which restarts db.1`.
pub(in crate::commands) fn describe(planned: &PlannedMove) -> String {
    let mut text = planned.volumes.join(", ");
    if let Some(bytes) = planned.bytes {
        text.push_str(&format!(" ({})", size(bytes)));
    }
    text.push_str(&format!(" to {}", planned.node));
    if !planned.tasks.is_empty() {
        text.push_str(&format!(", which restarts {}", planned.tasks.join(", ")));
    }
    text
}

impl Relocation<'_> {
    /// Asks the node whether the move is possible. This changes nothing.
    pub(in crate::commands) async fn check(&self, client: &Client) -> Result<PlannedMove, ClientError> {
        client.plan_volume_move(self.volume, self.node, self.force).await
    }

    /// Runs a move that [`Self::check`] has returned, and waits until its tasks run again.
    pub(in crate::commands) async fn run(
        &self,
        planned: &PlannedMove,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let node = if self.node.is_empty() { &planned.node } else { self.node };
        output.note(&format!("Moving {}", describe(planned)));

        // The node cancels the move when the connection closes.
        let followed = tokio::select! {
            followed = self.follow(node, client, output) => Some(followed),
            _ = tokio::signal::ctrl_c() => None,
        };
        output.clear_progress();
        followed.context(
            "interrupted: the tasks start again on the node that has their volumes, which `shoal volume ls` shows",
        )?
    }

    async fn follow(&self, node: &str, client: &Client, output: &mut Output) -> anyhow::Result<()> {
        const LOST: &str = "lost the connection to the node: run `shoal volume ls` to see where the volumes are";

        let mut events = client.move_volume(self.volume, node, self.force).await?;
        while let Some(event) = events.next().await {
            let event = match event {
                // A later release may send other kinds of events.
                Err(ClientError::InvalidResponse { .. }) => continue,
                Err(ClientError::Interrupted(cause)) => bail!("{LOST}: {cause}"),
                event => event?,
            };
            match event {
                MoveEvent::Progress(text) => output.progress(&text),
                MoveEvent::Warning(text) => output.warning(text),
                MoveEvent::Moved(volumes) => {
                    for volume in volumes {
                        // A closed standard output must not end the move.
                        let _ = output.line(&format!("{volume} lives on {node}"));
                    }
                }
                MoveEvent::Failed(why) => bail!("{why}"),
                MoveEvent::Done => return Ok(()),
            }
        }
        bail!(LOST)
    }
}
