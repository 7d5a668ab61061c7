//! `shoal volume move` moves volumes and their services to another node.

use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use bollard::models::Service;
use clap::Args;
use futures::TryStreamExt;
use http_body_util::BodyExt;
use hyper::Method;
use shoal_api::storage::{MoveEvent, PlannedMove};
use shoal_api::units::size;
use shoal_api::volumes::PlaceVolume;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use crate::client::{Client, ClientError, encoded};
use crate::commands::output::Output;
use crate::commands::service::{self, WaitArgs, run_scale};

/// The maximum length of one event of a move.
const EVENT_BYTES_MAX: usize = 4 << 20;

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
    client.get_json::<serde_json::Value>(&format!("/nodes/{}", encoded(&args.node))).await?;
    let relocation = Relocation { volume: &args.name, node: &args.node, force: args.force };

    let planned = match relocation.check(client).await {
        Ok(planned) => planned,
        // The node runs an earlier release, which moves one unused volume at a time.
        Err(ClientError::Rejected { message, .. }) if message == "page not found" && !args.dry_run => {
            let volumes = vec![args.name.clone()];
            PlannedMove { node: args.node.clone(), volumes, needs_scaling: true, ..PlannedMove::default() }
        }
        Err(error) => return Err(error.into()),
    };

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
    fn path(&self, node: &str) -> String {
        format!("/shoal/volumes/{}/relocation?node={}&force={}", encoded(self.volume), encoded(node), self.force)
    }

    /// Asks the node whether the move is possible. This changes nothing.
    pub(in crate::commands) async fn check(&self, client: &Client) -> Result<PlannedMove, ClientError> {
        client.get_json(&self.path(self.node)).await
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
        if planned.needs_scaling {
            return self.run_with_scaling(planned, node, client, output).await;
        }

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

        let body = client.open_with(Method::POST, &self.path(node)).await?.into_body();
        let reader = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
        let mut lines = FramedRead::new(reader, LinesCodec::new_with_max_length(EVENT_BYTES_MAX));

        while let Some(line) = lines.try_next().await.context(LOST)? {
            // A later release may send other kinds of events.
            let Ok(event) = serde_json::from_str(&line) else { continue };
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

    /// Moves volumes from a node whose release cannot stop the tasks itself. The replica counts are restored even if
    /// the move fails.
    async fn run_with_scaling(
        &self,
        planned: &PlannedMove,
        node: &str,
        client: &Client,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let services: Vec<Service> = service::get_json(client, "/services").await?;
        let users: Vec<(String, u32)> = services.into_iter().filter_map(|service| user(service, planned)).collect();
        for (name, replicas) in &users {
            output.note(&format!(
                "Stopping {name} during the move. If this command is killed, run: shoal service scale {name}={replicas}"
            ));
        }

        let stop_and_move = async {
            let stopped: Vec<_> = users.iter().map(|(name, _)| (name.clone(), 0)).collect();
            let code = run_scale(WaitArgs::new(true), &stopped, client, output).await?;
            ensure!(code == ExitCode::SUCCESS, "the services that mount it are still running");

            let path = format!("/shoal/volumes/{}/move?force={}", encoded(self.volume), self.force);
            client.post_without_response(&path, &PlaceVolume { node: node.to_owned() }).await?;
            for volume in &planned.volumes {
                output.line(&format!("{volume} lives on {node}"))?;
            }
            Ok(())
        };
        // The signal handler is installed first, so that Ctrl-C cannot end the process while a service is stopped.
        let moved = tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
            moved = stop_and_move => moved,
        };

        let restored = run_scale(WaitArgs::new(moved.is_ok()), &users, client, output).await;
        moved.with_context(|| format!("cannot move volume {}", self.volume))?;
        ensure!(restored? == ExitCode::SUCCESS, "the volumes were moved, but their services are not running yet");
        Ok(())
    }
}

/// Returns the name and replica count of a service, if it mounts one of the volumes and has at least one replica.
fn user(service: Service, planned: &PlannedMove) -> Option<(String, u32)> {
    let spec = service.spec?;
    let mounts = spec.task_template?.container_spec?.mounts?;
    let replicas = u32::try_from(spec.mode?.replicated?.replicas?).ok().filter(|replicas| *replicas > 0)?;
    let mut sources = mounts.iter().filter_map(|mount| mount.source.as_ref());
    sources.any(|source| planned.volumes.contains(source)).then_some((spec.name?, replicas))
}
