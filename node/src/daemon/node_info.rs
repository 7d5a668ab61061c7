//! Describes the node to the API, and prints a summary at startup.

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_api::timestamp::now_ms;
use shoal_cluster::NodeId;
use shoal_cluster::name::Name;
use shoal_cluster::signer::Signer;
use shoal_mesh::identity::Identity;
use shoal_mesh::identity::authority;
use shoal_mesh::transport::Transport;
use shoal_overlay::Overlay;
use shoal_server::{ClusterAccess, NodeInfo};

use super::UpArgs;

/// Collects the information about this node that the API reports.
pub(super) fn about(
    args: &UpArgs,
    identity: &Identity,
    advertised: SocketAddr,
    dns: Vec<SocketAddr>,
    transport: &Transport,
    overlay: &Arc<Overlay>,
    vault: Arc<dyn Signer>,
) -> anyhow::Result<NodeInfo> {
    let throttle_source = transport.clone();
    let traffic_source = transport.clone();
    let overlay = Arc::downgrade(overlay);

    Ok(NodeInfo {
        id: identity.node_id(),
        name: Name::new(identity.name())?,
        misspelt_variables: super::variables::misspelt(),
        shoal: identity.ca_fingerprint(),
        first_root: identity.ca().to_vec(),
        data_dir: args.data_dir.clone(),
        advertised: advertised.to_string(),
        dns: dns.iter().map(ToString::to_string).collect(),
        founded_ms: authority::issued_ms(identity.ca()),
        started_ms: now_ms(),
        vault,
        stalled_disks: Default::default(),
        throttled: Box::new(move || throttle_source.throttled()),
        traffic: Box::new(move || traffic(&traffic_source)),
        tunnels: Box::new(move || overlay.upgrade().map_or_default(|overlay| tunnels(&overlay))),
    })
}

fn tunnels(overlay: &Overlay) -> BTreeMap<NodeId, &'static str> {
    let stats = overlay.stats();
    let transport = |peer| if stats.channels.contains(peer) { "channel" } else { "quic" };
    stats.connected.iter().map(|peer| (*peer, transport(peer))).collect()
}

fn traffic(transport: &Transport) -> shoal_api::status::TrafficTotals {
    let totals = transport.traffic();
    shoal_api::status::TrafficTotals { sent_bytes: totals.sent_bytes, received_bytes: totals.received_bytes }
}

/// Prints the startup summary. The join token is only included for a new cluster, and only on a terminal.
#[expect(clippy::print_stdout, reason = "the command's output")]
pub(super) fn announce(args: &UpArgs, identity: &Identity, node: &ClusterAccess, is_new: bool) {
    let about = &node.about;
    if is_new {
        println!("Created a new cluster. Other machines must join it instead of creating their own.");
    }

    println!("node    {} ({})", about.id, about.name);
    println!("shoal   {}", shoal_mesh::identity::short(&identity.ca_fingerprint()));
    println!("socket  {}", args.socket.display());
    println!("dns     {}", about.dns.join(", "));

    match node.tokens().manager {
        Some(token) if is_new && std::io::stdout().is_terminal() => {
            println!("join    shoal up --seed {} --token {token}", about.advertised);
        }
        // Keep the token out of the journal, which more people can read than should be able to add nodes.
        Some(_) => println!("join    run `shoal join-token` to print the join command"),
        None => {}
    }
    if is_new && args.autolock {
        println!(
            "unlock  run `shoal unlock-key` and store the key elsewhere; this node needs it to restart on its own"
        );
    }

    println!("\nTry: docker -H unix://{} node ls", args.socket.display());
}
