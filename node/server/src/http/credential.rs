//! Identifies the clients that do not come through the node's main socket.

use std::net::Shutdown;
use std::time::Duration;

use shoal_cluster::ObjectId;
use shoal_operations::access::valid_grant;
use socket2::{SockRef, Socket};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::current::CurrentNode;
use super::peer::Peer;

const GREETING_BYTES_MAX: usize = 64;
const GREETING_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an open connection checks its grant.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An extension of a request. A request without it comes from the main socket, and may do everything.
#[derive(Clone, Debug)]
pub(crate) enum Credential {
    /// The SSH key of this grant.
    Key(ObjectId),
    /// A task with the read-only socket.
    Task,
    /// A browser that is signed in to the dashboard.
    Login { user: String, grant: Option<ObjectId> },
}

impl Credential {
    pub(crate) fn grant(&self) -> Option<ObjectId> {
        match self {
            Self::Key(id) => Some(*id),
            Self::Task => None,
            Self::Login { grant, .. } => *grant,
        }
    }
}

/// The clients that a socket serves.
#[derive(Clone)]
pub(crate) enum Clients {
    Administrators,
    Tasks,
    Keys(CurrentNode),
}

/// An identified connection.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) credential: Option<Credential>,
    /// Closes the connection when its grant ends. Dropping the session stops it.
    watcher: JoinSet<()>,
}

impl Clients {
    /// Identifies the client of a new connection. Returns `None` if the connection must be closed.
    pub(super) async fn identify(self, stream: &mut UnixStream) -> Option<Session> {
        let mut session = Session::default();
        match self {
            Self::Administrators => {}
            Self::Tasks => session.credential = Some(Credential::Task),
            Self::Keys(node) => {
                let peer = Peer::of(stream);
                if !tokio::task::spawn_blocking(move || peer.is_access_account()).await.ok()? {
                    return None;
                }

                let id = timeout(GREETING_TIMEOUT, read_greeting(stream)).await.ok()??;
                session.credential = Some(Credential::Key(id));
                session.watcher.spawn(close_when_revoked(node, id, SockRef::from(&*stream).try_clone().ok()?));
            }
        }
        Some(session)
    }
}

/// Reads the line that sshd's forced command writes before the first byte of its client.
async fn read_greeting(stream: &mut UnixStream) -> Option<ObjectId> {
    let mut line = String::new();
    while line.len() < GREETING_BYTES_MAX {
        match stream.read_u8().await.ok()? {
            b'\n' => return ObjectId::parse(&line),
            byte => line.push(byte.into()),
        }
    }
    None
}

async fn close_when_revoked(node: CurrentNode, id: ObjectId, socket: Socket) {
    while node.get().is_none_or(|node| valid_grant(&node.cluster.views(), &id).is_some()) {
        sleep(CHECK_INTERVAL).await;
    }

    // New requests already fail. The pause lets their error reach the client.
    sleep(CHECK_INTERVAL).await;
    // This fails only if the client has disconnected.
    let _ = socket.shutdown(Shutdown::Both);
}
