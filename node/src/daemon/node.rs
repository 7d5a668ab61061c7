//! A member of a shoal: all its parts, started and joined to each other.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use shoal_cluster::limits::ENGINE_LABELS_BYTES_MAX;
use shoal_cluster::membership::member::{Contacts, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::{Cluster, Config, Views, record};
use shoal_dns::DnsServer;
use shoal_images::registry::Registries;
use shoal_overlay::HostNetworks;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::dns_cache::LastNames;
use super::duplicate::RunsElsewhere;
use super::members::ViewsDirectory;
use super::seeds::Seeds;
use super::{UpArgs, address, components, node_info, restart, stop};
use crate::api::{self, NodeHandle, NodeInfo, Standing};
use crate::diagnostics::conditions;
use crate::diagnostics::doctor::Doctor;
use crate::driver::commands::CommandRequest;
use crate::driver::lease::Lease;
use crate::driver::view_throttle::ViewRefresh;
use crate::driver::{Clock, Driver, Inputs};
use crate::executor::health::HealthStates;
use crate::executor::usage;
use crate::executor::{self, Executor};
use crate::identity::follow::Follower;
use crate::identity::{Identity, admission, authority};
use crate::images::{self, ImageSources, Images};
use crate::network::ports::Ports;
use crate::network::reconcile::{self, Targets};
use crate::store::{DataDirectory, Store};
use crate::sys::host;
use crate::sys::random::random;
use crate::tasks::{self, TaskRouter, Tasks};
use crate::transport::Transport;
use crate::transport::duplicates::DuplicateNodes;
use crate::volumes::Volumes;

/// Commands of operators that may wait for the driver.
const COMMANDS_WAITING_MAX: usize = 256;

/// Why a node ends.
pub(super) enum End {
    /// It was told to stop, and will be back.
    Told,
    /// It was told to make way for the next daemon, which takes over what runs.
    Restarts,
    /// Its identity runs at this address since before it started.
    Elsewhere(SocketAddr),
    /// It was asked to leave the shoal for good; whoever asked waits until it has.
    Leaves(oneshot::Sender<()>),
}

/// A running node.
pub(super) struct Node {
    pub(super) handle: NodeHandle,
    pub(super) executor: Arc<Executor>,
    driver: tokio::sync::Mutex<tokio::task::JoinHandle<Result<(), crate::store::StoreError>>>,
    leaves: tokio::sync::Mutex<mpsc::Receiver<oneshot::Sender<()>>>,
    pub(super) transport: Transport,
}

impl Node {
    pub(super) async fn start(
        args: &UpArgs,
        directory: &DataDirectory,
        identity: Arc<Identity>,
        (images, runtime): components::Stores,
        (dns, ports, last): (Arc<DnsServer>, Arc<Ports>, LastNames),
    ) -> anyhow::Result<Self> {
        let (mut store, records) = Store::open(directory, identity.ca_fingerprint())?;
        records.iter().try_for_each(|record| record::check_format(record))?;
        let epoch = store.bump_epoch()?;
        let (joiners, admissions) = admission::channel();
        let (copies, (listen, address)) = (Arc::new(DuplicateNodes::default()), address::choose(args, &identity));
        let (transport, events) = Transport::start(&identity, listen, joiners, Arc::clone(&copies))?;
        let data = directory.path();
        args.endpoints.listen.iter().filter(|_| identity.is_called_manager()).for_each(|at| transport.listen(*at));
        let overlay = Arc::new(components::start_overlay(args, &identity, transport.listen_address())?);
        restart::take_interface();
        let dns_addresses = listen_for_names(&dns, &args.dns_listen).await?;

        let advertised = SocketAddr::new(address, transport.listen_address().port());
        let (own, clock, config) = (identity.node_id(), Clock::start(), configure(args, &identity, epoch, advertised)?);
        let vault = Arc::clone(&config.signer);
        let mut core = Cluster::restore(own, config, random(), clock.now(), records.into_iter())?;
        identity.follow(core.views());

        transport.set_listed([(own, advertised)].into());
        RunsElsewhere::check(data, &core, &transport).await?;

        let (task_commands, commanded) = mpsc::unbounded_channel();
        let (task_events, happened) = mpsc::unbounded_channel();
        let (commands, requests) = mpsc::channel::<CommandRequest>(COMMANDS_WAITING_MAX);
        let (list, listed) = watch::channel(images::list_of(&images));
        let (driver, views) =
            Driver::new(core, clock, store, transport.clone(), task_commands, Lease::new(data.join("lease")));
        reconcile::follow_members(&transport, &own, &views.borrow());
        let registries = Registries::new(args.registries())?;
        let images = Arc::new(Images::new(own, images, Some(transport.clone()), registries, views.clone(), list));
        run_images(&images, args.image_high_water);
        let health = Arc::new(HealthStates::open(data.join("health")).context("cannot open the notes on health")?);
        let volumes = Arc::new(Volumes::open(data.join("volumes")).context("cannot open the volumes")?);
        let executor = Arc::new(Executor {
            node: own,
            node_name: identity.name().to_owned(),
            cgroup_parent: format!("shoal/{own}"),
            limits_where_possible: args.limits_where_possible,
            runtime,
            overlay: Arc::clone(&overlay),
            images: Arc::clone(&images),
            dns: Arc::clone(&dns),
            volumes: Arc::clone(&volumes),
            health: Arc::clone(&health),
            vault: Arc::clone(&vault),
            lease: data.join("lease"),
            files: args.data_dir.join("files"),
            socket: std::path::absolute(&args.socket)?,
            views: views.clone(),
            events: task_events,
            stopping: CancellationToken::new(),
            supervisors: TaskTracker::new(),
        });
        serve_peers(&transport, &images);
        let task_router = serve_tasks(&executor, &transport);
        let members = ViewsDirectory { own, views: views.clone(), commands: commands.clone(), vault: vault.clone() };
        serve_identity(data, &identity, members, admissions)?;
        tokio::spawn(executor::run(Arc::clone(&executor), commanded));
        let targets = Targets { own, transport: transport.clone(), overlay, dns, ports: Arc::clone(&ports) };
        tokio::spawn(reconcile::run(targets, last.fill(views.clone())));
        tokio::spawn(Seeds::of(data, &args.seed).dial(own, transport.clone(), views.clone()));
        tokio::spawn(address::follow(address, transport.clone(), commands.clone()));
        let (usage, conditions) = (usage::watch(&executor), conditions::watch(&executor, data, &transport, &ports));
        let inputs =
            Inputs { transport: events, tasks: happened, images: listed, usage, conditions, commands: requests };
        let (view_refresh, driver) = (driver.view_refresh(), tokio::sync::Mutex::new(tokio::spawn(driver.run(inputs))));
        let about = node_info::about(args, &identity, advertised, dns_addresses, (&transport, vault))?;
        let ((leave, leaves), shared) = (mpsc::channel(1), (health, volumes, copies, ports));
        let handle =
            handle((views, view_refresh), (commands, Standing::Member(leave)), about, &images, shared, task_router);
        let events = Arc::clone(&handle.events);
        tokio::spawn(api::watch_events(events, own, Arc::clone(&handle.task_router), handle.views.clone()));
        Ok(Self { handle, executor, driver, leaves: tokio::sync::Mutex::new(leaves), transport })
    }

    /// Waits until somebody wants the node to stop, or its disk fails.
    pub(super) async fn wait(&self) -> anyhow::Result<End> {
        let (mut driver, mut leaves) = (self.driver.lock().await, self.leaves.lock().await);
        tokio::select! {
            ended = &mut *driver => {
                ended.context("the driver panicked; see the log above")?.map(|()| End::Told).map_err(Into::into)
            }
            Some(asker) = leaves.recv() => Ok(End::Leaves(asker)),
            () = stop::told_to_stop() => Ok(End::Told),
            () = restart::told_to() => Ok(End::Restarts),
            address = self.handle.copies.first() => Ok(End::Elsewhere(address)),
        }
    }
}

fn configure(args: &UpArgs, identity: &Identity, epoch: u64, address: SocketAddr) -> anyhow::Result<Config> {
    let (meta, pool) = (describe(args, identity, address)?, authority::pool_of(identity.ca()));
    if let Some(asked) = args.address_pool.filter(|asked| *asked != pool) {
        tracing::warn!("--address-pool {asked} has no effect: this shoal was founded with {pool}, and keeps it");
    }
    let config = Config::new(identity.ca_fingerprint(), epoch, meta, contacts_of(identity), identity.signer()?);
    Ok(Config { pool, shunned_blocks: HostNetworks::read(pool, &args.interface).blocks(pool), ..config })
}

/// Returns what this node tells all others of itself.
fn describe(args: &UpArgs, identity: &Identity, address: SocketAddr) -> anyhow::Result<NodeMeta> {
    let label_bytes: usize = args.label.iter().map(|(key, value)| key.len() + value.len()).sum();
    anyhow::ensure!(
        label_bytes <= ENGINE_LABELS_BYTES_MAX,
        "the engine labels have {label_bytes} bytes, at most {ENGINE_LABELS_BYTES_MAX} are allowed: every node keeps \
         them; use node labels (`shoal node update --label-add`) for the rest"
    );
    let role = if identity.signer()?.is_manager() { Role::Manager } else { Role::Worker };
    Ok(NodeMeta {
        tunnel: SocketAddr::new(args.endpoints.data_path.unwrap_or(address.ip()), address.port()),
        labels: args.label.iter().cloned().collect(),
        ..of_this_host(Name::new(identity.name())?, address, role)
    })
}

/// Returns what any node on this host says of itself.
pub(super) fn of_this_host(name: Name, address: SocketAddr, role: Role) -> NodeMeta {
    NodeMeta {
        software: env!("CARGO_PKG_VERSION").to_owned(),
        os: std::env::consts::OS.to_owned(),
        architecture: host::architecture().to_owned(),
        nano_cpus: host::nano_cpus(),
        memory_bytes: host::memory_bytes(),
        ..NodeMeta::new(name, address, role)
    }
}

/// Returns where DNS is answered, besides the overlay.
async fn listen_for_names(dns: &DnsServer, wanted: &[SocketAddr]) -> anyhow::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for address in wanted {
        addresses.push(dns.listen(*address).await?);
    }
    Ok(addresses)
}

/// Keeps the identity up to date, and admits others.
fn serve_identity(
    data: &std::path::Path,
    identity: &Arc<Identity>,
    members: ViewsDirectory,
    joiners: mpsc::Receiver<admission::Joiner>,
) -> anyhow::Result<()> {
    tokio::spawn(Follower::new(data, Arc::clone(identity), Arc::clone(&members.vault))?.run(members.views.clone()));
    tokio::spawn(admission::serve(Arc::clone(identity), Arc::new(members), joiners));
    Ok(())
}

/// Keeps room for images, and fetches them ahead.
fn run_images(images: &Arc<Images>, high_water: u8) {
    tokio::spawn(images::space::watch(Arc::clone(images), high_water));
    tokio::spawn(images::prefetch::run(Arc::clone(images), high_water));
}

/// Lets managers ask for this node's tasks, and returns the way to those of all nodes.
fn serve_tasks(executor: &Executor, transport: &Transport) -> TaskRouter {
    let (runtime, health, volumes) =
        (executor.runtime.clone(), Arc::clone(&executor.health), Arc::clone(&executor.volumes));
    let doctor = Doctor::new(Arc::clone(&executor.overlay), executor.views.clone());
    let examine: tasks::Examine = Arc::new(move || doctor.examine());
    let local: Arc<dyn Tasks> = Arc::new(tasks::LocalTasks::new(runtime, health, volumes, Some(examine)));
    tasks::serve(executor.node, transport, Arc::clone(&local), executor.views.clone());
    tasks::router(executor.node, local, transport.clone(), executor.views.clone())
}

/// Lets peers read this node's blobs.
fn serve_peers(transport: &Transport, images: &Images) {
    let store = Arc::clone(images.store());
    transport.serve_blobs(Arc::new(move |digest: &str| {
        let digest = digest.parse().ok()?;
        let whole = store.open_blob(&digest).map(Into::into);
        whole.or_else(|| store.open_unfinished(&digest).map(Into::into))
    }));
}

pub(super) fn handle(
    (views, view_refresh): (watch::Receiver<Arc<Views>>, ViewRefresh),
    (commands, standing): (mpsc::Sender<CommandRequest>, Standing),
    about: NodeInfo,
    images: &Arc<Images>,
    (health, volumes, copies, ports): (Arc<HealthStates>, Arc<Volumes>, Arc<DuplicateNodes>, Arc<Ports>),
    task_router: TaskRouter,
) -> NodeHandle {
    let images_changed = Arc::new(Notify::new());
    let (changed, publishing) = (Arc::clone(&images_changed), Arc::clone(images));
    tokio::spawn(async move {
        loop {
            changed.notified().await;
            publishing.changed();
        }
    });
    NodeHandle {
        views,
        view_refresh,
        commands,
        about: Arc::new(about),
        volumes,
        health,
        images: Arc::clone(images.store()),
        images_changed,
        sources: Arc::new(ImageSources(Arc::clone(images))),
        task_router,
        execs: Arc::default(),
        events: Arc::default(),
        standing,
        copies,
        ports,
    }
}

/// Returns whom to ask for the way into the shoal, with one address each. A node killed right after joining knows
/// no member but those that its admission named.
fn contacts_of(identity: &Identity) -> Contacts {
    identity.contacts().iter().filter_map(|(id, addresses)| Some((*id, *addresses.first()?))).collect()
}
