//! Into a shoal: a node reads its identity or, the first time, founds a shoal or joins one.
//!
//! Nothing is written unless the node could run: a shoal that was founded by mistake stands in the way of joining.

use std::net::{TcpListener, UdpSocket};

use anyhow::Context;
use shoal_cluster::address::Pool;
use shoal_overlay::HostNetworks;

use super::{UpArgs, stop, token};
use crate::error_chain::chain;
use crate::host;
use crate::identity::{Identity, IdentityError, NodeKey, admission};

/// Returns the identity that the data directory has or the flags lead to, and whether its shoal is new; none if the
/// node is to wait.
pub(super) async fn by_flags(args: &UpArgs) -> anyhow::Result<Option<(Identity, bool)>> {
    match Identity::load(&args.data_dir) {
        Ok(identity) => {
            // The file may go once the node has joined.
            let is_gone = args.token_file.as_ref().is_some_and(|file| file.as_os_str() != "-" && !file.exists());
            if let Some(token) = (!is_gone).then(|| token::read(args)).transpose()?.flatten() {
                identity.check_token(&args.data_dir, &token)?;
            }
            return Ok(Some((identity, false)));
        }
        Err(IdentityError::Missing { .. }) => {}
        Err(error) => return Err(error.into()),
    }
    if args.engine && args.token_file.is_none() {
        return Ok(None);
    }
    let token = token::to_join(args)?;
    check_port(args)?;
    let name = args.name.clone().unwrap_or_else(host::name);
    let Some(token) = token else { return Ok(Some((found(args, name.as_str(), args.address_pool)?, true))) };
    let key = NodeKey::generate();
    let admitted = tokio::select! {
        admitted = admission::join_any(&args.seed, &token, &key, name.as_str(), |seed, error| {
            tracing::warn!(seed, error = chain(error), "not admitted yet");
        }) => admitted?,
        () = stop::told_to_stop() => anyhow::bail!("stopped before a seed admitted this node"),
    };
    Ok(Some((Identity::adopt(&args.data_dir, name.as_str(), key, &admitted)?, false)))
}

/// Founds a shoal, unless the pool that was chosen for it is in use on this host.
pub(super) fn found(args: &UpArgs, name: &str, pool: Option<Pool>) -> anyhow::Result<Identity> {
    if let Some(overlap) = pool.and_then(|pool| HostNetworks::read(pool, &args.interface).overlap()) {
        anyhow::bail!("{overlap}: choose a pool that none of your machines uses");
    }
    Ok(Identity::found(&args.data_dir, name, pool.unwrap_or_default())?)
}

/// Refuses if the node's port cannot be had.
pub fn check_port(args: &UpArgs) -> anyhow::Result<()> {
    let address = args.listen;
    match TcpListener::bind(address).and_then(|_| UdpSocket::bind(address)) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => anyhow::bail!(
            "{address} is in use; stop what listens there (Docker does while it is in a swarm), or choose another \
             address with --listen"
        ),
        bound => {
            bound.map(drop).with_context(|| format!("cannot listen on {address}; choose another address with --listen"))
        }
    }
}
