//! `shoal volume ls` lists the volumes of the cluster or of this node.

use std::process::ExitCode;

use clap::Args;
use shoal_api::storage::{ClusterVolume, ClusterVolumes};
use shoal_api::units::size;
use shoal_api::volumes::{HOME_DRIVER, ShownVolume, VolumeList};
use shoal_client::Client;

use crate::commands::format::Column;
use crate::commands::objects::ListArgs;
use crate::commands::output::Output;
use crate::commands::words::joined;

/// The template fields that need the other nodes.
const CLUSTER_FIELDS: [&str; 5] = [".Node", ".Size", ".Services", ".Copies", ".HostPath"];
/// The maximum number of nodes that a warning names.
const NAMED_MAX: usize = 5;

#[derive(Debug, Args)]
pub struct VolumeListArgs {
    #[command(flatten)]
    list: ListArgs,
    /// List the volumes of all nodes with --quiet and --format too.
    #[arg(long)]
    cluster: bool,
}

impl VolumeListArgs {
    /// Scripts pass the output of `--quiet` and `--format` to commands that act on this node, such as `volume rm`.
    fn wants_cluster(&self) -> bool {
        let template = self.list.format.format.as_deref().unwrap_or_default();
        self.cluster || self.list.is_plain() || CLUSTER_FIELDS.iter().any(|field| template.contains(field))
    }
}

pub(super) async fn run(args: &VolumeListArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if args.wants_cluster() {
        match client.cluster_volumes(&args.list.filter.filters()).await {
            Ok(listed) => return print_cluster(&args.list, listed, output),
            // The node is not in a cluster.
            Err(error) if error.is_status(503) => {}
            Err(error) => return Err(error.into()),
        }
    }

    let VolumeList { volumes, .. } = client.volumes(&args.list.filter.filters()).await?;
    let row = |ShownVolume { driver, name, status, mountpoint, scope, labels, .. }| {
        // The status has a `Node` entry only if the volume is on another node or is not tied to a node.
        let lives = status.get("Node").cloned().unwrap_or_else(|| "here".to_owned());
        [driver, name, lives, mountpoint, scope, joined(&labels)]
    };
    let columns = [
        ("DRIVER", "Driver"),
        ("VOLUME NAME", "Name"),
        ("LIVES", "Lives"),
        ("", "Mountpoint"),
        ("", "Scope"),
        ("", "Labels"),
    ];
    args.list.print(columns, 1, &volumes.into_iter().map(row).collect::<Vec<_>>(), output)
}

fn print_cluster(args: &ListArgs, mut listed: ClusterVolumes, output: &mut Output) -> anyhow::Result<ExitCode> {
    let has_homes = listed.volumes.iter().any(|volume| volume.driver == HOME_DRIVER);
    let columns: [Column; 11] = [
        ("DRIVER", "Driver"),
        ("VOLUME NAME", "Name"),
        ("NODE", "Node"),
        ("SIZE", "Size"),
        ("SERVICES", "Services"),
        ("OTHER COPIES", "Copies"),
        (if has_homes { "HOST PATH" } else { "" }, "HostPath"),
        ("", "Lives"),
        ("", "Mountpoint"),
        ("", "Scope"),
        ("", "Labels"),
    ];

    if args.quiet {
        listed.volumes.dedup_by(|one, other| one.name == other.name);
    }
    let rows: Vec<_> = listed.volumes.iter().map(|volume| row(volume, args.is_plain())).collect();
    let code = args.print(columns, 1, &rows, output)?;

    if !listed.unanswered.is_empty() {
        let named = listed.unanswered.iter().take(NAMED_MAX);
        let mut nodes: Vec<String> = named.map(|(node, why)| format!("{node} ({why})")).collect();
        if listed.unanswered.len() > NAMED_MAX {
            nodes.push("others".to_owned());
        }
        output.warning(format!("sizes and copies are unknown for {}", nodes.join(", ")));
    }
    Ok(code)
}

fn row(volume: &ClusterVolume, is_plain: bool) -> [String; 11] {
    let is_home = volume.driver == HOME_DRIVER;
    let node = volume.node.clone().unwrap_or_else(|| "any".to_owned());
    let lives = match &volume.node {
        Some(_) if !volume.assigned => "none",
        Some(_) if volume.here => "here",
        _ => &node,
    };
    let mark = match (is_plain, volume.here, volume.lost) {
        (true, true, _) => " (here)",
        (true, false, true) => " (down)",
        _ => "",
    };

    let bytes = match (volume.bytes, &volume.node) {
        (Some(bytes), _) => size(bytes),
        (None, Some(_)) if !is_home => "unknown".to_owned(),
        (None, _) => "-".to_owned(),
    };
    let copies = volume.copies.iter().map(|copy| match copy.bytes.filter(|_| is_plain) {
        Some(bytes) => format!("{} ({})", copy.node, size(bytes)),
        None => copy.node.clone(),
    });

    [
        volume.driver.clone(),
        volume.name.clone(),
        format!("{node}{mark}"),
        bytes,
        volume.services.join(","),
        copies.collect::<Vec<_>>().join(","),
        if is_home { volume.mountpoint.clone() } else { String::new() },
        lives.to_owned(),
        volume.mountpoint.clone(),
        "local".to_owned(),
        joined(&volume.labels),
    ]
}
