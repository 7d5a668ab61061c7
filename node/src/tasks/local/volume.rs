//! Volumes of this node as archives, by the host's `tar`, which keeps owners, links, holes and attributes.
//!
//! Input: a request, and for an import the archive. Output: a session, with the archive of an export. An import is
//! unpacked beside the volume, and takes its place only once all of it is on the disk.

use std::fs::File;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use anyhow::{Context, ensure};
use bytes::BytesMut;
use shoal_cluster::intent::model::service::container::VolumeName;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::mpsc;

use crate::tasks::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, TaskError, VolumeRequest, WAITING_MAX};
use crate::volumes::Volumes;

/// What only GNU's `tar` knows.
const GNU: [&str; 4] = ["--sparse", "--acls", "--xattrs", "--xattrs-include=*"];
/// An archive ends with so many zeros.
const END_BYTES: usize = 1_024;
const GZIP: [u8; 2] = [0x1f, 0x8b];
/// So much of what `tar` complains of is passed on.
const COMPLAINT_BYTES_MAX: u64 = 1_000;

/// Begins what is asked.
pub(super) fn open(volumes: Arc<Volumes>, request: VolumeRequest) -> Result<Session, TaskError> {
    match &request {
        VolumeRequest::Export(name) if volumes.find(name).is_none() => {
            return Err(TaskError::Refused(format!("it has no volume {name}")));
        }
        VolumeRequest::Import { name, replace: false } if volumes.has_contents(name) => {
            return Err(TaskError::Refused(format!("volume {name} is not empty there: --force replaces what it has")));
        }
        VolumeRequest::Export(_) | VolumeRequest::Import { .. } | VolumeRequest::Remove(_) => {}
    }
    let ((input, received), (sender, output)) = (mpsc::channel(WAITING_MAX), mpsc::channel(WAITING_MAX));
    tokio::spawn(async move {
        let done = match request {
            VolumeRequest::Export(name) => export(&volumes.path(name.as_str()), &sender).await,
            VolumeRequest::Import { name, .. } => import(volumes, name, received).await,
            VolumeRequest::Remove(name) => {
                async { Ok(tokio::task::spawn_blocking(move || volumes.remove(&name)).await??) }.await
            }
        };
        // Whoever asked may have gone.
        if let Err(why) = &done {
            let _ = sender.send(SessionOutput::Stderr(format!("{why:#}").into())).await;
        }
        let _ = sender.send(SessionOutput::Exit(done.is_err().into())).await;
    });
    Ok(Session { pid: 0, input, output })
}

async fn export(data: &Path, sender: &mpsc::Sender<SessionOutput>) -> anyhow::Result<()> {
    let mut tar = tar(data, &["-cf", "-", "."]).await?;
    let (mut archive, complaint) = (tar.stdout.take().context("piped")?, tokio::spawn(complaint(tar.stderr.take())));
    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES_MAX);
        if archive.read_buf(&mut piece).await? == 0 {
            break;
        }
        sender.send(SessionOutput::Stdout(piece.freeze())).await?;
    }
    ensure!(tar.wait().await?.success(), "{}. If a task writes to it, scale its service to 0 first", complaint.await?);
    Ok(())
}

async fn import(volumes: Arc<Volumes>, name: VolumeName, archive: mpsc::Receiver<SessionInput>) -> anyhow::Result<()> {
    let incoming = volumes.incoming()?;
    let unpacked = unpack(&incoming, archive).await;
    let settle = move || {
        let done = unpacked.and_then(|()| {
            rustix::fs::syncfs(File::open(&incoming)?)?;
            Ok(volumes.exchange(&name, &incoming)?)
        });
        // What the volume had before, or half an archive. The next start removes what stays.
        let _ = shoal_containers::remove_tree(&incoming);
        done
    };
    tokio::task::spawn_blocking(settle).await?
}

async fn unpack(into: &Path, mut archive: mpsc::Receiver<SessionInput>) -> anyhow::Result<()> {
    let Some(SessionInput::Data(mut piece)) = archive.recv().await else { anyhow::bail!("the archive is empty") };
    let is_gzip = piece.starts_with(&GZIP);
    let mut tar = tar(into, &[if is_gzip { "-xpzf" } else { "-xpf" }, "-"]).await?;
    let (mut input, complaint) = (tar.stdin.take().context("piped")?, tokio::spawn(complaint(tar.stderr.take())));
    let mut zeros = 0;
    loop {
        let last = piece.iter().rev().take_while(|byte| **byte == 0).count();
        zeros = if last == piece.len() { zeros + last } else { last };
        // If `tar` reads no more, its exit status says why.
        let (Ok(()), Some(SessionInput::Data(next))) = (input.write_all(&piece).await, archive.recv().await) else {
            break;
        };
        piece = next;
    }
    drop(input);
    ensure!(tar.wait().await?.success(), "{}", complaint.await?);
    // `tar` takes an archive that is cut between two files for whole.
    ensure!(is_gzip || zeros >= END_BYTES, "the archive is cut short");
    Ok(())
}

async fn tar(directory: &Path, arguments: &[&str]) -> anyhow::Result<Child> {
    let version = Command::new("tar").arg("--version").output().await.context("cannot run `tar`: install it")?;
    let is_gnu = String::from_utf8_lossy(&version.stdout).contains("GNU tar");
    let mut tar = Command::new("tar");
    tar.arg("--numeric-owner").args(GNU.iter().filter(|_| is_gnu)).arg("-C").arg(directory).args(arguments);
    Ok(tar.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?)
}

/// Returns the beginning of what `tar` complains of, once it has ended.
async fn complaint(stream: Option<ChildStderr>) -> String {
    let mut said = Vec::new();
    if let Some(mut stream) = stream {
        let _ = (&mut stream).take(COMPLAINT_BYTES_MAX).read_to_end(&mut said).await;
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
    String::from_utf8_lossy(&said).trim().replace('\n', "; ")
}
