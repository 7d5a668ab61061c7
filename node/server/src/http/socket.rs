//! Creates and removes the API's Unix socket. A stale socket file is replaced, but a socket in use is not.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::{UnixListener, UnixStream};

/// Only the owner and the group can use the socket, as with Docker's socket.
const MODE: u32 = 0o660;

/// The bound API socket. The file is removed when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct ApiSocket {
    listener: Arc<UnixListener>,
    file: Arc<Remove>,
}

/// The API socket could not be bound.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("socket {} is in use: another node is running; stop it, or choose a different --socket", .0.display())]
    InUse(PathBuf),
    #[error("{} exists and is not a socket: remove it, or choose a different --socket", .0.display())]
    NotASocket(PathBuf),
    #[error("group {0} does not exist: create it with `groupadd {0}`, or choose a different --socket-group")]
    NoSuchGroup(String),
    #[error("cannot create the socket {}: run as root, or choose a different --socket", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// Removes a file when dropped.
#[derive(Debug)]
struct Remove(PathBuf);

impl Drop for Remove {
    fn drop(&mut self) {
        // A failure is harmless, because the next daemon replaces a stale socket.
        let _ = fs::remove_file(&self.0);
    }
}

impl ApiSocket {
    pub(crate) async fn bind(path: &Path) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io { path: path.to_owned(), source };
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).map_err(failed)?;
        }

        remove_stale(path).await?;
        let listener = UnixListener::bind(path).map_err(|source| match source.kind() {
            io::ErrorKind::AddrInUse => SocketError::InUse(path.to_owned()),
            _ => failed(source),
        })?;

        let file = Remove(path.to_owned());
        fs::set_permissions(path, fs::Permissions::from_mode(MODE)).map_err(failed)?;
        Ok(Self { listener: Arc::new(listener), file: Arc::new(file) })
    }

    /// Binds a socket to which every user can connect. Its server or its directory must restrict the access.
    pub(crate) async fn bind_open(path: &Path) -> Result<Self, SocketError> {
        let socket = Self::bind(path).await?;
        let opened = fs::set_permissions(path, fs::Permissions::from_mode(0o666));
        opened.map_err(|source| SocketError::Io { path: path.to_owned(), source })?;
        Ok(socket)
    }

    /// Binds a socket that every user of a container can use. A new directory hides it from the users of the host.
    pub(crate) async fn bind_for_containers(path: &Path) -> Result<Self, SocketError> {
        let failed = |source| SocketError::Io { path: path.to_owned(), source };
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory).map_err(failed)?;
            fs::set_permissions(directory, fs::Permissions::from_mode(0o700)).map_err(failed)?;
        }
        Self::bind_open(path).await
    }

    /// Returns the socket at `path` if it was passed as standard input. After a node leaves its cluster, the daemon
    /// restarts itself and passes the socket this way.
    pub fn inherited(path: &Path) -> Option<Self> {
        let listener = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
        if listener.local_addr().ok()?.as_pathname() != Some(path) {
            return None;
        }
        // Replace standard input, so that child processes do not keep the socket open.
        nix::unistd::dup2_stdin(fs::File::open("/dev/null").ok()?).ok()?;
        let listener = Arc::new(UnixListener::from_std(listener).ok()?);
        Some(Self { listener, file: Arc::new(Remove(path.to_owned())) })
    }

    /// Lets the members of a group use the socket. `group` is a name or a numeric ID.
    pub fn share_with(&self, group: &str) -> Result<(), SocketError> {
        let named = || Some(nix::unistd::Group::from_name(group).ok()??.gid.as_raw());
        let id = named().or_else(|| group.parse().ok()).ok_or_else(|| SocketError::NoSuchGroup(group.to_owned()))?;

        let path = &self.file.0;
        std::os::unix::fs::chown(path, None, Some(id)).map_err(|source| SocketError::Io { path: path.clone(), source })
    }

    /// Duplicates the socket's descriptor, so that another process can [inherit](Self::inherited) it.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.listener.as_fd().try_clone_to_owned()
    }

    /// Waits for the next connection.
    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

/// Removes the socket file if no process is listening on it.
async fn remove_stale(path: &Path) -> Result<(), SocketError> {
    let failed = |source| SocketError::Io { path: path.to_owned(), source };
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(failed(error)),
        Ok(found) if !found.file_type().is_socket() => return Err(SocketError::NotASocket(path.to_owned())),
        Ok(_) => {}
    }

    match UnixStream::connect(path).await {
        Ok(_) => Err(SocketError::InUse(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(path).map_err(failed),
        Err(error) => Err(failed(error)),
    }
}
