//! Unlocking by another manager: a locked one sends its encrypted keys, and gets them back open.
//!
//! It must have the file, be a manager still, and ask from the address at which it is listed. The unlock key itself
//! goes nowhere.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::AsyncWriteExt;
use futures_rustls::TlsConnector;
use libp2p::tcp::tokio::TcpStream;
use rustls::CertificateError;
use rustls::pki_types::{CertificateDer, UnixTime};
use shoal_cluster::NodeId;
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::{Joiner, MemberDirectory, REQUEST_BYTES_MAX, STEP_TIMEOUT, VERSION, read_value, write_value};
use crate::identity::files::{self, SecretFiles};
use crate::identity::locked::Locked;
use crate::identity::{Identity, IdentityError, UNLOCK_ALPN, node_id_of, server_name, tls};

/// How long a manager is waited for, and the pause between two tries of one.
const PATIENCE: Duration = Duration::from_secs(3);

/// Takes the manager with this key, and no other.
#[derive(Debug)]
struct OnlyKey(NodeId);

impl tls::Verifier for OnlyKey {
    fn verify(&self, leaf: &CertificateDer<'_>, _: &[CertificateDer<'_>], _: UnixTime) -> Result<(), rustls::Error> {
        let is_it = node_id_of(std::slice::from_ref(leaf)) == Some(self.0);
        if is_it { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }
}

/// Asks all other managers, again and again, until one has unlocked this node.
pub async fn ask_managers(data: &Path, locked: &Locked) -> Result<Identity, IdentityError> {
    let all = locked.managers.iter().filter_map(|(node, addresses)| Some((*node, *addresses.first()?)));
    let (own, others): (Vec<_>, Vec<_>) = all.partition(|(node, _)| *node == locked.node);
    let Some((_, from)) = own.first().filter(|_| !others.is_empty()) else { return std::future::pending().await };
    let insist = async |manager, address| loop {
        match timeout(PATIENCE, ask(locked, *from, manager, address)).await {
            Ok(Some(secrets)) => break (address, secrets),
            Ok(None) | Err(_) => sleep(PATIENCE).await,
        }
    };
    let asking = others.into_iter().map(|(manager, address)| Box::pin(insist(manager, address)));
    let ((address, secrets), ..) = futures::future::select_all(asking).await;
    info!(%address, "another manager has unlocked this one");
    files::load(data, &secrets)
}

async fn ask(locked: &Locked, from: SocketAddr, manager: NodeId, address: SocketAddr) -> Option<SecretFiles> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.ok()?;
    // Behind a translated address this host does not have it, and is seen there all the same.
    let _ = socket.bind((from.ip(), 0).into());
    let connector = TlsConnector::from(tls::nameless_client(Arc::new(OnlyKey(manager)), UNLOCK_ALPN).ok()?);
    let mut stream = connector.connect(server_name(), TcpStream(socket.connect(address).await.ok()?)).await.ok()?;
    write_value(&mut stream, VERSION, &(locked.node, &locked.encrypted)).await.ok()?;
    Some(read_value::<SecretFiles, REQUEST_BYTES_MAX>(&mut stream).await.ok()?.0)
}

/// Answers a locked manager, or closes its connection.
pub(super) async fn serve(directory: &dyn MemberDirectory, mut asker: Joiner) {
    let address = asker.address;
    let reading = timeout(STEP_TIMEOUT, read_value::<(NodeId, Vec<u8>), REQUEST_BYTES_MAX>(&mut asker.stream));
    let Some(((node, encrypted), _)) = (tokio::select! {
        read = reading => read.ok().and_then(Result::ok),
        () = asker.place.lost() => None,
    }) else {
        return;
    };
    let Some(secrets) = directory.unlock_keys(&node, address.ip()).iter().find_map(|key| key.open(&node, &encrypted))
    else {
        return warn!(%node, %address, "refused to unlock a node: it is no manager at that address, or has another key");
    };
    info!(%node, %address, "unlocked another manager");
    let sent = async {
        write_value(&mut asker.stream, VERSION, &secrets).await?;
        asker.stream.close().await
    };
    // If that fails, it asks again.
    let _ = timeout(STEP_TIMEOUT, sent).await;
}
