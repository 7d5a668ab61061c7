//! Derives the events of cluster objects by comparing successive views.
//!
//! Local objects publish their own events, and [`containers`] publishes the events of tasks. A change that is undone
//! between two views, such as a service that is created and immediately removed, produces no event.

mod compare;
pub mod containers;
mod runs;

use std::sync::Arc;

use shoal_cluster::{NodeId, Views};
use shoal_engine::events::Events;
use tokio::sync::watch;

use compare::compare;

/// Publishes the differences between successive views as events, until the views channel closes.
pub async fn watch(events: Arc<Events>, own: NodeId, mut views: watch::Receiver<Arc<Views>>) {
    let mut before = Arc::clone(&views.borrow_and_update());
    while views.changed().await.is_ok() {
        let after = Arc::clone(&views.borrow_and_update());
        for event in compare(&before, &after, own) {
            events.publish(event);
        }
        before = after;
    }
}
