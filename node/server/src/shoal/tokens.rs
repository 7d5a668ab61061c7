//! Handles `/shoal/join`, which shows, creates and rotates join tokens.

use std::net::SocketAddrV4;

use axum::Json;
use axum::extract::State;
use shoal_api::status::{Join, NewToken};
use shoal_cluster::TrustCommand;
use shoal_cluster::signer::vault::Plain;
use shoal_operations::cluster::Tokens;
use shoal_operations::monitoring::MonitoringAccess;
use shoal_sys::random::random;

use super::status;
use crate::http::body::Parsed;
use crate::http::error::ApiError;

/// `GET /shoal/join`
pub(crate) async fn show(State(node): State<MonitoringAccess>) -> Result<Json<Join>, ApiError> {
    let Tokens { manager, worker } = node.cluster.tokens();
    if manager.is_none() && worker.is_none() {
        return Err(ApiError::NotFound("this node holds no join tokens: ask a manager".to_owned()));
    }

    let (seed, note) = seed(&node);
    Ok(Json(Join { seed, manager, worker, note }))
}

/// Returns the address for joining nodes, with advice if machines in other networks may not reach it.
fn seed(node: &MonitoringAccess) -> (String, Option<String>) {
    let views = node.cluster.views();
    let advertised = status::advertised(&views, &node.cluster.about);
    let sources = node.monitoring.member.as_ref();
    let reports = sources.map_or_default(|sources| sources.transport.public_addresses());

    // A worker must not be able to send joining nodes elsewhere.
    if let Some((_, public)) = reports.iter().find(|(peer, public)| public.is_reachable && views.is_manager(peer)) {
        return (
            public.address.to_string(),
            Some(format!("Machines in this node's own network can use {advertised}.")),
        );
    }

    let is_private = advertised.parse::<SocketAddrV4>().is_ok_and(|address| address.ip().is_private());
    let reason = match reports.values().next() {
        Some(public) => format!("This node is behind NAT, and another node sees it at {}.", public.address.ip()),
        None if is_private => format!("{advertised} is a private address."),
        None => return (advertised, None),
    };
    let advice = "From another network, use a manager's public address as the seed. To print it here, start this \
                  node with `--advertise-addr PUBLIC_ADDRESS`.";
    (advertised, Some(format!("{reason} {advice}")))
}

/// `POST /shoal/join`: responds like `GET`. A new token with an expiry or use limit replaces its role's token there.
pub(crate) async fn change(
    State(node): State<MonitoringAccess>,
    Parsed(NewToken { manager, rotate, valid_ms, uses }): Parsed<NewToken>,
) -> Result<Json<Join>, ApiError> {
    if rotate {
        node.cluster.trust(TrustCommand::RotateToken { manager }).await?;
    }

    let secret = (valid_ms.is_some() || uses.is_some()).then(random::<16>);
    if let Some(secret) = secret {
        node.cluster.trust(TrustCommand::AddToken { manager, secret: Plain(secret.into()), valid_ms, uses }).await?;
    }

    let mut join = show(State(node.clone())).await?;
    if let Some(secret) = secret {
        let token = if manager { &mut join.manager } else { &mut join.worker };
        *token = Some(node.cluster.token(secret));
    }
    Ok(join)
}
