//! Replaces the tunnels without a data channel when this host's address changes.
//!
//! QUIC lets only the dialling side migrate, and only with its next packet. A data channel follows either side.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use socket2::{Domain, Socket, Type};
use tokio::time::{sleep, sleep_until, timeout};

use super::{Peers, SIMULTANEOUS, Tunnel};
use crate::link::notifications::AddressChanges;

/// The shortest time between two checks. Every task that starts or stops causes a notification.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the source address of this host's route to `remote`, if there is a route. This sends nothing.
pub(super) fn source_for(remote: SocketAddr) -> Option<IpAddr> {
    let socket = Socket::new(Domain::for_address(remote), Type::DGRAM, None).ok()?;
    socket.connect(&remote.into()).ok()?;
    Some(socket.local_addr().ok()?.as_socket()?.ip())
}

impl Peers {
    /// Dials the peers that this host now reaches from another address. Never returns.
    pub(crate) async fn follow_own_address(self: Arc<Self>, changes: AddressChanges) {
        loop {
            let tunnels: Vec<_> = self.state().peers.values().filter_map(|peer| peer.up.clone()).collect();
            let mut dials = Vec::new();
            let mut lacks_route = false;

            for tunnel in tunnels.into_iter().filter(|tunnel| tunnel.source.is_some()) {
                match source_for(tunnel.connection.remote_address()) {
                    None => lacks_route = true,
                    source if source != tunnel.source => dials.push(self.dial_from_new_address(tunnel)),
                    Some(_) => {}
                }
            }
            join_all(dials).await;

            sleep(CHECK_INTERVAL).await;
            // A new address gets its routes later, and they cause no notification.
            if !lacks_route {
                changes.changed().await;
            }
        }
    }

    async fn dial_from_new_address(self: &Arc<Self>, old: Arc<Tunnel>) {
        // Until then, either side may reject the new connection as a duplicate.
        sleep_until(old.since + 2 * SIMULTANEOUS).await;

        let dial = async {
            let connection = self.connect(old.peer, old.address()).await?;
            self.establish(old.peer, connection, true).await
        };
        let result = timeout(DIAL_TIMEOUT, dial).await;
        tracing::debug!(peer = %old.peer, ?result, "dialled a peer from a new address");
    }
}
