//! Serves incoming streams with a concurrency limit.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use libp2p::Stream;
use shoal_cluster::id::NodeId;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tracing::{Instrument, debug};

use super::limit_log::LimitLog;
use super::peer_span;

/// Serves `streams` until the transport stops, at most `serves_max` at a time and at most `each_max` for one peer.
///
/// Up to `refusals_max` further streams are passed to `serve` with `false`, so that it can respond that this node is
/// busy. Any streams beyond that are closed.
pub async fn serve_streams<F>(
    mut streams: mpsc::Receiver<(NodeId, Stream)>,
    serves_max: usize,
    each_max: usize,
    refusals_max: usize,
    serve: impl Fn(NodeId, Stream, bool) -> F,
) where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(serves_max));
    let mut serves = JoinSet::new();
    let limit_log = LimitLog::default();
    let mut peer_slots: HashMap<NodeId, Arc<Semaphore>> = HashMap::new();

    while let Some((node, stream)) = streams.recv().await {
        while serves.try_join_next().is_some() {}
        peer_slots.retain(|_, slots| slots.available_permits() < each_max);

        let slots_of_peer = peer_slots.entry(node).or_insert_with(|| Arc::new(Semaphore::new(each_max)));
        let peer_slot = slots_of_peer.clone().try_acquire_owned().ok();
        if peer_slot.is_none() {
            limit_log.reached(node, "concurrent requests");
        }
        let slot = peer_slot.zip(slots.clone().try_acquire_owned().ok());
        if slot.is_none() && serves.len() >= serves_max + refusals_max {
            continue;
        }

        let served = serve(node, stream, slot.is_some()).instrument(peer_span(node));
        serves.spawn(async move {
            if let Err(error) = served.await {
                debug!(%node, %error, "a peer's request did not complete");
            }
            drop(slot);
        });
    }
}
