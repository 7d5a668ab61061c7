//! Starts the components of a cluster member and connects them to each other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Weak};

use anyhow::Context;
use shoal_cluster::membership::member::{Contacts, NodeMeta, Role};
use shoal_cluster::name::Name;
use shoal_cluster::reports::symptoms::Symptoms;
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::signer::Signer;
use shoal_cluster::{Cluster, Config, NodeId, TaskCommand, TaskId, Views, record};
use shoal_containers::Runtime;
use shoal_dns::DnsServer;
use shoal_engine::diagnostics::doctor::Doctor;
use shoal_engine::diagnostics::{self, conditions};
use shoal_engine::driver::commands::{CommandRequest, CopyRequest};
use shoal_engine::driver::lease::{self, Lease};
use shoal_engine::driver::stalls::StalledDisks;
use shoal_engine::driver::view_throttle::ViewRefresh;
use shoal_engine::driver::{Clock, Driver, Inputs, UnownedParts};
use shoal_engine::executor::early_stop::ConfirmFn;
use shoal_engine::executor::health::HealthStates;
use shoal_engine::executor::lifecycle::Lifecycle;
use shoal_engine::executor::usage;
use shoal_engine::executor::{self, Executor};
use shoal_engine::https::{self, Https};
use shoal_engine::images::{self, ImageSources, Images};
use shoal_engine::log_archive::LogArchive;
use shoal_engine::monitoring::Monitoring;
use shoal_engine::monitoring::release::TaskUsers;
use shoal_engine::network::nat::NatTraversal;
use shoal_engine::network::ports::Ports;
use shoal_engine::network::reconcile::{self, Targets};
use shoal_engine::network::silence;
use shoal_engine::network::{host_addresses, link};
use shoal_engine::retention::ExpiryClock;
use shoal_engine::standalone::Standalone;
use shoal_engine::store::{DataDirectory, Store};
use shoal_engine::tasks::{self, QueryFn, TaskRouter, Tasks};
use shoal_engine::volumes::holds::Holds;
use shoal_engine::volumes::{Volumes, copies};
use shoal_images::registry::Registries;
use shoal_mesh::identity::follow::Follower;
use shoal_mesh::identity::{Identity, admission, authority};
use shoal_mesh::transport::duplicates::DuplicateNodes;
use shoal_mesh::transport::{Transport, TransportEvent};
use shoal_overlay::{HostNetworks, Overlay};
use shoal_server::{ApiState, ClusterAccess, MembershipState, NodeInfo};
use shoal_sys::host;
use shoal_sys::random::random;
use shoal_sys::supervisor;
use tokio::sync::{Notify, mpsc, oneshot, watch};

use super::components::{EarlyServices, Stores};
use super::dns_cache::LastNames;
use super::duplicate::RunsElsewhere;
use super::earlier_release::Watcher;
use super::engine_labels::EngineLabels;
use super::members::ViewsDirectory;
use super::runtime::for_membership;
use super::seeds::Seeds;
use super::{UpArgs, address, components, monitoring, node_info, restart, stop, systemd};

/// Maximum number of operator commands that are queued for the driver.
const COMMANDS_WAITING_MAX: usize = 256;

/// The reason why a node stops running.
pub(super) enum End {
    /// The daemon received a stop signal. The node stays a member and may return.
    Stop,
    /// The daemon received the restart signal. The next daemon takes over the running tasks.
    Restart,
    /// An older process with this node's identity is running at this address.
    Duplicate(SocketAddr),
    /// A client asked the node to leave the cluster permanently, and waits on the channel.
    Leave(oneshot::Sender<()>),
}

/// A running node.
pub(super) struct Node {
    pub(super) handle: ApiState,
    pub(super) executor: Arc<Executor>,
    pub(super) overlay: Arc<Overlay>,
    pub(super) dns: Arc<DnsServer>,
    driver: tokio::sync::Mutex<tokio::task::JoinHandle<Result<(), shoal_engine::store::StoreError>>>,
    leaves: tokio::sync::Mutex<mpsc::Receiver<oneshot::Sender<()>>>,
    pub(super) transport: Transport,
    pub(super) releases: Watcher,
}

/// The components that several steps of the start-up need. Each step passes on only those that it uses.
pub(super) struct Shared {
    pub(super) own: NodeId,
    pub(super) views: watch::Receiver<Arc<Views>>,
    pub(super) runtime: Runtime,
    pub(super) standalone: Weak<Standalone>,
    pub(super) usage: watch::Receiver<BTreeMap<TaskId, Usage>>,
    pub(super) log_archive: Arc<LogArchive>,
    pub(super) task_users: Arc<TaskUsers>,
    pub(super) overlay: Arc<Overlay>,
    pub(super) dns: Arc<DnsServer>,
}

impl Shared {
    fn doctor(&self, transport: &Transport) -> Doctor {
        Doctor::new(Arc::clone(&self.overlay), self.standalone.clone(), transport.clone(), self.views.clone())
    }

    /// Returns the checks that `shoal doctor` runs on this node.
    fn examine(&self, transport: &Transport, volumes: &Path, limits_where_possible: bool) -> tasks::Examine {
        let doctor = self.doctor(transport);
        let volumes = volumes.to_owned();
        Arc::new(move || Ok([doctor.examine()?, crate::limitations(&volumes, limits_where_possible)].concat()))
    }

    fn new(
        own: NodeId,
        views: watch::Receiver<Arc<Views>>,
        stores: &Stores,
        executor: &Arc<Executor>,
        overlay: Arc<Overlay>,
        dns: Arc<DnsServer>,
    ) -> Self {
        Self {
            own,
            views,
            runtime: stores.runtime.clone(),
            standalone: Arc::downgrade(&stores.standalone),
            usage: usage::watch(executor),
            log_archive: Arc::clone(&stores.log_archive),
            task_users: Arc::new(TaskUsers::new(Arc::clone(&dns))),
            overlay,
            dns,
        }
    }
}

impl Node {
    pub(super) async fn start(
        args: &UpArgs,
        directory: &DataDirectory,
        identity: Arc<Identity>,
        stores: Stores,
        early: EarlyServices,
    ) -> anyhow::Result<Self> {
        let EarlyServices { dns, ports, last_names, overlay } = early;
        let data = directory.path();
        let own = identity.node_id();

        // Open the stored state and start listening.
        let (store, records, epoch) = open_store(directory, &identity)?;
        let unowned = UnownedParts::in_log(&records);
        let listeners = PeerListeners::start(args, &identity, overlay)?;
        let PeerListeners { transport, overlay, duplicates, advertised, .. } = listeners;
        let dns_addresses = listen_for_dns(&dns, &args.dns_listen).await?;

        // Restore the core, and make sure that no other machine is running with this identity.
        let clock = Clock::start();
        let (config, labels) = configure(args, &identity, epoch, advertised, store.damaged_log()?)?;
        let vault = Arc::clone(&config.signer);
        let mut core = Cluster::restore(own, config, random(), clock.now(), records.into_iter())?;
        claim_identity(data, &identity, advertised, &mut core, &transport).await?;

        // Create the driver and its channels. It starts last, but the other components need its views.
        let (task_command_sender, task_commands) = mpsc::unbounded_channel();
        let (task_event_sender, task_events) = mpsc::unbounded_channel();
        let (commands, command_requests) = mpsc::channel::<CommandRequest>(COMMANDS_WAITING_MAX);
        follow_host(listeners.addresses, core.moved_from(), labels, &transport, &commands);
        let lease_file = lease::prepare_file(data, own);
        let lease = Lease::new(lease_file.clone());
        let (driver, views) = Driver::new(core, clock, store, unowned, transport.clone(), task_command_sender, lease);
        let releases = select_peers(&identity, &transport, &views);

        // Create the executor and the stores that it uses.
        let (images, image_list) = start_images(args, own, &stores, &transport, &views, commands.clone())?;
        let health = Arc::new(HealthStates::open(data.join("health")).context("cannot open the health check state")?);
        let (listening_sender, listening) = watch::channel(Default::default());
        let executor = Executor::new(executor::Parts {
            node: own,
            node_name: identity.name().to_owned(),
            limits_where_possible: args.limits_where_possible,
            cdi: stores.standalone.cdi.clone(),
            runtime: stores.runtime.clone(),
            overlay: Arc::clone(&overlay),
            images: Arc::clone(&images),
            dns: Arc::clone(&dns),
            volumes: Arc::clone(&stores.volumes),
            health: Arc::clone(&health),
            log_archive: Arc::clone(&stores.log_archive),
            vault: Arc::clone(&vault),
            lease: lease_file,
            files: args.data_dir.join("files"),
            socket: std::path::absolute(&args.socket)?,
            views: views.clone(),
            events: task_event_sender,
            lifecycle: start_task_events(&stores, &views),
            listening: listening_sender,
        });

        // Serve requests from other nodes.
        let shared = Shared::new(own, views.clone(), &stores, &executor, overlay, dns);
        let https = start_https(&shared, &vault, data, commands.clone());
        let (monitoring, query_handler, queries) = monitoring::start(&shared, &transport, &https, data, stores.audit);
        let local = local_tasks(args, &shared, &executor, &stores.volumes, &health, &transport, commands.clone());
        let task_router = serve_tasks(&shared, local, &transport, query_handler);
        serve_identity(data, &identity, &vault, &shared, commands.clone(), listeners.joiners)?;

        // Start the background tasks.
        start_executor(&executor, &shared, &stores.standalone, task_commands, queries.into_confirm_fn());
        start_network(args, &shared, data, &transport, &ports, last_names);

        // Collect the driver's inputs.
        let (symptom_sender, symptoms) = watch::channel(Symptoms::new());
        let (copy_sender, copy_requests) = mpsc::channel(1);
        let inputs = Inputs {
            transport: listeners.events,
            tasks: task_events,
            images: image_list,
            usage: shared.usage.clone(),
            conditions: conditions::watch(own, views.clone(), &executor, shared.doctor(&transport), data, &ports),
            clock_check: diagnostics::clock::watch(own, transport.clone(), views.clone()),
            symptoms,
            listening,
            changed_volumes: stores.volumes.anonymous.watch_changed(),
            host_paths: executor::homes::watch(&executor),
            host_addresses: host_addresses::watch(args.interface.clone()),
            link_down: link::watch(own, args.interface.clone(), views.clone()),
            plugins: stores.volumes.plugins.watch(),
            containers: stores.standalone.networks.join_cluster(own, views.clone(), Arc::clone(&shared.overlay)),
            silent_hosts: silence::watch_hosts(Arc::clone(&shared.overlay), own, views.clone()),
            commands: command_requests,
            copy_requests,
        };

        // Build the handle through which the API uses the node.
        let about = node_info::about(args, &identity, advertised, dns_addresses, &transport, &shared.overlay, vault)?;
        let (leave_sender, leaves) = mpsc::channel(1);
        let handle = HandleParts {
            https,
            views,
            view_refresh: driver.view_refresh(),
            commands,
            copy_requests: copy_sender,
            membership: MembershipState::Member(leave_sender),
            about: NodeInfo { stalled_disks: watch_disk(&driver, &shared, data, &transport), ..about },
            images,
            health,
            volumes: stores.volumes,
            standalone: stores.standalone,
            duplicates,
            ports,
            task_router,
            monitoring,
        }
        .into_handle();
        let driver = for_membership(|| supervisor::spawn("driver", driver.run(inputs)));
        follow_views(&handle, &shared, &executor, symptom_sender);

        let Shared { overlay, dns, .. } = shared;
        Ok(Self { handle, executor, overlay, dns, driver: driver.into(), leaves: leaves.into(), transport, releases })
    }

    /// Waits until the node must stop. Returns an error if the driver fails, for example because of the disk.
    pub(super) async fn wait(&self) -> anyhow::Result<End> {
        let mut driver = self.driver.lock().await;
        let mut leaves = self.leaves.lock().await;

        let stopped = stop::stop_signal();
        let restarted = restart::restart_signal();
        systemd::ready("Member of a cluster");

        tokio::select! {
            ended = &mut *driver => {
                ended??;
                anyhow::bail!("the driver has lost its connection to the transport")
            }
            Some(done) = leaves.recv() => Ok(End::Leave(done)),
            () = stopped => Ok(End::Stop),
            () = restarted => Ok(End::Restart),
            address = self.handle.copies.first() => Ok(End::Duplicate(address)),
            earlier = self.releases.found() => Err(earlier.into()),
        }
    }
}

/// The components that accept connections from other nodes.
struct PeerListeners {
    transport: Transport,
    events: mpsc::Receiver<TransportEvent>,
    joiners: mpsc::Receiver<admission::Joiner>,
    duplicates: Arc<DuplicateNodes>,
    overlay: Arc<Overlay>,
    /// The address that other nodes use to reach this node.
    advertised: SocketAddr,
    addresses: address::NodeAddresses,
}

impl PeerListeners {
    fn start(args: &UpArgs, identity: &Identity, resumed: Option<Overlay>) -> anyhow::Result<Self> {
        let addresses = address::choose(args, identity);
        let duplicates = Arc::new(DuplicateNodes::default());
        let (joiner_sender, joiners) = admission::channel();

        let (transport, events) =
            for_membership(|| Transport::start(identity, addresses.listen, joiner_sender, Arc::clone(&duplicates)))?;
        if let Some(address) = args.endpoints.listen
            && identity.has_manager_certificate()
        {
            transport.listen(address);
        }

        // A resumed overlay already carries connections.
        let overlay_ip = host::assigned().find(|entry| entry.interface == args.interface && entry.address.is_ipv4());
        transport.set_overlay_ip(overlay_ip.map(|entry| entry.address));

        let listen = transport.listen_address();
        let overlay = match resumed.filter(|overlay| overlay.listen_address() == listen) {
            Some(overlay) => Arc::new(overlay),
            None => Arc::new(components::start_overlay(args, identity, listen, None)?),
        };

        let advertised = SocketAddr::new(addresses.advertise, transport.listen_address().port());
        Ok(Self { transport, events, joiners, duplicates, overlay, advertised, addresses })
    }
}

/// Tells the transport which peers may connect, before the driver sends its first message.
fn select_peers(identity: &Arc<Identity>, transport: &Transport, views: &watch::Receiver<Arc<Views>>) -> Watcher {
    reconcile::follow_members(transport, &identity.node_id(), &views.borrow());
    Watcher::start(Arc::clone(identity), transport.clone(), views.clone())
}

fn start_executor(
    executor: &Arc<Executor>,
    shared: &Shared,
    standalone: &Arc<Standalone>,
    commands: mpsc::UnboundedReceiver<TaskCommand>,
    confirm: ConfirmFn,
) {
    standalone.join_cluster(shared.own, shared.views.clone(), executor);
    supervisor::spawn_permanent("executor", executor::run(Arc::clone(executor), commands, confirm));
}

/// Starts to probe the disk of the data directory.
fn watch_disk(driver: &Driver, shared: &Shared, data: &Path, transport: &Transport) -> StalledDisks {
    let probing = driver.stalled_disks().watch(shared.own, data.to_owned(), transport.clone(), shared.views.clone());
    for_membership(|| supervisor::spawn("disk-probe", probing));
    driver.stalled_disks()
}

/// Starts applying the views to the overlay, the DNS server and the published ports, and dials the seeds.
fn start_network(
    args: &UpArgs,
    shared: &Shared,
    data: &Path,
    transport: &Transport,
    ports: &Arc<Ports>,
    last_names: LastNames,
) {
    NatTraversal::start(shared.own, data, transport.clone(), Arc::clone(&shared.overlay), shared.views.clone());

    let targets = Targets {
        own: shared.own,
        transport: transport.clone(),
        overlay: Arc::clone(&shared.overlay),
        dns: Arc::clone(&shared.dns),
        ports: Arc::clone(ports),
        has_cached_names: !last_names.is_empty(),
        applied: shared.task_users.network.clone(),
    };
    supervisor::spawn_permanent(
        "network",
        reconcile::run(targets, last_names.fill(shared.views.clone()), executor::template::hostname),
    );
    supervisor::spawn("seeds", Seeds::of(data, &args.seed).dial(shared.own, transport.clone(), shared.views.clone()));
}

/// Starts managing certificates and the HTTPS proxy.
fn start_https(shared: &Shared, vault: &Arc<dyn Signer>, data: &Path, commands: mpsc::Sender<CommandRequest>) -> Https {
    let own = shared.own;
    let views = shared.views.clone();
    let credentials = https::certificates::start(own, Arc::clone(vault), views.clone(), commands);

    let silent_peers = shared.overlay.silent_peers();
    Https::start(https::Sources {
        own,
        vault: Arc::clone(vault),
        data_dir: data.to_owned(),
        views,
        silent_peers,
        credentials,
        applied: shared.task_users.https.clone(),
    })
}

/// Starts the tasks that derive events, symptoms and alerts from the views.
fn follow_views(handle: &ApiState, shared: &Shared, executor: &Executor, symptoms: watch::Sender<Symptoms>) {
    handle.events.expire_by(ExpiryClock::new(Some(handle.cluster.views.clone())));
    let publishing = shoal_operations::events::watch(handle.events.clone(), shared.own, handle.cluster.views.clone());
    supervisor::spawn_permanent("events", publishing);
    if let Some(member) = &handle.monitoring.member {
        let judge = shoal_operations::canary::judge(handle.cluster.clone(), member.queries.clone());
        supervisor::spawn_permanent("canaries", judge);
    }
    let local = shoal_operations::symptoms::LocalContainers {
        runtime: shared.runtime.clone(),
        health: Arc::clone(&handle.health),
        executor: executor.symptoms(),
        standalone: Arc::clone(&handle.standalone),
    };
    let observer = shoal_operations::symptoms::observe(handle.monitoring_access(), local, symptoms);
    supervisor::spawn_permanent("symptoms", observer);
    supervisor::spawn_permanent("backups", shoal_operations::backups::runner::run(handle.backup_access()));
    supervisor::spawn_permanent("alerts", shoal_operations::alerts::send(handle.cluster.clone()));
}

/// Opens the store, checks that this release can read all its records, and begins a new epoch.
fn open_store(directory: &DataDirectory, identity: &Identity) -> anyhow::Result<(Store, Vec<Vec<u8>>, u64)> {
    let (mut store, records) = Store::open(directory, identity.ca_fingerprint())?;
    for record in &records {
        record::check_format(record)?;
    }
    for found in store.damaged_log()?.iter().flat_map(|log| &log.records).filter(|found| found.is_verified) {
        record::check_format(&found.bytes)?;
    }

    let epoch = store.bump_epoch()?;
    Ok((store, records, epoch))
}

/// Prepares the connections to peers, and fails if another machine is running with this identity.
async fn claim_identity(
    data: &Path,
    identity: &Identity,
    advertised: SocketAddr,
    core: &mut Cluster,
    transport: &Transport,
) -> anyhow::Result<()> {
    identity.follow(core.views());
    transport.set_listed([(identity.node_id(), advertised)].into());
    RunsElsewhere::check(data, core, transport).await?;
    Ok(())
}

fn configure(
    args: &UpArgs,
    identity: &Identity,
    epoch: u64,
    address: SocketAddr,
    damaged_log: Option<record::DamagedLog>,
) -> anyhow::Result<(Config, EngineLabels)> {
    let labels = EngineLabels::read(args)?;
    let meta = NodeMeta { labels: labels.announced(), ..describe(args, identity, address)? };
    let pool = authority::pool_of(identity.ca());
    if let Some(asked) = args.address_pool.filter(|asked| *asked != pool) {
        tracing::warn!(
            "--address-pool {asked} has no effect: the cluster was created with {pool}, which cannot be changed"
        );
    }

    let config = Config::new(identity.ca_fingerprint(), epoch, meta, contacts_of(identity), identity.signer()?);
    let avoided_blocks = HostNetworks::read(pool, &args.interface).blocks(pool);
    Ok((Config { pool, avoided_blocks, rebalance_delay: args.rebalance_delay, damaged_log, ..config }, labels))
}

/// Returns the metadata that this node advertises to the other members, without its engine labels.
fn describe(args: &UpArgs, identity: &Identity, address: SocketAddr) -> anyhow::Result<NodeMeta> {
    let role = if identity.signer()?.is_manager() { Role::Manager } else { Role::Worker };
    Ok(NodeMeta {
        tunnel: SocketAddr::new(args.endpoints.data_path.unwrap_or(address.ip()), address.port()),
        ..of_this_host(Name::new(identity.name())?, address, role)
    })
}

/// Returns node metadata with this host's platform and resources.
pub(super) fn of_this_host(name: Name, address: SocketAddr, role: Role) -> NodeMeta {
    NodeMeta {
        software: env!("CARGO_PKG_VERSION").to_owned(),
        os: std::env::consts::OS.to_owned(),
        architecture: host::architecture().to_owned(),
        nano_cpus: host::nano_cpus(),
        memory_bytes: shoal_containers::memory::total_bytes(),
        ..NodeMeta::new(name, address, role)
    }
}

/// Starts DNS on the `--dns-listen` addresses and returns the addresses that were bound.
async fn listen_for_dns(dns: &DnsServer, wanted: &[SocketAddr]) -> anyhow::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for address in wanted {
        addresses.push(dns.listen(*address).await?);
    }
    Ok(addresses)
}

/// Starts the tasks that keep the identity up to date and admit joining nodes.
fn serve_identity(
    data: &Path,
    identity: &Arc<Identity>,
    vault: &Arc<dyn Signer>,
    shared: &Shared,
    commands: mpsc::Sender<CommandRequest>,
    joiners: mpsc::Receiver<admission::Joiner>,
) -> anyhow::Result<()> {
    let vault = Arc::clone(vault);
    let members = ViewsDirectory { own: shared.own, views: shared.views.clone(), commands, vault };

    let follower = Follower::new(data, Arc::clone(identity), Arc::clone(&members.vault))?;
    supervisor::spawn_permanent("identity", follower.run(members.views.clone()));
    supervisor::spawn_permanent("admission", admission::serve(Arc::clone(identity), Arc::new(members), joiners));
    Ok(())
}

/// Announces changes of the host's address and of its devices.
fn follow_host(
    addresses: address::NodeAddresses,
    moved_from: Option<SocketAddr>,
    labels: EngineLabels,
    transport: &Transport,
    commands: &mpsc::Sender<CommandRequest>,
) {
    supervisor::spawn("address", address::follow(addresses, moved_from, transport.clone(), commands.clone()));
    supervisor::spawn("devices", labels.follow(commands.clone()));
}

/// Starts to publish the events of tasks, and returns the handle with which the executor reports them.
fn start_task_events(stores: &Stores, views: &watch::Receiver<Arc<Views>>) -> Lifecycle {
    let (lifecycle, steps) = Lifecycle::channel();
    let events = Arc::clone(&stores.standalone.events);
    let publishing = shoal_operations::events::containers::watch(events, stores.runtime.clone(), views.clone(), steps);
    supervisor::spawn("task-events", publishing);
    lifecycle
}

/// Starts the tasks that remove, copy and prefetch images.
fn start_images(
    args: &UpArgs,
    own: NodeId,
    stores: &Stores,
    transport: &Transport,
    views: &watch::Receiver<Arc<Views>>,
    commands: mpsc::Sender<CommandRequest>,
) -> anyhow::Result<(Arc<Images>, watch::Receiver<BTreeSet<String>>)> {
    let store = Arc::clone(&stores.images);
    let (list_sender, list) = watch::channel(images::list_of(&store, &views.borrow()));
    let registries = Registries::new(args.registries())?;
    let images = Images::new(own, store, Some(transport.clone()), registries, views.clone(), list_sender);
    let images = Arc::new(images.with_tag_writer(images::TagWriter { own, views: views.clone(), commands }));
    transport.serve_blobs(images.blob_source());

    let high_water = args.image_high_water;
    let policy = images::space::Policy { high_water_percent: high_water, keeps_old_images: args.keep_old_images };
    supervisor::spawn_permanent("image-space", images::space::watch(Arc::clone(&images), policy));
    supervisor::spawn_permanent("image-copies", images::copies::run(Arc::clone(&images)));
    supervisor::spawn_permanent("image-prefetch", images::prefetch::run(Arc::clone(&images), high_water));
    Ok((images, list))
}

/// Returns the access to this node's tasks, and starts the upkeep of their logs and volume copies.
fn local_tasks(
    args: &UpArgs,
    shared: &Shared,
    executor: &Arc<Executor>,
    volumes: &Arc<Volumes>,
    health: &Arc<HealthStates>,
    transport: &Transport,
    commands: mpsc::Sender<CommandRequest>,
) -> Arc<dyn Tasks> {
    let holds = Holds::new(shared.own, shared.views.clone(), commands);
    supervisor::spawn_permanent("log-retention", executor::logs::enforce_retention(Arc::clone(executor)));
    supervisor::spawn_permanent("volume-copies", copies::watch(Arc::clone(volumes), holds.clone()));

    let examine = shared.examine(transport, volumes.directory(), args.limits_where_possible);
    let runtime = shared.runtime.clone();
    let health = Arc::clone(health);
    let volumes = Arc::clone(volumes);
    let local = tasks::LocalTasks::new(runtime, health, volumes, Arc::clone(&shared.log_archive), Some(examine));
    Arc::new(local.with_holds(holds).with_executor(executor))
}

/// Serves managers' requests about this node's tasks, and returns a router to the tasks of all nodes.
fn serve_tasks(shared: &Shared, local: Arc<dyn Tasks>, transport: &Transport, query_handler: QueryFn) -> TaskRouter {
    tasks::serve(shared.own, transport, Arc::clone(&local), query_handler, shared.views.clone());
    tasks::router(shared.own, local, transport.clone(), shared.views.clone())
}

/// The components from which an [`ApiState`] is built.
pub(super) struct HandleParts {
    pub(super) views: watch::Receiver<Arc<Views>>,
    pub(super) view_refresh: ViewRefresh,
    pub(super) commands: mpsc::Sender<CommandRequest>,
    pub(super) copy_requests: mpsc::Sender<CopyRequest>,
    pub(super) membership: MembershipState,
    pub(super) about: NodeInfo,
    pub(super) images: Arc<Images>,
    pub(super) health: Arc<HealthStates>,
    pub(super) volumes: Arc<Volumes>,
    pub(super) standalone: Arc<Standalone>,
    pub(super) duplicates: Arc<DuplicateNodes>,
    pub(super) ports: Arc<Ports>,
    pub(super) https: Https,
    pub(super) task_router: TaskRouter,
    pub(super) monitoring: Monitoring,
}

impl HandleParts {
    /// Builds the handle, and starts the task that publishes the image list after the API has changed it.
    pub(super) fn into_handle(self) -> ApiState {
        let images_changed = Arc::new(Notify::new());
        let changed = Arc::clone(&images_changed);
        let images = Arc::clone(&self.images);
        supervisor::spawn_permanent("image-list", async move {
            loop {
                changed.notified().await;
                images.changed();
            }
        });

        let cluster = ClusterAccess {
            views: self.views,
            commands: self.commands,
            copy_requests: self.copy_requests,
            preview: None,
            about: Arc::new(self.about),
            task_router: self.task_router,
            membership: self.membership,
        };
        ApiState {
            cluster,
            view_refresh: self.view_refresh,
            volumes: self.volumes,
            health: self.health,
            images: Arc::clone(self.images.store()),
            images_changed,
            sources: Arc::new(ImageSources(self.images)),
            task_settings: Arc::default(),
            execs: Arc::default(),
            events: Arc::clone(&self.standalone.events),
            standalone: self.standalone,
            copies: self.duplicates,
            ports: self.ports,
            https: self.https,
            monitoring: Arc::new(self.monitoring),
        }
    }
}

/// Returns the members that were listed at admission, with one address each. A node that was killed right after
/// joining knows no other members.
fn contacts_of(identity: &Identity) -> Contacts {
    identity.contacts().iter().filter_map(|(id, addresses)| Some((*id, *addresses.first()?))).collect()
}
