//! Finds the ports that this node needs in ufw or firewalld, and adds the missing rules on request.

use std::collections::BTreeSet;

use shoal_api::firewall::FirewallFix;
use shoal_cluster::Views;
use shoal_cluster::address::Protocol;
use shoal_cluster::plan::https::{HTTP_PORT, HTTPS_PORT};
use shoal_overlay::Overlay;
use shoal_overlay::host_firewall::Needs;
use shoal_sys::error_chain::chain;

/// Ports in host mode are included, because their tasks can move to this node at any time.
pub fn needs(views: &Views, overlay: &Overlay) -> Needs {
    let public = views.ports.iter().filter(|(_, claims)| claims.iter().any(|claim| claim.address.is_none()));
    let mut published: BTreeSet<_> = public.map(|(outside, _)| *outside).collect();
    if !views.https.is_empty() {
        published.extend([(Protocol::Tcp, HTTP_PORT), (Protocol::Tcp, HTTPS_PORT)]);
    }

    let nodes = views.listed().map(|member| member.meta.gossip.ip()).collect();
    Needs { cluster_port: overlay.listen_address().port(), published, nodes, interface: None }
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
