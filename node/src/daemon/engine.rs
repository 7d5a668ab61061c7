//! `shoal up --engine`: a node that is in no shoal. It has images and volumes, listens on no port, and waits until a
//! client tells it to found a shoal or to join one. See `docs/design/0050-a-node-without-a-shoal.md`.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, anyhow, ensure};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Cluster, Command, Config, NodeId, Views};
use shoal_images::registry::Registries;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::{UpArgs, bootstrap, components, node, restart, stop};
use crate::api::{ApiSocket, Endpoints, Enter, NodeHandle, NodeInfo, Server, Standing};
use crate::driver::Clock;
use crate::driver::commands;
use crate::driver::view_throttle::ViewThrottle;
use crate::executor::health::HealthStates;
use crate::identity::{Identity, NodeKey, admission, authority};
use crate::images::Images;
use crate::store::file;
use crate::sys::host;
use crate::sys::random::random;
use crate::tasks::{LocalTasks, Tasks};
use crate::volumes::Volumes;
use shoal_api::timestamp::now_ms;

/// How long a client waits for admission, as long as with Docker, and then for the node to act.
const ENTER_MAX: Duration = Duration::from_secs(20);

/// Waits until the node has an identity, and returns it with the request that led to it; none if it is told to end.
pub(super) async fn wait(
    args: &mut UpArgs,
    stores: &components::Stores,
    server: &Server,
) -> anyhow::Result<Option<(Identity, Enter)>> {
    let (asking, mut requests) = mpsc::channel(1);
    server.answer_for(handle(args, stores, Standing::Waits(asking))?);
    tracing::info!(
        "this machine is in no shoal yet: `shoal up` or `docker swarm init` founds one, `shoal join-token` on a manager \
         prints how to join one"
    );
    let entered = async {
        loop {
            let asked = requests.recv().await?;
            match identify(args, &asked).await {
                Ok(identity) => {
                    args.seed = asked.join.iter().flat_map(|(seeds, _)| seeds.clone()).collect();
                    return Some((identity, asked));
                }
                Err(error) => drop(asked.answer.send(Err(format!("{error:#}")))),
            }
        }
    };
    tokio::select! {
        entered = entered => Ok(entered),
        () = stop::told_to_stop() => Ok(None),
        () = restart::told_to() => Ok(None),
    }
}

/// Founds a shoal or joins one, and notes the addresses for every later start.
async fn identify(args: &UpArgs, asked: &Enter) -> anyhow::Result<Identity> {
    let mut args = args.clone();
    take(&mut args, asked.endpoints);
    bootstrap::check_port(&args)?;
    let name = asked.name.clone().or(args.name.clone()).unwrap_or_else(host::name);
    let identity = match &asked.join {
        None => bootstrap::found(&args, name.as_str(), asked.pool.or(args.address_pool))?,
        Some((seeds, token)) => {
            let (key, mut telling) = (NodeKey::generate(), (false, format!("{} does not answer", seeds.join(", "))));
            // A refusal says more than a port at which nobody listens.
            let joining = admission::join_any(seeds, token, &key, name.as_str(), |_, error| {
                if !telling.0 {
                    telling = (error.is_definite(), error.to_string());
                }
            });
            let admitted = timeout(ENTER_MAX, joining).await.map_err(|_| anyhow!(telling.1))??;
            ensure!(
                authority::role_of(&admitted.leaf) == Some(authority::Role::Manager)
                    || asked.availability == Availability::Active,
                "a worker cannot choose its availability: join without it, and run `docker node update` on a manager"
            );
            Identity::adopt(&args.data_dir, name.as_str(), key, &admitted)?
        }
    };
    file::replace(&endpoints_file(&args), &serde_json::to_vec(&asked.endpoints)?, file::PUBLIC_MODE)?;
    Ok(identity)
}

/// It goes with the identity when the node leaves.
fn endpoints_file(args: &UpArgs) -> PathBuf {
    args.data_dir.join("identity").join("endpoints")
}

/// Takes in the addresses that the node was given as it entered its shoal.
pub(super) fn recall(args: &mut UpArgs) {
    let noted = fs::read(endpoints_file(args)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    take(args, noted.unwrap_or_default());
}

/// Flags count first: by them an operator tells a machine its new address.
fn take(args: &mut UpArgs, mut endpoints: Endpoints) {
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

/// Does the rest of what was asked, and answers once the node acts: the client's next command may need that.
pub(super) async fn answer(asked: Enter, node: Result<&NodeHandle, &anyhow::Error>) {
    let done = async {
        let node = node.map_err(|error| anyhow!("{error:#}"))?;
        let (id, mut views) = (node.about.id, node.views.clone());
        if asked.availability != Availability::Active {
            let spec = NodeSpec { availability: asked.availability, ..NodeSpec::default() };
            commands::apply(&node.commands, Command::UpdateNode { node: id, version: 0, spec }).await?;
        }
        let acts = |views: &Arc<Views>| views.settled && views.upgrade.next().is_none();
        let _ = timeout(ENTER_MAX, views.wait_for(acts)).await;
        if asked.join.is_none() && !asked.settings.is_empty() {
            let version = views.borrow().settings.index;
            commands::apply(&node.commands, Command::UpdateSettings { version, verbatim: asked.settings }).await?;
        }
        for command in asked.trust {
            node.trust(command).await?;
        }
        anyhow::Ok(id)
    };
    // Whoever asked may have gone.
    let _ = asked.answer.send(done.await.map_err(|error| format!("{error:#}")));
}

/// Starts this program anew in the same process, so that nothing of the shoal stays in it. Clients wait in the socket
/// meanwhile. Returns only if that fails.
pub(super) fn start_anew(socket: &ApiSocket) -> anyhow::Error {
    let program = env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let (mut command, mut words) = (std::process::Command::new(program), env::args_os());
    command.arg0(words.next().unwrap_or_default()).args(words);
    let error = socket.descriptor().map_or_else(|error| error, |socket| command.stdin(socket).exec());
    anyhow!(error).context("this node has left its shoal, but cannot wait for another: start it again")
}

/// Returns what the API needs of a node that waits. Its views are those of a core that knows nothing and never runs.
pub(super) fn handle(
    args: &UpArgs,
    (images, runtime): &components::Stores,
    standing: Standing,
) -> anyhow::Result<NodeHandle> {
    let (id, name, data) = (NodeId(random()), args.name.clone().unwrap_or_else(host::name), &args.data_dir);
    let meta = node::of_this_host(name.clone(), args.listen, Role::Manager);
    let config = Config::new([0; 32], 1, meta, Vec::new(), HashSigner::manager());
    let mut core = Cluster::restore(id, config, random(), Clock::start().now(), std::iter::empty())?;
    let views = watch::channel(core.shared_views()).1;
    let (registries, list) = (Registries::new(args.registries())?, watch::Sender::default());
    let images = Arc::new(Images::new(id, Arc::clone(images), None, registries, views.clone(), list));
    let health = Arc::new(HealthStates::open(data.join("health")).context("cannot open the notes on health")?);
    let volumes = Arc::new(Volumes::open(data.join("volumes")).context("cannot open the volumes")?);
    let tasks: Arc<dyn Tasks> =
        Arc::new(LocalTasks::new(runtime.clone(), Arc::clone(&health), Arc::clone(&volumes), None));
    let about = NodeInfo {
        id,
        name,
        shoal: [0; 32],
        first_root: Vec::new(),
        data_dir: data.clone(),
        advertised: String::new(),
        dns: Vec::new(),
        founded_ms: 0,
        started_ms: now_ms(),
        tokens: Default::default(),
        vault: HashSigner::manager(),
        throttled: Box::new(Vec::new),
        traffic: Box::new(Default::default),
    };
    let shared = (health, volumes, Arc::default(), Arc::default());
    Ok(node::handle(
        (views, ViewThrottle::default().view_refresh()),
        (mpsc::channel(1).0, standing),
        about,
        &images,
        shared,
        Arc::new(move |_| Arc::clone(&tasks)),
    ))
}
