//! Shows the pre-defined network `host`.

use bollard::models::{Ipam, Network};
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::host_network::{self, NAME};

/// Returns `true` if `text` is the network's ID or name. Earlier releases allowed creating a network named `host`, and
/// such a network keeps the name.
pub(crate) fn is_named(views: &Views, text: &str) -> bool {
    text == id() || (text == NAME && !is_hidden(views))
}

/// Returns `true` if an overlay network has the name `host`.
pub(super) fn is_hidden(views: &Views) -> bool {
    super::stored_named(views, NAME).is_some()
}

pub(crate) fn id() -> String {
    host_network::id().to_string()
}

/// Returns `true` if new tasks of a service use the host network.
pub(crate) fn is_used_by(service: &Service) -> bool {
    service.spec.task.container.host_network
}

/// Returns the network in Docker's format.
pub(super) fn show() -> Network {
    Network {
        name: Some(NAME.to_owned()),
        id: Some(id()),
        scope: Some("local".to_owned()),
        driver: Some(NAME.to_owned()),
        enable_ipv4: Some(true),
        enable_ipv6: Some(false),
        ipam: Some(Ipam { driver: Some("default".to_owned()), config: Some(Vec::new()), options: None }),
        internal: Some(false),
        attachable: Some(false),
        ingress: Some(false),
        config_only: Some(false),
        options: Some(Default::default()),
        labels: Some(Default::default()),
        ..Network::default()
    }
}
