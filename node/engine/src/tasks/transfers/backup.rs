//! Sends a snapshot of one volume, or a backup of the whole node, as a tar archive.
//!
//! The first piece of the session's output is a [`SnapshotReport`] as JSON. The archive follows.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use shoal_api::snapshot::SnapshotReport;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::Runtime;
use tokio::sync::mpsc::Sender;

use super::volume::{send_archive, send_directory};
use crate::store::backup;
use crate::tasks::{NodeBackup, PIECE_BYTES_MAX, SessionOutput};
use crate::volumes::Volumes;
use crate::volumes::snapshot::{self, PauseTooShort, Snapshot, Subjects};

/// An export that keeps tasks from starting fails if its client reads nothing for this long.
pub(super) const STALL_MAX: Duration = Duration::from_mins(2);

pub(super) async fn volume(
    runtime: &Runtime,
    volumes: &Volumes,
    name: VolumeName,
    pause_max: Duration,
    sender: &Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let live = volumes.path(name.as_str());
    let snapshot = take(runtime, volumes, [name.clone()].into(), pause_max).await?;

    send_report(&snapshot.report, sender).await?;
    let directory = if snapshot.in_place.is_empty() { snapshot.staging.path(&name) } else { live };
    send_directory(&directory, stall_max(&snapshot), sender).await
}

pub(super) async fn node(
    runtime: &Runtime,
    volumes: &Volumes,
    request: NodeBackup,
    sender: &Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let names = volumes.list().into_iter().map(|volume| volume.name).collect();
    let snapshot = take(runtime, volumes, names, request.pause_max).await?;

    // The state is read after the volumes, so that it records the location of each of them.
    let data = request.data_dir.clone();
    let entries = tokio::task::spawn_blocking(move || backup::entries(&data)).await?;
    let entries = Bytes::from(entries.context("cannot read the node's identity and state")?);

    let staging = snapshot.staging.directory();
    let mut members: Vec<OsString> = vec!["volumes".into()];
    let mut live: Vec<OsString> = snapshot.in_place.keys().map(|name| format!("volumes/{name}").into()).collect();
    if request.images && copy_image_index(&request.data_dir, staging).context("cannot read the list of images")? {
        members.push("images".into());
        live.push("images/blobs".into());
    }
    if !live.is_empty() {
        members.extend(["-C".into(), std::path::absolute(&request.data_dir)?.into()]);
        members.extend(live);
    }

    send_report(&snapshot.report, sender).await?;
    for piece in entries.chunks(PIECE_BYTES_MAX) {
        sender.send_timeout(SessionOutput::Stdout(entries.slice_ref(piece)), stall_max(&snapshot)).await?;
    }
    send_archive(staging, &members, stall_max(&snapshot), sender).await
}

async fn take(
    runtime: &Runtime,
    volumes: &Volumes,
    names: BTreeSet<VolumeName>,
    pause_max: Duration,
) -> anyhow::Result<Snapshot> {
    match snapshot::take(runtime, volumes, &Subjects { volumes: names, ..Subjects::default() }, pause_max).await {
        Err(error) if error.is::<PauseTooShort>() => Err(anyhow!("{error:#}: raise the limit with --pause-timeout")),
        taken => taken,
    }
}

/// Copies the index of the image store, which a pull can replace at any time. Returns `false` if there is no index.
fn copy_image_index(data: &Path, staging: &Path) -> std::io::Result<bool> {
    let index = data.join("images/index.json");
    if !index.try_exists()? {
        return Ok(false);
    }

    shoal_sys::file::create_directory(&staging.join("images"))?;
    fs::copy(index, staging.join("images/index.json")).map(|_| true)
}

fn stall_max(snapshot: &Snapshot) -> Duration {
    if snapshot.in_place.is_empty() { Duration::MAX } else { STALL_MAX }
}

async fn send_report(report: &SnapshotReport, sender: &Sender<SessionOutput>) -> anyhow::Result<()> {
    Ok(sender.send(SessionOutput::Stdout(serde_json::to_vec(report)?.into())).await?)
}
