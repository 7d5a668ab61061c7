//! Serves requests for the files of a task or a standalone container.
//!
//! Each request is a [`Session`], so it works the same across nodes. The input and the standard output carry the
//! data. A session that fails sends a [`FileError`] as JSON on its standard error.

mod channels;

use std::io::{self, BufWriter, Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_containers::{ContainerFiles, ContainerSpec, ContainerState, Runtime, RuntimeError};
use shoal_images::{Destination, LayerError, Limits};
use shoal_sys::error_chain::chain;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use self::channels::{Input, Output};
use super::{PIECE_BYTES_MAX, Session, SessionOutput, WAITING_MAX};

/// The maximum amount of padding that is read after the end of an archive.
const PADDING_BYTES_MAX: u64 = 1 << 20;

/// An operation on the files of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileRequest {
    /// Returns a [`shoal_containers::PathStat`] as JSON.
    Stat(String),
    /// Returns the result of `Stat` in the first piece, and then a tar archive.
    Read(String),
    /// Extracts the tar archive in the input.
    Write(Upload),
    /// Returns the root file system as a tar archive.
    Export,
    /// Returns the differences from the image as JSON.
    Changes,
}

/// The destination of an archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    pub directory: String,
    /// Gives the files to the container's user, if the container has one.
    pub as_user: bool,
    /// Rejects an entry that would replace a directory with another type of file, or the reverse.
    pub keeps_types: bool,
}

/// The reason why a request failed.
#[derive(Debug, Serialize, Deserialize)]
pub enum FileError {
    /// This path does not exist in the container.
    NotFound(String),
    Invalid(String),
    ReadOnly(String),
    Failed(String),
}

impl FileError {
    fn of_path(path: &str, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::NotFound(path.to_owned()),
            _ => Self::Invalid(format!("cannot open {path:?}: {}", error.to_string().to_lowercase())),
        }
    }
}

impl From<io::Error> for FileError {
    fn from(error: io::Error) -> Self {
        Self::Failed(format!("cannot copy the container's files: {error}"))
    }
}

impl From<LayerError> for FileError {
    fn from(error: LayerError) -> Self {
        match &error {
            LayerError::Escape { path } => Self::Invalid(format!("entry {path:?} points outside the destination")),
            LayerError::Compression(reason) => Self::Invalid(chain(reason)),
            LayerError::Entry { path, source } if source.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                Self::ReadOnly(format!("cannot create {path:?}: the volume or container rootfs is marked read-only"))
            }
            LayerError::Entry { source, .. } if source.kind() != io::ErrorKind::InvalidInput => {
                Self::Failed(chain(&error))
            }
            _ => Self::Invalid(chain(&error)),
        }
    }
}

/// Starts a request for a standalone container. `guard` is dropped as soon as the files are no longer in use.
pub fn of_container(
    runtime: Runtime,
    spec: ContainerSpec,
    request: FileRequest,
    guard: impl Send + 'static,
) -> Session {
    open(runtime, spec, request, move || {
        drop(guard);
        Ok(())
    })
}

/// Starts a request for a task of this node.
pub(super) async fn of_task(runtime: Runtime, id: &str, request: FileRequest) -> Result<Session, RuntimeError> {
    let spec = runtime.spec_for_files(id).await?;
    let is_running = {
        let runtime = runtime.clone();
        let id = id.to_owned();
        move || runtime.status(&id).is_some_and(|status| !matches!(status.state, ContainerState::Exited(_)))
    };

    // The volumes of an exited task can move to another node, which would miss the rest of the upload.
    let must_keep_running = matches!(request, FileRequest::Write(_)) && is_running();
    Ok(open(runtime, spec, request, move || {
        if must_keep_running && !is_running() {
            return Err(FileError::Failed("the task exited during the copy: copy the files again".to_owned()));
        }
        Ok(())
    }))
}

/// Runs a request, then `finish`, and then ends the session.
fn open(
    runtime: Runtime,
    spec: ContainerSpec,
    request: FileRequest,
    finish: impl FnOnce() -> Result<(), FileError> + Send + 'static,
) -> Session {
    let (input, received) = mpsc::channel(WAITING_MAX);
    let (sender, output) = mpsc::channel(WAITING_MAX);
    let (done, result) = oneshot::channel();

    // A transfer can take long and changes the credentials of its thread, so it cannot use the blocking pool.
    let tokio = Handle::current();
    let out = Output(sender.clone());
    let _ = std::thread::Builder::new().name("container-files".to_owned()).spawn(move || {
        let _context = tokio.enter();
        let _ = done.send(serve(&runtime, &spec, &request, Input::new(received), out));
    });

    tokio::spawn(async move {
        let result = result.await.unwrap_or_else(|_| Err(io::Error::other("the thread for the copy failed").into()));
        let result = result.and(finish());

        // The client may have disconnected.
        if let Err(error) = &result {
            let _ = sender.send(SessionOutput::Stderr(serde_json::json!(error).to_string().into())).await;
        }
        let _ = sender.send(SessionOutput::Exit(result.is_err().into())).await;
    });
    Session { pid: 0, input, output }
}

fn serve(
    runtime: &Runtime,
    spec: &ContainerSpec,
    request: &FileRequest,
    mut input: Input,
    out: Output,
) -> Result<(), FileError> {
    let files =
        || Handle::current().block_on(runtime.files(spec)).map_err(|error| FileError::Failed(error.to_string()));
    let mut out = BufWriter::with_capacity(PIECE_BYTES_MAX, out);

    let mut respond = || match request {
        FileRequest::Stat(path) => send_stat(&*files()?, path, &mut out),
        FileRequest::Read(path) => {
            let files = files()?;
            send_stat(&files, path, &mut out)?;
            Ok(files.write_archive(path, &mut out)?)
        }
        FileRequest::Write(upload) => extract(&*files()?, spec, upload, &mut input),
        FileRequest::Export => Ok(files()?.export(&mut out)?),
        FileRequest::Changes => Ok(shoal_containers::write_changes(spec, &mut out)?),
    };
    let result = respond();

    // After a failure, buffered output is discarded instead of being sent to a client that may have stalled.
    drop(out.into_parts());
    result
}

fn send_stat(files: &ContainerFiles, path: &str, out: &mut impl Write) -> Result<(), FileError> {
    let stat = files.stat(path).map_err(|error| FileError::of_path(path, &error))?;
    serde_json::to_writer(&mut *out, &stat).map_err(io::Error::from)?;
    Ok(out.flush()?)
}

fn extract(files: &ContainerFiles, spec: &ContainerSpec, upload: &Upload, input: &mut Input) -> Result<(), FileError> {
    let directory =
        files.directory(&upload.directory).map_err(|error| FileError::of_path(&upload.directory, &error))?;
    let owner = (upload.as_user && !spec.user.is_empty()).then(|| files.user(&spec.user));
    let destination = Destination {
        root: files.root(),
        directory: Path::new(&directory),
        owner: owner.transpose().map_err(FileError::Invalid)?,
        first_id: spec.user_namespace.unwrap_or(0),
        keeps_types: upload.keeps_types,
    };

    files.create_files_as_root()?;
    destination.extract(&mut *input, &Limits::default())?;
    io::copy(&mut input.take(PADDING_BYTES_MAX), &mut io::sink())?;
    Ok(sync_storage(spec)?)
}

/// Syncs the disks of a container's writable layer and local volumes. Its overlay mount may ignore fsync.
fn sync_storage(spec: &ContainerSpec) -> io::Result<()> {
    let mut directories = Vec::from_iter(&spec.storage);
    for mount in &spec.mounts {
        if let shoal_containers::MountSource::Volume { directory, from: None, .. } = &mount.source {
            directories.push(directory);
        }
    }

    let mut synced = std::collections::BTreeSet::new();
    for directory in directories {
        let directory = std::fs::File::open(directory)?;
        if synced.insert(rustix::fs::fstat(&directory)?.st_dev) {
            rustix::fs::syncfs(directory)?;
        }
    }
    Ok(())
}
