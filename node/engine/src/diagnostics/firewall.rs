//! Finds the ports that this node needs in ufw or firewalld, and adds the missing rules on request.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use shoal_api::firewall::{FirewallFix, FirewallPorts};
use shoal_cluster::Views;
use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;
use shoal_cluster::plan::https::{HTTP_PORT, HTTPS_PORT};
use shoal_overlay::Overlay;
use shoal_overlay::host_firewall::Needs;
use shoal_sys::error_chain::chain;
use shoal_sys::host;

use crate::network::labels;
use crate::standalone::Standalone;

const ANY_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// Returns the needs of this node, without consent to open any published port.
pub fn needs(views: &Views, overlay: &Overlay, standalone: &Standalone) -> Needs {
    let mut published = of_services(views);
    published.extend(standalone.networks.openings());
    if !views.https.is_empty() {
        for port in [HTTP_PORT, HTTPS_PORT] {
            published.extend(Opening::new(
                "the HTTPS proxy".to_owned(),
                Protocol::Tcp,
                (ANY_ADDRESS, port).into(),
                None,
            ));
        }
    }

    Needs {
        cluster_port: overlay.listen_address().port(),
        published: Opening::join(published),
        nodes: views.listed().map(|member| member.meta.gossip.ip()).collect(),
        ..Needs::default()
    }
}

/// Ports in host mode are included, because their tasks can move to this node at any time.
fn of_services(views: &Views) -> Vec<Opening> {
    let own: BTreeSet<IpAddr> = host::assigned().map(|assigned| assigned.address).collect();

    let mut openings = Vec::new();
    for (&(protocol, port), claims) in views.ports.iter() {
        for claim in claims.iter().filter(|claim| claim.address.is_none_or(|address| own.contains(&address))) {
            let Some(service) = views.service(&claim.service) else { continue };
            let allowed = labels::allowed(&service.spec.labels);
            let clients = allowed.map(|networks| networks.iter().map(|network| network.trunc().to_string()).collect());
            let host = SocketAddr::new(claim.address.unwrap_or(ANY_ADDRESS), port);
            openings.extend(Opening::new(format!("service {}", service.spec.name), protocol, host, clients));
        }
    }
    openings
}

/// Lists the published ports. This call blocks.
pub fn ports(needs: Needs) -> FirewallPorts {
    match needs.closed() {
        Ok(closed) => FirewallPorts { published: needs.published, closed, error: None },
        Err(error) => FirewallPorts { error: Some(chain(&error)), ..FirewallPorts::default() },
    }
}

/// Adds the missing rules. This call blocks.
pub fn fix(needs: &Needs) -> FirewallFix {
    let mut commands = Vec::new();
    let applied = needs.apply(&mut commands);
    for command in &commands {
        tracing::info!(command, "changed the firewall of this host");
    }
    match applied {
        Ok(notes) => FirewallFix { commands, notes, error: None },
        Err(error) => FirewallFix { commands, notes: Vec::new(), error: Some(chain(&error)) },
    }
}
