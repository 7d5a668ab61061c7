//! Into a shoal: a node reads its identity or, the first time, founds a shoal or joins one.
//!
//! Nothing is written unless the node could run: a shoal that was founded by mistake stands in the way of joining.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::Context;
use shoal_cluster::TrustCommand;
use shoal_cluster::address::Pool;
use shoal_cluster::membership::member::Role;
use shoal_overlay::HostNetworks;

use super::{UpArgs, stop, token};
use crate::api::{self, Enter, NodeHandle, Unlock};
use crate::identity::root::NewRoot;
use crate::identity::{Identity, IdentityError, NodeKey, admission};
use crate::sys::error_chain::chain;
use crate::sys::host;

/// How long a manager that has joined waits for its keys before it answers all the same.
const KEYS_MAX: Duration = Duration::from_secs(5);

/// How a node has come to its identity.
pub(super) enum Entered {
    /// It has had it, or has joined by flags.
    Quietly,
    /// It has founded a shoal by flags, which ask for these changes.
    Founded(Vec<TrustCommand>),
    /// A client has asked it to found a shoal or to join one, and waits.
    Asked(Box<Enter>),
    /// It was locked; a client may wait that gave the key.
    Unlocked(Option<Unlock>),
}

/// Returns the identity that the data directory has or the flags lead to; none if the node is to wait.
pub(super) async fn by_flags(args: &UpArgs) -> anyhow::Result<Option<(Identity, Entered)>> {
    match Identity::load(&args.data_dir) {
        Ok(identity) => {
            // The file may go once the node has joined.
            let is_gone = args.token_file.as_ref().is_some_and(|file| file.as_os_str() != "-" && !file.exists());
            if let Some(token) = (!is_gone).then(|| token::read(args)).transpose()?.flatten() {
                identity.check_token(&args.data_dir, &token)?;
            }
            return Ok(Some((identity, Entered::Quietly)));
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
    let Some(token) = token else {
        let wishes = wishes(args)?;
        return Ok(Some((found(args, name.as_str(), args.address_pool)?, Entered::Founded(wishes))));
    };
    let key = NodeKey::generate();
    let admitted = tokio::select! {
        admitted = admission::join_any(&args.seed, &token, &key, name.as_str(), |seed, error| {
            tracing::warn!(seed, error = chain(error), "not admitted yet");
        }) => admitted?,
        () = stop::told_to_stop() => anyhow::bail!("stopped before a seed admitted this node"),
    };
    Ok(Some((Identity::adopt(&args.data_dir, name.as_str(), key, &admitted)?, Entered::Quietly)))
}

/// Returns what the flags ask of a new shoal's root, certificates and lock.
fn wishes(args: &UpArgs) -> anyhow::Result<Vec<TrustCommand>> {
    let lifetime = args.cert_expiry.map(api::shoal::ca::lifetime).transpose().map_err(anyhow::Error::msg)?;
    let root =
        args.ca()?.map(|[certificate, key]| NewRoot::read(&certificate, NewRoot::read_key(&key)?)).transpose()?;
    let lock = args.autolock.then_some(TrustCommand::Lock);
    Ok(lifetime.into_iter().chain(root.map(|root| root.rotation(true))).chain(lock).collect())
}

/// Gives a manager that has just joined a moment to hear of its seat and its keys: the next command may need them.
pub(super) async fn await_keys(node: &NodeHandle, identity: &Identity) {
    let mut views = node.views.clone();
    let is_new = identity.is_called_manager() && node.role() == Role::Worker && views.borrow().trust.root().is_none();
    let handed = async {
        while is_new && node.tokens().manager.zip(node.tokens().worker).is_none() && views.changed().await.is_ok() {}
    };
    let _ = tokio::time::timeout(KEYS_MAX, handed).await;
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
