//! Presents the routing mesh as Swarm's `ingress` network, which tools and scripts expect to find.
//!
//! Published ports reach tasks at their ordinary addresses, so nothing is stored for this network.

use bollard::models::Network;
use shoal_cluster::{ObjectId, Views, hash};

pub(crate) const NAME: &str = "ingress";
/// The reason why the network cannot be created, removed or used by a service.
pub(crate) const IS_AUTOMATIC: &str = "the ingress network is pre-defined and cannot be replaced, removed or attached: \
                                       publish ports with --publish, and choose the addresses of a new cluster with \
                                       `shoal up --address-pool`";

fn id() -> String {
    ObjectId(hash::id128("network", &[NAME.as_bytes()])).to_string()
}

/// Returns `true` if `text` is the network's name or ID.
pub(crate) fn is_ingress(text: &str) -> bool {
    text == NAME || text == id()
}

/// Returns the network, unless a user-defined network has its name.
pub(super) fn show(views: &Views) -> Option<Network> {
    let is_hidden = super::stored_named(views, NAME).is_some();
    (!is_hidden).then(|| Network {
        name: Some(NAME.to_owned()),
        id: Some(id()),
        ingress: Some(true),
        ..super::built_in(views)
    })
}
