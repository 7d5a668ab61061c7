//! The socket: made in place of a stale one, never in place of a live one, and removed at the end.

use std::fs;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::{UnixListener, UnixStream};

/// Who may use the socket: its owner and its group, as with Docker's.
const MODE: u32 = 0o660;

/// The API's socket, bound. The file is removed when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct ApiSocket {
    listener: Arc<UnixListener>,
    _file: Arc<Remove>,
}

/// Why there is no socket.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    /// Somebody listens there.
    #[error("socket {} is in use: another node runs here; stop it, or give this one another --socket", .0.display())]
    InUse(PathBuf),
    /// There is a file that is no socket.
    #[error("{} exists and is not a socket: remove it, or give another --socket", .0.display())]
    NotASocket(PathBuf),
    /// It cannot be made.
    #[error("cannot make the socket {}: give another --socket, or run as root", path.display())]
    Io {
        /// Where it should be.
        path: PathBuf,
        /// What the system said.
        #[source]
        source: io::Error,
    },
}

/// Removes a file when dropped.
#[derive(Debug)]
struct Remove(PathBuf);

impl Drop for Remove {
    fn drop(&mut self) {
        // Nothing depends on it: the next node replaces a stale socket.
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
        Ok(Self { listener: Arc::new(listener), _file: Arc::new(file) })
    }

    /// Returns the socket at `path` if standard input is that: a node that has left its shoal starts anew so.
    pub fn inherited(path: &Path) -> Option<Self> {
        let listener = std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
        listener.local_addr().ok().filter(|address| address.as_pathname() == Some(path))?;
        // Or children of this process would keep it open.
        nix::unistd::dup2_stdin(fs::File::open("/dev/null").ok()?).ok()?;
        let listener = Arc::new(UnixListener::from_std(listener).ok()?);
        Some(Self { listener, _file: Arc::new(Remove(path.to_owned())) })
    }

    /// Returns a descriptor of it, to be [inherited](Self::inherited).
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.listener.as_fd().try_clone_to_owned()
    }

    /// Waits for the next connection.
    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        self.listener.accept().await.map(|(stream, _)| stream)
    }
}

/// Removes the socket that a dead node left behind.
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
