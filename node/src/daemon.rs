//! Implements `shoal up`, which assembles a node, runs it and shuts it down.
//!
//! The order matters in two places. At startup, the node does not listen for peers until it may use its identity. At
//! shutdown, it stays a member until its containers have exited, because they need the overlay.

mod address;
mod args;
mod bootstrap;
mod components;
mod dns_cache;
mod duplicate;
mod earlier_release;
mod engine;
mod engine_labels;
mod generic_resources;
#[cfg(target_env = "gnu")]
mod heap;
mod ingress_cache;
mod members;
mod memory;
mod monitoring;
mod node;
mod node_info;
mod restart;
mod runtime;
mod seeds;
mod stop;
mod systemd;
mod token;
mod tunnel_cache;
mod unlock;
mod variables;

use std::sync::Arc;

use anyhow::Context;

pub use self::args::UpArgs;
use self::bootstrap::Entered;
pub use self::bootstrap::check_port;
use self::components::{EarlyServices, Stores};
use self::dns_cache::LastNames;
use self::duplicate::RunsElsewhere;
pub use self::earlier_release::EarlierRelease;
use self::node::{End, Node};
pub use self::token::to_join as token_to_join;
use shoal_engine::executor;
use shoal_engine::https;
use shoal_engine::monitoring::audit::AuditLog;
use shoal_engine::network::ports::Ports;
use shoal_engine::store::DataDirectory;
use shoal_engine::telemetry;
use shoal_mesh::identity::{Identity, IdentityError};
use shoal_server::{ApiSocket, Server};
use shoal_sys::{host, supervisor};

use self::tunnel_cache::LastTunnels;
use self::unlock::UnlockOutcome;

/// Prepares the process while it has only one thread. Re-executes the process if it must hide a join token.
pub fn prepare(args: &UpArgs) -> anyhow::Result<()> {
    token::hide(args)?;
    host::keep_out_of_core_files()?;
    // Raising the soft limit to the hard limit is always permitted.
    let _ = host::allow_open_files();
    // Without CAP_IPC_LOCK, only the memory reserve protects the daemon.
    let _ = host::lock_program_in_memory();
    Ok(())
}

/// Runs a node until it is stopped or fails.
pub fn run(args: UpArgs) -> anyhow::Result<()> {
    let runtime = runtime::build()?;
    let done = runtime.block_on(run_daemon(args));
    // Tasks that are still waiting for a peer or a file must not delay the exit.
    runtime.shutdown_background();
    done
}

async fn run_daemon(mut args: UpArgs) -> anyhow::Result<()> {
    telemetry::start(args.log_format, &args.log)?;
    supervisor::enable();
    if let Some(result) = restart::run_if_socket_holder(&args.socket, &args.data_dir) {
        return result;
    }

    anyhow::ensure!(
        nix::unistd::geteuid().is_root(),
        "`shoal up` must run as root, because it creates network interfaces and containers: try `sudo shoal up`"
    );
    variables::log_unknown();
    memory::protect(args.memory_reserve)?;
    systemd::start().context("cannot use NOTIFY_SOCKET")?;
    #[cfg(target_env = "gnu")]
    supervisor::spawn_permanent("heap", heap::trim_regularly());
    if let Some(elsewhere) = RunsElsewhere::load(&args.data_dir) {
        return elsewhere.stay_inactive(&args).await;
    }

    match run_node(&mut args).await {
        Err(error) => error.downcast::<RunsElsewhere>()?.stay_inactive(&args).await,
        Ok(()) => Ok(()),
    }
}

async fn run_node(args: &mut UpArgs) -> anyhow::Result<()> {
    // Until this check has passed, the socket holder keeps everything that the previous release needs to resume.
    earlier_release::check(args, None).await?;

    // The socket holder releases its sockets as soon as the data directory is opened, so take them first.
    let last_names = LastNames::take(&args.data_dir, &args.dns_listen);
    let (dns_sockets, port_sockets) = last_names.sockets();
    let ports = Arc::new(Ports::new(port_sockets));
    let last_tunnels = LastTunnels::take(&args.data_dir);
    let directory = DataDirectory::open(&args.data_dir)?;
    let (identity, overlay) = last_tunnels.and_then(|last| last.resume(args)).unzip();

    let dns = components::new_dns(args);
    last_names.answer(&dns, dns_sockets).await;
    let early = EarlyServices { dns, ports, last_names, overlay };

    let socket = match ApiSocket::inherited(&args.socket) {
        Some(socket) => {
            // The node has just left a cluster, and these flags would make it join that cluster again.
            args.seed.clear();
            args.token_file = None;
            socket
        }
        None => shoal_server::bind(&args.socket).await?,
    };
    if let Some(group) = &args.socket_group {
        socket.share_with(group)?;
    }
    let server = Server::start(socket.clone(), args.dashboard());
    server.open_restricted_sockets(&args.socket).await;
    server.open_ports(args.metrics_listen).await?;

    let audit = Arc::new(AuditLog::open(directory.path()));
    let has_left = enter_and_run(args, &directory, identity, early, Arc::clone(&audit), &server).await;
    supervisor::begin_shutdown();
    server.finish().await;
    if !has_left? {
        return Ok(());
    }

    components::delete_logs(directory.path());
    if let Err(error) = audit.set_aside() {
        tracing::warn!(%error, "cannot move the audit log of the old cluster to audit.old");
    }
    shoal_containers::stop_spawner().await;
    if args.engine { Err(engine::re_execute(&socket)) } else { Ok(()) }
}

/// Obtains an identity, starts the node and runs it. Returns `true` if the node has permanently left its cluster.
///
/// Sets `args.engine` if standalone containers still need a daemon after that.
async fn enter_and_run(
    args: &mut UpArgs,
    directory: &DataDirectory,
    loaded: Option<Identity>,
    early: EarlyServices,
    audit: Arc<AuditLog>,
    server: &Server,
) -> anyhow::Result<bool> {
    let stores = Stores::open(args, directory.path(), &early.dns, audit).await?;

    let (identity, entered) = match bootstrap::from_flags(args, loaded).await {
        Ok(Some(found)) => found,
        Ok(None) => match engine::wait(args, &stores, server).await? {
            Some((identity, request)) => (identity, Entered::ByRequest(request.into())),
            None => return Ok(false),
        },
        Err(error) if matches!(error.downcast_ref(), Some(IdentityError::Locked)) => {
            match unlock::wait(args, &stores, server).await? {
                UnlockOutcome::Unlocked(identity, request) => (*identity, Entered::Unlocked(request)),
                UnlockOutcome::Restart => return Ok(false),
                outcome @ (UnlockOutcome::Left | UnlockOutcome::Stopped) => {
                    https::end_proxies(directory.path()).await;
                    if matches!(outcome, UnlockOutcome::Stopped) {
                        stop::shut_down_containers(&stores.standalone).await;
                    }
                    args.engine |= stores.standalone.has_active_containers();
                    return Ok(matches!(outcome, UnlockOutcome::Left));
                }
            }
        }
        Err(error) => return Err(error),
    };
    token::delete_join_file(args);
    let identity = Arc::new(identity);
    let is_new = matches!(entered, Entered::Created(_));
    bootstrap::warn_about_unused_flags(args, &identity, is_new);

    engine::load_endpoints(args);
    let node = start_node(args, directory, &identity, &entered, stores, early).await;
    let node = finish_entering(node, &identity, entered, server).await?;
    node_info::announce(args, &identity, &node.handle.cluster, is_new);

    let has_left = run_member(args, directory, &node, server).await?;
    let images = Arc::clone(&node.handle.images);
    tokio::task::spawn_blocking(move || images.sync_layers()).await?;
    args.engine |= node.handle.standalone.has_active_containers();
    Ok(has_left)
}

/// Starts the node, unless members with an earlier release follow the rules of an old format.
async fn start_node(
    args: &UpArgs,
    directory: &DataDirectory,
    identity: &Arc<Identity>,
    entered: &Entered,
    stores: Stores,
    early: EarlyServices,
) -> anyhow::Result<Node> {
    // A locked manager had no key with which to ask the members.
    if matches!(entered, Entered::Unlocked(_)) {
        earlier_release::check(args, Some(identity)).await?;
    }

    let node = Node::start(args, directory, Arc::clone(identity), stores, early).await?;
    node.releases.check().await?;
    Ok(node)
}

/// Applies a new cluster's initial settings, connects the API to the node, and responds to any waiting client.
async fn finish_entering(
    node: anyhow::Result<Node>,
    identity: &Identity,
    mut entered: Entered,
    server: &Server,
) -> anyhow::Result<Node> {
    if let Ok(Node { handle, .. }) = &node {
        bootstrap::await_keys(&handle.cluster, identity).await;
        if let Entered::Created(commands) = &mut entered {
            for command in commands.drain(..) {
                handle.cluster.trust(command).await?;
            }
        }
        server.answer_for(handle.clone());
    }

    match entered {
        Entered::ByRequest(request) => engine::answer(*request, node.as_ref().map(|node| &node.handle.cluster)).await,
        Entered::Unlocked(Some(request)) => {
            let result = node.as_ref().map(|_| ()).map_err(|error| format!("{error:#}"));
            // The client may have disconnected.
            let _ = request.answer.send(result);
        }
        Entered::Member | Entered::Created(_) | Entered::Unlocked(None) => {}
    }
    node
}

/// Runs a cluster member until it stops. Returns `true` if it has permanently left the cluster.
async fn run_member(args: &UpArgs, directory: &DataDirectory, node: &Node, server: &Server) -> anyhow::Result<bool> {
    let end = node.wait().await;
    supervisor::begin_shutdown();

    let failure = match end {
        Ok(End::Leave(done)) => {
            stop::retire(&node.handle, &node.executor).await;
            node.handle.standalone.networks.leave_cluster().await;
            node.overlay.remove_rules().await;
            let forgotten = Identity::forget(&args.data_dir);

            server.stop();
            // The client may have disconnected.
            let _ = done.send(());
            forgotten.with_context(|| format!("cannot delete the cluster state in {}", args.data_dir.display()))?;
            return Ok(true);
        }
        Ok(End::Stop) => {
            server.reject_requests();
            stop::shut_down(&node.handle, &node.executor).await;
            return Ok(false);
        }
        Ok(End::Restart) => {
            // The socket holder would keep these connections open, and pages would look current while they are not.
            server.close_dashboard().await;

            let dns = &node.dns;
            let socket_holder = restart::hand_over(dns, &node.handle.ports).await;
            LastNames::write(directory.path(), &node.handle.cluster, dns, socket_holder);
            LastTunnels::write(directory.path(), &node.handle.cluster, &node.overlay, socket_holder);
            node.overlay.suspend().await;
            ingress_cache::write(directory.path(), &node.overlay);
            // Exit without running destructors, so that neither peers nor containers notice a shutdown.
            std::process::exit(0)
        }
        Ok(End::Duplicate(address)) => {
            // Disconnect first, so that the other members only hear from the original node.
            node.transport.end();
            node.handle.https.stop().await;
            executor::stop_all(&node.executor).await;
            let members = node.handle.cluster.views.borrow().members.iter().map(|member| member.meta.gossip).collect();
            RunsElsewhere::save(directory.path(), address, members).into()
        }
        Err(error) => error.context("the daemon is exiting, but its tasks keep running"),
    };

    server.stop();
    Err(failure)
}
