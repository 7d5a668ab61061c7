//! `shoal volume rm` removes volumes or single copies, and reports which data is left.

use clap::Args;
use shoal_api::storage::ClusterVolume;
use shoal_api::volumes::HOME_DRIVER;
use shoal_client::Client;

use crate::commands::output::Output;

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// Give up a volume whose node is down, or a home that a service uses. The service can then start without its
    /// data on another node.
    #[arg(short, long)]
    force: bool,
    /// Remove the copy on this node [default: the node that runs the command].
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Volume names.
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
}

pub(super) async fn run(args: &RemoveArgs, client: &Client, output: &mut Output) -> anyhow::Result<()> {
    for name in &args.volumes {
        if let Some(node) = &args.node {
            client.remove_volume_on(name, node, args.force).await?;
            output.line(name)?;
            continue;
        }

        // This fails outside a cluster. Only the notes depend on it.
        let before = client.locate_volume(name).await.unwrap_or_default();
        client.remove_volume(name, args.force).await?;

        output.line(name)?;
        for note in before.volumes.iter().filter(|volume| volume.assigned).flat_map(notes) {
            output.note(&note);
        }
    }
    Ok(())
}

/// Describes the data that is left after a removal, given the volume's state before it.
fn notes(volume: &ClusterVolume) -> Vec<String> {
    let name = &volume.name;
    let node = volume.node.as_deref().unwrap_or_default();
    if volume.driver == HOME_DRIVER {
        let mut notes = vec![format!("Gave up the home of {} on {node}. No files were deleted.", volume.mountpoint)];
        if !volume.lost && !volume.services.is_empty() {
            notes.push(format!(
                "The service chooses {node} again if it runs there, or if only that node has files at this path. To \
                 move it, use `shoal volume place --force {name} NODE`."
            ));
        }
        return notes;
    }
    if !volume.here && !volume.lost {
        return vec![format!("Removed only this node's copy. Volume {name} still lives on {node}.")];
    }

    let mut notes = Vec::new();
    if volume.lost {
        notes.push(format!("Gave up volume {name} on {node}. Its files stay on that machine."));
    }
    for copy in &volume.copies {
        notes.push(format!("The other copy on {} was kept. `shoal volume ls` shows its name.", copy.node));
    }
    notes
}
