//! Reads the `network_mode` key of a service.

use bollard::models::{EndpointPortConfigPublishModeEnum as PublishMode, ServiceSpec};

use super::networks::DEFAULT;
use super::tree::{ComposeError, Located, invalid};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NetworkMode {
    /// The networks of the `networks` key, or the stack's default network.
    Networks,
    /// Docker's default bridge. The stack's default network stands in for it.
    Bridge,
    Host,
}

impl NetworkMode {
    pub(super) fn of(service: &Located<'_>) -> Result<Self, ComposeError> {
        let Some(at) = service.get("network_mode").filter(|at| !at.is_null()) else { return Ok(Self::Networks) };
        let unsupported = |instead: &str| Err(invalid(&at, format!("is not supported: {instead}")));

        let text = at.text()?;
        let mode = match text.as_str() {
            "" => return Ok(Self::Networks),
            "bridge" | "default" => Self::Bridge,
            "host" => Self::Host,
            "none" => return unsupported("every service must be on a network, so use one with `internal: true`"),
            _ if text.starts_with("service:") || text.starts_with("container:") => {
                return unsupported(
                    "a task cannot share the network of another container. List a common network under `networks`, \
                     with `internal: true` if all traffic must pass the other service, or run the file on one node \
                     with `shoal compose`",
                );
            }
            _ => return unsupported("declare the network with `external: true`, and list it under `networks`"),
        };

        if service.get("networks").is_some_and(|networks| !networks.is_empty()) {
            return Err(invalid(&at, "cannot be combined with `networks`: remove one of them"));
        }
        Ok(mode)
    }
}

/// Adapts the `ports` of a service with `network_mode: host`, whose program listens directly on the node.
///
/// Compose discards such ports. Host mode forwards nothing either, but it keeps tasks with the same port on different
/// nodes, and it lets the node reject an address to which the port cannot be limited.
pub(super) fn use_host_ports(spec: &mut ServiceSpec, service: &Located<'_>) -> Result<(), ComposeError> {
    for port in spec.endpoint_spec.iter_mut().flat_map(|endpoint| endpoint.ports.iter_mut().flatten()) {
        port.publish_mode = Some(PublishMode::HOST);
        let target = port.target_port.unwrap_or_default();
        let published = *port.published_port.get_or_insert(target);

        if published != target {
            let reason = format!(
                "cannot forward port {published} to {target} with `network_mode: host`, because the program listens \
                 directly on the node: remove the port or `network_mode`"
            );
            return Err(invalid(service, reason));
        }
    }
    Ok(())
}

/// Fails if `network_mode: bridge` separates a service from another service on the stack's default network.
pub(super) fn check_bridge(entries: &[(&str, Located<'_>)]) -> Result<(), ComposeError> {
    let has_mode = |at: &Located<'_>, mode| NetworkMode::of(at) == Ok(mode);
    let uses_default = |at: &Located<'_>| {
        let names = super::files::names_in(std::iter::once(at.value()), "networks");
        has_mode(at, NetworkMode::Networks) && (names.is_empty() || names.contains(DEFAULT))
    };

    let Some((other, _)) = entries.iter().find(|(_, at)| uses_default(at)) else { return Ok(()) };
    let reason = format!(
        "`network_mode` cannot separate this service from {other}: remove it, or replace it with a network of its \
         own under `networks`"
    );
    let bridged = entries.iter().filter(|(_, at)| has_mode(at, NetworkMode::Bridge));
    super::tree::combine(bridged.map(|(_, at)| invalid(at, reason.as_str())).collect())
}
