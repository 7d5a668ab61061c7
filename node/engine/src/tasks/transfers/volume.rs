//! Exports and imports this node's volumes as tar archives.
//!
//! The host's `tar` does the work, which preserves owners, links, sparse files and extended attributes. An import is
//! unpacked into a temporary directory and replaces the volume only once all of it is on disk.

use std::ffi::{OsStr, OsString};
use std::io::{BufReader, ErrorKind};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::{Bytes, BytesMut};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use shoal_api::snapshot::PAUSE_DEFAULT;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::Runtime;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStderr, Command};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;
use tokio_util::io::SyncIoBridge;

use super::{backup, capture};
use crate::tasks::{PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, TaskError, VolumeRequest, WAITING_MAX};
use crate::volumes::exchange::Member;
use crate::volumes::host_directory::HostDirectory;
use crate::volumes::room::Room;
use crate::volumes::{Volumes, archive_end, snapshot};

/// Options that only GNU tar supports.
const GNU_OPTIONS: [&str; 4] = ["--sparse", "--acls", "--xattrs", "--xattrs-include=*"];
/// With these options, all copies of an unchanged volume give the same archive.
const GNU_CREATE_OPTIONS: [&str; 3] = ["--format=posix", "--sort=name", "--pax-option=delete=atime,delete=ctime"];
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
/// Maximum memory of `tar` during an import.
const TAR_BYTES_MAX: u64 = 2 << 30;
/// The error output of `tar` is truncated to this length.
const STDERR_BYTES_MAX: u64 = 1_000;

/// Starts a volume operation and returns its session.
pub(in crate::tasks) fn open(
    runtime: Runtime,
    volumes: Arc<Volumes>,
    request: VolumeRequest,
) -> Result<Session, TaskError> {
    check(&runtime, &volumes, &request).map_err(|error| TaskError::Refused(error.to_string()))?;

    let (input, received) = mpsc::channel(WAITING_MAX);
    let (sender, output) = mpsc::channel(WAITING_MAX);
    tokio::spawn(async move {
        let done = match request {
            VolumeRequest::Export(name) => send_directory(&volumes.path(name.as_str()), Duration::MAX, &sender).await,
            VolumeRequest::Snapshot { name, pause_ms } => {
                let pause = pause_ms.map_or(PAUSE_DEFAULT, Duration::from_millis);
                while_connected(received, backup::volume(&runtime, &volumes, name, pause, &sender)).await
            }
            VolumeRequest::Backup(request) => {
                while_connected(received, backup::node(&runtime, &volumes, request, &sender)).await
            }
            VolumeRequest::Capture { subjects, pause_max } => {
                while_connected(received, capture::keep(&runtime, &volumes, &subjects, pause_max, &sender)).await
            }
            VolumeRequest::Import { name, replace } => import(volumes, name, replace, None, received).await,
            VolumeRequest::ImportTogether { name, replace, group } => {
                let member = volumes.join(group);
                import(volumes, name, replace, Some(member), received).await
            }
            VolumeRequest::ImportDirectory(directory) => import_directory(directory, received).await,
            VolumeRequest::Remove(name) => remove(volumes, name).await,
        };

        super::end_session(done, &sender).await;
    });
    Ok(Session { pid: 0, input, output })
}

fn check(runtime: &Runtime, volumes: &Volumes, request: &VolumeRequest) -> anyhow::Result<()> {
    match request {
        VolumeRequest::Export(name) | VolumeRequest::Snapshot { name, .. } => check_export(volumes, name),
        VolumeRequest::Capture { subjects, .. } => {
            subjects.volumes.iter().try_for_each(|name| check_export(volumes, name))
        }
        VolumeRequest::Import { name, replace } | VolumeRequest::ImportTogether { name, replace, .. } => {
            check_import(volumes, name, *replace)
        }
        VolumeRequest::ImportDirectory(directory) => {
            snapshot::check_unwritten(runtime, volumes, directory)?;
            directory.check_empty()
        }
        VolumeRequest::Backup(_) | VolumeRequest::Remove(_) => Ok(()),
    }
}

fn check_export(volumes: &Volumes, name: &VolumeName) -> anyhow::Result<()> {
    let volume = volumes.find(name).with_context(|| format!("the node has no volume {name}"))?;
    ensure!(volume.about.options.is_none(), "volume {name} has mount options: its data is not on the node");
    Ok(())
}

fn check_import(volumes: &Volumes, name: &VolumeName, replace: bool) -> anyhow::Result<()> {
    volumes.references.while_unmounted(name, || ())?;
    ensure!(
        replace || !volumes.has_contents(name),
        "volume {name} is not empty on that node: --force replaces its contents"
    );
    Ok(())
}

async fn remove(volumes: Arc<Volumes>, name: VolumeName) -> anyhow::Result<()> {
    spawn_blocking(move || volumes.remove(&name)).await??;
    Ok(())
}

/// Runs `work` until the requester closes the session's input. Cancelling a snapshot resumes its tasks at once.
async fn while_connected(
    mut input: mpsc::Receiver<SessionInput>,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::select! {
        done = work => done,
        _ = input.recv() => anyhow::bail!("the client has disconnected"),
    }
}

/// Sends the contents of a directory as an archive.
pub(super) async fn send_directory(
    directory: &Path,
    stall_max: Duration,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    send_archive(directory, &[".".into()], stall_max, sender).await
}

/// Sends an archive of `members`, which are relative to `directory`. Fails if the client stalls for `stall_max`.
pub(super) async fn send_archive(
    directory: &Path,
    members: &[OsString],
    stall_max: Duration,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let mut tar = tar(directory, &[&["-cf".into(), "-".into()], members].concat()).await?;
    let mut archive = tar.stdout.take().context("the stdout of `tar` is not piped")?;
    let stderr = tokio::spawn(read_stderr(tar.stderr.take()));

    loop {
        let mut piece = BytesMut::with_capacity(PIECE_BYTES_MAX);
        if archive.read_buf(&mut piece).await? == 0 {
            break;
        }
        sender.send_timeout(SessionOutput::Stdout(piece.freeze()), stall_max).await?;
    }

    ensure!(tar.wait().await?.success(), "{}", stderr.await?);
    Ok(())
}

async fn import(
    volumes: Arc<Volumes>,
    name: VolumeName,
    replace: bool,
    member: Option<Member>,
    mut archive: mpsc::Receiver<SessionInput>,
) -> anyhow::Result<()> {
    let incoming = volumes.incoming()?;
    let imported = async {
        unpack(&incoming, &volumes.path(name.as_str()), first_piece(&mut archive).await?, archive).await?;
        let incoming = incoming.clone();
        let synced = incoming.clone();
        spawn_blocking(move || shoal_sys::file::sync_file_system(&synced)).await??;

        // A container may have written to the volume during the transfer.
        check_import(&volumes, &name, replace)?;
        match member {
            Some(member) => member.exchange(volumes, name, incoming).await,
            None => Ok(spawn_blocking(move || volumes.exchange(&name, &incoming)).await??),
        }
    };
    let imported = imported.await;

    // The directory now holds the old contents or a partial import. If this fails, the next daemon removes it.
    let _ = spawn_blocking(move || shoal_containers::remove_tree(&incoming)).await;
    imported
}

async fn import_directory(directory: HostDirectory, mut archive: mpsc::Receiver<SessionInput>) -> anyhow::Result<()> {
    // A plan sends no archive, and must not create the directory.
    let first = first_piece(&mut archive).await?;
    let incoming = directory.incoming().with_context(|| format!("cannot write to {}", directory.path.display()))?;
    let unpacked = unpack(&incoming, &directory.path, first, archive).await;

    let commit = move || {
        let done = unpacked.and_then(|()| directory.fill(&incoming));
        // If this fails, the next restore removes the directory.
        let _ = shoal_containers::remove_tree(&incoming);
        done
    };
    spawn_blocking(commit).await?
}

async fn first_piece(archive: &mut mpsc::Receiver<SessionInput>) -> anyhow::Result<Bytes> {
    let Some(SessionInput::Data(piece)) = archive.recv().await else { anyhow::bail!("the archive is empty") };
    Ok(piece)
}

/// An archive without an entry for `.` keeps the owner and the mode of the directory `replaced`, if that exists.
async fn unpack(
    into: &Path,
    replaced: &Path,
    mut piece: Bytes,
    mut archive: mpsc::Receiver<SessionInput>,
) -> anyhow::Result<()> {
    if let Ok(current) = replaced.metadata() {
        chown(into, Some(current.uid()), Some(current.gid())).context("cannot keep the owner of the volume")?;
        std::fs::set_permissions(into, current.permissions()).context("cannot keep the mode of the volume")?;
    }

    let room = Room::of(into)?;
    let is_gzip = piece.starts_with(&GZIP_MAGIC);
    let mut tar = tar(into, &[if is_gzip { "-xpzf" } else { "-xpf" }, "-"]).await?;
    let mut input = tar.stdin.take().context("the stdin of `tar` is not piped")?;
    let stderr = tokio::spawn(read_stderr(tar.stderr.take()));

    // `tar` does not limit the size of a name or a sparse map.
    if let Some(pid) = tar.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
        // This fails only if `tar` has exited or already has a lower limit.
        let _ = prlimit(Some(pid), Resource::As, Rlimit { current: Some(TAR_BYTES_MAX), maximum: Some(TAR_BYTES_MAX) });
    }

    // `tar` can be this far ahead of the check, and gzip expands data up to 1,000 times.
    let lead_bytes = if is_gzip { 16 << 10 } else { 2 * PIECE_BYTES_MAX };
    let (mut copy, copied) = tokio::io::duplex(lead_bytes);
    let mut copied = BufReader::with_capacity(lead_bytes, SyncIoBridge::new(copied));
    let check = spawn_blocking(move || {
        archive_end::find(&mut copied, is_gzip)?;
        std::io::copy(&mut copied, &mut std::io::sink())
    });

    // A write fails when its reader has stopped. The results of both readers are checked below.
    while copy.write_all(&piece).await.is_ok() {
        if room.is_low()? {
            let room = room.clone();
            if let Err(error) = spawn_blocking(move || room.check()).await? {
                tar.kill().await?;
                return Err(error.into());
            }
        }

        let written = input.write_all(&piece).await;
        let Some(SessionInput::Data(next)) = archive.recv().await else { break };
        if written.is_err() {
            break;
        }
        piece = next;
    }
    drop(input);
    drop(copy);

    let status = tar.wait().await?;
    match check.await? {
        // The check also sees an early end if `tar` has failed, for example on a full disk.
        Err(error) if status.success() || error.kind() != ErrorKind::UnexpectedEof => {
            Err(error).context("invalid tar archive")
        }
        _ if status.success() => Ok(()),
        _ => anyhow::bail!(stderr.await?),
    }
}

async fn tar(directory: &Path, arguments: &[impl AsRef<OsStr>]) -> anyhow::Result<Child> {
    let version = Command::new("tar").arg("--version").output().await.context("cannot run `tar`: install it")?;
    let is_gnu = String::from_utf8_lossy(&version.stdout).contains("GNU tar");

    let mut tar = Command::new("tar");
    tar.arg("--numeric-owner");
    if is_gnu {
        tar.args(GNU_OPTIONS);
        if arguments.first().is_some_and(|mode| mode.as_ref() == "-cf") {
            tar.args(GNU_CREATE_OPTIONS);
        }
    }
    tar.arg("-C").arg(directory).args(arguments);
    Ok(tar.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true).spawn()?)
}

/// Reads the error output of `tar` to the end and returns its beginning as one line.
async fn read_stderr(stream: Option<ChildStderr>) -> String {
    let mut output = Vec::new();
    if let Some(mut stream) = stream {
        let _ = (&mut stream).take(STDERR_BYTES_MAX).read_to_end(&mut output).await;
        let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
    }
    String::from_utf8_lossy(&output).trim().replace('\n', "; ")
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[tokio::test]
    async fn only_an_entry_for_the_top_directory_changes_its_mode() {
        for (member, expected) in [("file", 0o770), (".", 0o750)] {
            let [source, replaced, into] = [(); 3].map(|()| tempfile::tempdir().unwrap());
            fs::write(source.path().join("file"), "").unwrap();
            fs::set_permissions(source.path(), Permissions::from_mode(0o750)).unwrap();
            fs::set_permissions(replaced.path(), Permissions::from_mode(0o770)).unwrap();

            let archive = tar(source.path(), &["-cf", "-", member]).await.unwrap().wait_with_output().await.unwrap();
            let (_, rest) = mpsc::channel(1);
            unpack(into.path(), replaced.path(), archive.stdout.into(), rest).await.unwrap();
            assert_eq!(into.path().metadata().unwrap().mode() & 0o777, expected);
        }
    }
}
