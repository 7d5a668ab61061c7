//! Implements `shoal up --engine`, which runs a node that is not in a cluster yet.
//!
//! Such a node runs standalone containers, but does not listen for peers. It waits until a client asks
//! it to create or join a cluster. See `docs/internals/operations.md#a-node-without-a-cluster`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, anyhow, ensure};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Cluster, Command, Config, NodeId, Views};
use shoal_engine::driver::Clock;
use shoal_engine::driver::commands;
use shoal_engine::driver::view_throttle::ViewThrottle;
use shoal_engine::executor::health::HealthStates;
use shoal_engine::images::Images;
use shoal_engine::monitoring::Monitoring;
use shoal_engine::retention::ExpiryClock;
use shoal_engine::tasks::{LocalTasks, Tasks};
use shoal_images::registry::Registries;
use shoal_mesh::identity::{Identity, NodeKey, admission, authority};
use shoal_server::{ApiSocket, ApiState, ClusterAccess, Endpoints, JoinRequest, MembershipState, NodeInfo, Server};
use shoal_sys::file;
use shoal_sys::host;
use shoal_sys::random::random;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::components::Stores;
use super::node::HandleParts;
use super::{UpArgs, bootstrap, node, restart, stop, systemd};

/// The timeout for admission, as in Docker. The same timeout then applies to the wait for the node to settle.
const ENTER_MAX: Duration = Duration::from_secs(20);

/// Waits until a client's request has given the node an identity, and returns both. Returns `None` on a stop signal.
pub(super) async fn wait(
    args: &mut UpArgs,
    stores: &Stores,
    server: &Server,
) -> anyhow::Result<Option<(Identity, JoinRequest)>> {
    stores.standalone.networks.leave_cluster().await;

    let stopped = stop::stop_signal();
    let restarted = restart::restart_signal();

    let (request_sender, mut requests) = mpsc::channel(1);
    server.answer_for(handle(args, stores, MembershipState::Waits(request_sender))?);
    systemd::ready("Not in a cluster");
    tracing::info!(
        "this machine is not in a cluster yet: create one with `shoal up` or `docker swarm init`, or run \
         `shoal join-token` on a manager to see how to join"
    );

    let entered = async {
        loop {
            let request = requests.recv().await?;
            match create_or_join(args, &request).await {
                Ok(identity) => {
                    args.seed = request.join.iter().flat_map(|(seeds, _)| seeds.clone()).collect();
                    return Some((identity, request));
                }
                Err(error) => {
                    let _ = request.answer.send(Err(format!("{error:#}")));
                }
            }
        }
    };
    tokio::select! {
        entered = entered => Ok(entered),
        () = stopped => {
            stop::shut_down_containers(&stores.standalone).await;
            Ok(None)
        }
        () = restarted => Ok(None),
    }
}

/// Creates or joins a cluster, and saves the requested addresses for later starts.
async fn create_or_join(args: &UpArgs, request: &JoinRequest) -> anyhow::Result<Identity> {
    let mut args = args.clone();
    apply_endpoints(&mut args, request.endpoints);
    bootstrap::check_port(&args)?;

    let name = request.name.clone().or(args.name.clone()).unwrap_or_else(host::name);
    let identity = match &request.join {
        None => bootstrap::create_cluster(&args, name.as_str(), request.pool.or(args.address_pool))?,
        Some((seeds, token)) => {
            let key = NodeKey::generate();

            // On timeout, report a definite refusal if there was one. It is more useful than a connection error.
            let mut reason = format!("{} does not answer", seeds.join(", "));
            let mut is_definite = false;
            let joining = admission::join_any(seeds, token, &key, name.as_str(), |_, error| {
                if !is_definite {
                    is_definite = error.is_definite();
                    reason = error.to_string();
                }
            });
            let admitted = timeout(ENTER_MAX, joining).await.map_err(|_| anyhow!(reason))??;

            let is_manager = authority::role_of(&admitted.leaf) == Some(authority::Role::Manager);
            ensure!(
                is_manager || request.availability == Availability::Active,
                "a worker cannot choose its availability: join without it, and run `docker node update` on a manager"
            );
            Identity::adopt(&args.data_dir, name.as_str(), key, &admitted)?
        }
    };

    file::replace(&endpoints_file(&args), &serde_json::to_vec(&request.endpoints)?, file::PUBLIC_MODE)?;
    Ok(identity)
}

/// The file is in the identity directory, so that it is deleted when the node leaves the cluster.
fn endpoints_file(args: &UpArgs) -> PathBuf {
    args.data_dir.join("identity").join("endpoints")
}

/// Applies the addresses that were saved when the node created or joined its cluster.
pub(super) fn load_endpoints(args: &mut UpArgs) {
    let saved = fs::read(endpoints_file(args)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    apply_endpoints(args, saved.unwrap_or_default());
}

/// Merges `endpoints` into `args`. Flags take precedence, so that an operator can give a machine a new address.
fn apply_endpoints(args: &mut UpArgs, mut endpoints: Endpoints) {
    let is_free = args.listen.ip().is_unspecified();
    if let Some(listen) = &mut endpoints.listen {
        if is_free && !listen.ip().is_unspecified() && endpoints.data_path.is_none() {
            args.listen.set_ip(listen.ip());
        }
        listen.set_ip(args.listen.ip());
    }

    args.advertise_addr = args.advertise_addr.or(endpoints.advertise.filter(|_| is_free));
    args.endpoints = endpoints;
}

/// Applies the remaining options of a request. Responds only once the node has settled, because the client's next
/// command may depend on that.
pub(super) async fn answer(request: JoinRequest, node: Result<&ClusterAccess, &anyhow::Error>) {
    let done = async {
        let node = node.map_err(|error| anyhow!("{error:#}"))?;
        let id = node.about.id;
        let mut views = node.views.clone();

        if request.availability != Availability::Active {
            let spec = NodeSpec { availability: request.availability, ..NodeSpec::default() };
            commands::apply(&node.commands, Command::UpdateNode { node: id, version: 0, spec }).await?;
        }

        let is_ready = |views: &Arc<Views>| views.settled && views.upgrade.next().is_none();
        let _ = timeout(ENTER_MAX, views.wait_for(is_ready)).await;

        if request.join.is_none() && !request.settings.is_empty() {
            let version = views.borrow().settings.index;
            commands::apply(&node.commands, Command::UpdateSettings { version, verbatim: request.settings }).await?;
        }
        for command in request.trust {
            node.trust(command).await?;
        }
        anyhow::Ok(id)
    };

    // The client may have disconnected.
    let _ = request.answer.send(done.await.map_err(|error| format!("{error:#}")));
}

/// Re-executes this program, so that no state of the old cluster remains in memory. The API socket is passed on as
/// standard input, and clients wait in its backlog. Returns only on failure.
pub(super) fn re_execute(socket: &ApiSocket) -> anyhow::Error {
    let program = env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let mut command = std::process::Command::new(program);
    let mut words = env::args_os();
    command.arg0(words.next().unwrap_or_default()).args(words).env("SHOAL_ENGINE", "true");

    let error = match socket.descriptor() {
        Ok(socket) => command.stdin(socket).exec(),
        Err(error) => error,
    };
    anyhow!(error).context("this node has left its cluster, but the daemon could not restart itself: start it again")
}

/// Builds the API's handle for a node that is locked or not in a cluster. The views come from an empty core that never
/// runs.
pub(super) fn handle(args: &UpArgs, stores: &Stores, membership: MembershipState) -> anyhow::Result<ApiState> {
    let id = NodeId(random());
    let name = args.name.clone().unwrap_or_else(host::name);
    let data = &args.data_dir;

    let meta = node::of_this_host(name.clone(), args.listen, Role::Manager);
    let config = Config::new([0; 32], 1, meta, Vec::new(), HashSigner::manager());
    let mut core = Cluster::restore(id, config, random(), Clock::start().now(), std::iter::empty())?;
    let views = watch::channel(core.shared_views()).1;

    // A locked node has a cluster, but cannot compare its clock.
    if matches!(membership, MembershipState::Waits(_)) {
        stores.standalone.events.expire_by(ExpiryClock::new(None));
    }

    let registries = Registries::new(args.registries())?;
    let image_list = watch::Sender::default();
    let images = Arc::new(Images::new(id, Arc::clone(&stores.images), None, registries, views.clone(), image_list));
    let health = Arc::new(HealthStates::open(data.join("health")).context("cannot open the health check state")?);
    let volumes = Arc::clone(&stores.volumes);
    let tasks: Arc<dyn Tasks> = Arc::new(LocalTasks::new(
        stores.runtime.clone(),
        Arc::clone(&health),
        Arc::clone(&volumes),
        Arc::clone(&stores.log_archive),
        None,
    ));

    let about = NodeInfo {
        id,
        name,
        misspelt_variables: super::variables::misspelt(),
        shoal: [0; 32],
        first_root: Vec::new(),
        data_dir: data.clone(),
        advertised: String::new(),
        dns: Vec::new(),
        founded_ms: 0,
        started_ms: now_ms(),
        vault: HashSigner::manager(),
        stalled_disks: Default::default(),
        throttled: Box::new(Vec::new),
        traffic: Box::new(Default::default),
        tunnels: Box::new(Default::default),
    };
    let parts = HandleParts {
        views,
        view_refresh: ViewThrottle::default().view_refresh(),
        commands: mpsc::channel(1).0,
        copy_requests: mpsc::channel(1).0,
        membership,
        about,
        images,
        health,
        volumes,
        standalone: Arc::clone(&stores.standalone),
        duplicates: Arc::default(),
        ports: Arc::default(),
        https: Default::default(),
        task_router: Arc::new(move |_| Arc::clone(&tasks)),
        monitoring: Monitoring { audit: Arc::clone(&stores.audit), member: None },
    };
    Ok(parts.into_handle())
}
