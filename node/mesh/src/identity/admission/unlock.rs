//! Unlocking a manager with the help of another manager.
//!
//! The locked manager sends its encrypted keys and receives them decrypted. It must have the encrypted file, must
//! still be a manager, and must connect from its listed address. The unlock key itself is never sent.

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

/// The timeout for one attempt, and also the pause between attempts.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// A verifier that accepts only the node with this key.
#[derive(Debug)]
struct OnlyKey(NodeId);

impl tls::Verifier for OnlyKey {
    fn verify(&self, leaf: &CertificateDer<'_>, _: &[CertificateDer<'_>], _: UnixTime) -> Result<(), rustls::Error> {
        let is_expected = node_id_of(std::slice::from_ref(leaf)) == Some(self.0);
        is_expected.ok_or_else(|| CertificateError::UnknownIssuer.into())
    }
}

/// Asks all other managers concurrently, and retries until one of them unlocks this node.
pub async fn ask_managers(data: &Path, locked: &Locked) -> Result<Identity, IdentityError> {
    let all = locked.managers.iter().filter_map(|(node, addresses)| Some((*node, *addresses.first()?)));
    let (own, others): (Vec<_>, Vec<_>) = all.partition(|(node, _)| *node == locked.node);
    let Some((_, from)) = own.first().filter(|_| !others.is_empty()) else { return std::future::pending().await };

    let ask_until_unlocked = async |manager, address| loop {
        match timeout(RETRY_INTERVAL, ask(locked, *from, manager, address)).await {
            Ok(Some(secrets)) => break (address, secrets),
            Ok(None) | Err(_) => sleep(RETRY_INTERVAL).await,
        }
    };
    let asking = others.into_iter().map(|(manager, address)| Box::pin(ask_until_unlocked(manager, address)));
    let ((address, secrets), ..) = futures::future::select_all(asking).await;

    info!(%address, "another manager has unlocked this node");
    files::load(data, &secrets)
}

async fn ask(locked: &Locked, from: SocketAddr, manager: NodeId, address: SocketAddr) -> Option<SecretFiles> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }.ok()?;
    // Behind NAT the listed address is not local, so binding fails. The peer still sees that address.
    let _ = socket.bind((from.ip(), 0).into());

    let connector = TlsConnector::from(tls::anonymous_client(Arc::new(OnlyKey(manager)), UNLOCK_ALPN).ok()?);
    let mut stream = connector.connect(server_name(), TcpStream(socket.connect(address).await.ok()?)).await.ok()?;
    write_value(&mut stream, VERSION, &(locked.node, &locked.encrypted)).await.ok()?;
    Some(read_value::<SecretFiles, REQUEST_BYTES_MAX>(&mut stream).await.ok()?.0)
}

/// Decrypts the keys of a locked manager, or closes the connection if the request is not allowed.
pub(super) async fn serve(directory: &dyn MemberDirectory, mut asker: Joiner) {
    let address = asker.address;
    let reading = timeout(STEP_TIMEOUT, read_value::<(NodeId, Vec<u8>), REQUEST_BYTES_MAX>(&mut asker.stream));
    let request = tokio::select! {
        read = reading => read.ok().and_then(Result::ok),
        () = asker.permit.lost() => None,
    };
    let Some(((node, encrypted), _)) = request else { return };

    let keys = directory.unlock_keys(&node, address.ip());
    let Some(secrets) = keys.iter().find_map(|key| key.open(&node, &encrypted)) else {
        warn!(%node, %address, "refused to unlock a node: it is not a manager at that address, or it was locked with another key");
        return;
    };

    info!(%node, %address, "unlocked another manager");
    let sent = async {
        write_value(&mut asker.stream, VERSION, &secrets).await?;
        asker.stream.close().await
    };
    // The locked manager retries if this fails.
    let _ = timeout(STEP_TIMEOUT, sent).await;
}
