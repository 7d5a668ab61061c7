//! Loads the node's identity or, on the first start, creates or joins a cluster.
//!
//! Nothing is written until the checks have shown that the node can run. A cluster that was created by mistake would
//! prevent the machine from joining the intended cluster.

use std::convert::Infallible;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use anyhow::Context;
use shoal_cluster::TrustCommand;
use shoal_cluster::address::Pool;
use shoal_cluster::membership::member::Role;
use shoal_mesh::identity::root::NewRoot;
use shoal_mesh::identity::{Identity, IdentityError, NodeKey, admission};
use shoal_overlay::HostNetworks;
use shoal_server::{ClusterAccess, JoinRequest, Unlock};
use shoal_sys::error_chain::chain;
use shoal_sys::host;

use super::{UpArgs, stop, systemd, token};

/// How long a newly joined manager waits for its keys before it serves the API anyway.
const KEYS_MAX: Duration = Duration::from_secs(5);
/// How long `systemctl start`, and therefore the boot, waits for a seed to admit the node.
const START_WAIT_MAX: Duration = Duration::from_secs(30);

/// How the node obtained its identity.
pub(super) enum Entered {
    /// The identity was on disk, or the node joined with `--seed`.
    Member,
    /// The node created a cluster from its flags. The commands apply the flags for the CA, certificates and autolock.
    Created(Vec<TrustCommand>),
    /// An API client asked the node to create or join a cluster, and is waiting for the response.
    ByRequest(Box<JoinRequest>),
    /// The node was unlocked. If an API client supplied the key, it is waiting for the response.
    Unlocked(Option<Unlock>),
}

/// Loads the identity unless it is already `loaded`, or creates or joins a cluster as the flags specify. Returns
/// `None` if the node must wait for `docker swarm init` or `docker swarm join`.
pub(super) async fn from_flags(args: &UpArgs, loaded: Option<Identity>) -> anyhow::Result<Option<(Identity, Entered)>> {
    match loaded.map_or_else(|| Identity::load(&args.data_dir), Ok) {
        Ok(identity) => {
            // The operator may delete the token file once the node has joined.
            let is_gone = args.token_file.as_ref().is_some_and(|file| file.as_os_str() != "-" && !file.exists());
            if !is_gone && let Some(token) = token::read(args)? {
                identity.check_token(&args.data_dir, &token)?;
            }
            return Ok(Some((identity, Entered::Member)));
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
        let commands = initial_trust_commands(args)?;
        let identity = create_cluster(args, name.as_str(), args.address_pool)?;
        return Ok(Some((identity, Entered::Created(commands))));
    };

    let key = NodeKey::generate();
    let admitted = tokio::select! {
        admitted = admission::join_any(&args.seed, &token, &key, name.as_str(), |seed, error| {
            tracing::warn!(seed, error = chain(error), "not admitted yet");
        }) => admitted?,
        never = report_slow_join() => match never {},
        () = stop::stop_signal() => anyhow::bail!("stopped before a seed admitted this node"),
    };
    let identity = Identity::adopt(&args.data_dir, name.as_str(), key, &admitted)?;
    Ok(Some((identity, Entered::Member)))
}

async fn report_slow_join() -> Infallible {
    tokio::time::sleep(START_WAIT_MAX).await;
    systemd::ready("Waiting for a seed to admit this node");
    std::future::pending().await
}

/// Warns about the flags that apply only to a new node or a new cluster.
pub(super) fn warn_about_unused_flags(args: &UpArgs, identity: &Identity, is_new_cluster: bool) {
    if let Some(name) = args.name.as_ref().filter(|name| name.as_str() != identity.name()) {
        tracing::warn!("--name {name} has no effect: this node joined as {}, and cannot be renamed", identity.name());
    }

    for (is_set, flag, command) in [
        (args.autolock, "--autolock", "update"),
        (args.cert_expiry.is_some(), "--cert-expiry", "update"),
        (args.ca_cert.is_some(), "--ca-cert", "ca rotate"),
    ] {
        if is_set && !is_new_cluster {
            tracing::warn!("{flag} applies only when `shoal up` creates a cluster: use `shoal {command} {flag}`");
        }
    }
}

/// Returns the commands that apply `--cert-expiry`, `--ca-cert` and `--autolock` to a new cluster.
fn initial_trust_commands(args: &UpArgs) -> anyhow::Result<Vec<TrustCommand>> {
    let mut commands = Vec::new();
    if let Some(expiry) = args.cert_expiry {
        commands.push(shoal_server::certificate_lifetime(expiry).map_err(anyhow::Error::msg)?);
    }
    if let Some([certificate, key]) = args.ca()? {
        let root = NewRoot::read(&certificate, NewRoot::read_key(&key)?)?;
        commands.push(root.rotation(true));
    }
    if args.autolock {
        commands.push(TrustCommand::Lock);
    }
    Ok(commands)
}

/// Waits briefly until a newly joined manager has received its role and keys, which the next command may need.
pub(super) async fn await_keys(node: &ClusterAccess, identity: &Identity) {
    let mut views = node.views.clone();
    let is_new =
        identity.has_manager_certificate() && node.role() == Role::Worker && views.borrow().trust.root().is_none();
    if !is_new {
        return;
    }

    let has_tokens = || node.tokens().manager.is_some() && node.tokens().worker.is_some();
    let received = async { while !has_tokens() && views.changed().await.is_ok() {} };
    let _ = tokio::time::timeout(KEYS_MAX, received).await;
}

/// Creates a cluster. Fails if the requested address pool overlaps a network of this host.
pub(super) fn create_cluster(args: &UpArgs, name: &str, pool: Option<Pool>) -> anyhow::Result<Identity> {
    if let Some(overlap) = pool.and_then(|pool| HostNetworks::read(pool, &args.interface).overlap()) {
        anyhow::bail!("{overlap}: choose a pool that none of your machines uses");
    }
    Ok(Identity::create_cluster(&args.data_dir, name, pool.unwrap_or_default())?)
}

/// Checks that the node's TCP and UDP port is available.
pub fn check_port(args: &UpArgs) -> anyhow::Result<()> {
    let address = args.listen;
    match TcpListener::bind(address).and_then(|_| UdpSocket::bind(address)) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => anyhow::bail!(
            "{address} is in use; stop the program that listens there (Docker uses this port in swarm mode), or choose \
             another address with --listen"
        ),
        bound => {
            bound.map(drop).with_context(|| format!("cannot listen on {address}; choose another address with --listen"))
        }
    }
}
