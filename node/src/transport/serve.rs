//! Serving the streams that peers open, a bounded number at a time.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use libp2p::Stream;
use shoal_cluster::id::NodeId;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::JoinSet;
use tracing::debug;

use super::bounds::Bounds;

/// Serves `streams` until the transport ends, `serves_max` at a time, of which one peer has `each_max`. Up to
/// `refusals_max` streams beyond that are passed to `serve` with `false`, only to be answered that this node is busy;
/// further ones are closed.
pub(crate) async fn serve_streams<F>(
    mut streams: mpsc::Receiver<(NodeId, Stream)>,
    (serves_max, each_max): (usize, usize),
    refusals_max: usize,
    serve: impl Fn(NodeId, Stream, bool) -> F,
) where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(serves_max));
    let (mut serves, bounds) = (JoinSet::new(), Bounds::default());
    let mut shares: HashMap<NodeId, Arc<Semaphore>> = HashMap::new();
    while let Some((node, stream)) = streams.recv().await {
        while serves.try_join_next().is_some() {}
        shares.retain(|_, share| share.available_permits() < each_max);
        let share =
            shares.entry(node).or_insert_with(|| Arc::new(Semaphore::new(each_max))).clone().try_acquire_owned();
        let share = share.inspect_err(|_| bounds.reached(node, "requests under way"));
        let slot = share.ok().zip(slots.clone().try_acquire_owned().ok());
        if slot.is_none() && serves.len() >= serves_max + refusals_max {
            continue;
        }
        let served = serve(node, stream, slot.is_some());
        serves.spawn(async move {
            if let Err(error) = served.await {
                debug!(%node, %error, "a request of a peer was not served to its end");
            }
            drop(slot);
        });
    }
}
