//! What a node says of itself: to its API, and to whoever started it.

use std::io::IsTerminal;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_cluster::name::Name;
use shoal_cluster::signer::Signer;

use super::UpArgs;
use crate::api::{NodeHandle, NodeInfo, Tokens};
use crate::identity::Identity;
use crate::identity::authority;
use crate::transport::Transport;
use shoal_api::timestamp::now_ms;

/// Returns what the API tells of this node.
pub(super) fn about(
    args: &UpArgs,
    identity: &Identity,
    advertised: SocketAddr,
    dns: Vec<SocketAddr>,
    (transport, vault): (&Transport, Arc<dyn Signer>),
) -> anyhow::Result<NodeInfo> {
    let (transport, watched) = (transport.clone(), transport.clone());
    let token = |role| identity.token(role).map(|token| token.to_string());
    Ok(NodeInfo {
        id: identity.node_id(),
        name: Name::new(identity.name())?,
        shoal: identity.ca_fingerprint(),
        first_root: identity.ca().to_vec(),
        data_dir: args.data_dir.clone(),
        advertised: advertised.to_string(),
        dns: dns.iter().map(ToString::to_string).collect(),
        founded_ms: authority::issued_ms(identity.ca()),
        started_ms: now_ms(),
        tokens: Tokens { manager: token(authority::Role::Manager), worker: token(authority::Role::Worker) },
        vault,
        throttled: Box::new(move || watched.throttled()),
        traffic: Box::new(move || traffic(&transport)),
    })
}

fn traffic(transport: &Transport) -> shoal_api::status::TrafficTotals {
    let carried = transport.traffic();
    shoal_api::status::TrafficTotals { sent_bytes: carried.sent_bytes, received_bytes: carried.received_bytes }
}

/// Prints what the operator needs to know first; the token once, when the shoal `is_new`.
#[expect(clippy::print_stdout, reason = "the command's output")]
pub(super) fn announce(args: &UpArgs, identity: &Identity, node: &NodeHandle, is_new: bool) {
    let about = &node.about;
    if is_new {
        println!("Founded a new shoal. Other machines join it: they found none of their own.");
    }
    println!("node    {} ({})", about.id, about.name);
    println!("shoal   {}", crate::identity::short(&identity.ca_fingerprint()));
    println!("socket  {}", args.socket.display());
    println!("dns     {}", about.dns.join(", "));
    match node.tokens().manager {
        Some(token) if is_new && std::io::stdout().is_terminal() => {
            println!("join    shoal up --seed {} --token {token}", about.advertised);
        }
        // A journal is read by more people than may let machines in.
        Some(_) => println!("join    `shoal join-token` prints how"),
        None => {}
    }
    if is_new && args.autolock {
        println!(
            "unlock  `shoal unlock-key` prints the key: keep it elsewhere, this node cannot start alone without it"
        );
    }
    println!("\nTry: docker -H unix://{} node ls", args.socket.display());
}
