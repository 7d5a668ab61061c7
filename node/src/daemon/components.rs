//! Creates the components that work on the host: the image store, the container runtime, DNS and the overlay.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use anyhow::Context;
use shoal_containers::{Runtime, ShimCommand};
use shoal_dns::{DnsConfig, DnsServer, Upstreams};
use shoal_engine::container::cdi::Cdi;
use shoal_engine::events::{Events, journal};
use shoal_engine::executor;
use shoal_engine::log_archive::{self, LogArchive};
use shoal_engine::monitoring::audit::AuditLog;
use shoal_engine::network::nat;
use shoal_engine::network::ports::Ports;
use shoal_engine::retention::Retention;
use shoal_engine::standalone::{self, Standalone};
use shoal_engine::volumes::Volumes;
use shoal_engine::volumes::plugins::PluginConfig;
use shoal_images::ImageStore;
use shoal_mesh::identity::authority::{node_id_of, pool_of};
use shoal_mesh::identity::{self, Identity};
use shoal_overlay::{Framing, MeshConfig, Overlay, OverlayConfig};

use super::dns_cache::LastNames;
use super::{UpArgs, ingress_cache, restart};

/// The components that a node has whether or not it is in a cluster.
pub(super) struct Stores {
    pub(super) images: Arc<ImageStore>,
    pub(super) runtime: Runtime,
    pub(super) volumes: Arc<Volumes>,
    pub(super) standalone: Arc<Standalone>,
    pub(super) audit: Arc<AuditLog>,
    pub(super) log_archive: Arc<LogArchive>,
}

/// The services that start before the rest of the node, so that a restart does not interrupt their clients.
pub(super) struct EarlyServices {
    pub(super) dns: Arc<DnsServer>,
    pub(super) ports: Arc<Ports>,
    pub(super) last_names: LastNames,
    /// The overlay, if it has resumed the previous daemon's tunnels.
    pub(super) overlay: Option<Overlay>,
}

impl Stores {
    pub(super) async fn open(
        args: &UpArgs,
        data: &std::path::Path,
        dns: &Arc<DnsServer>,
        audit: Arc<AuditLog>,
    ) -> anyhow::Result<Self> {
        let images = open_images(data).await?;
        let moved = data.to_owned();
        let updated = tokio::task::spawn_blocking(move || shoal_engine::relocation::update_paths(&moved)).await?;
        updated.context("cannot update the paths of the containers in the data directory")?;
        shoal_engine::images::clean_up_builds(&images);
        let runtime = open_runtime(args, data.join(executor::CONTAINERS)).await?;
        let volumes = open_volumes(args, data)?;

        anyhow::ensure!(!args.log_max_age.is_zero(), "--log-max-age must be longer than 0s");
        let retention = Retention { age_max: args.log_max_age, bytes_max: args.log_max_size };
        let logs = data.join(log_archive::DIRECTORY);
        let log_archive = Arc::new(tokio::task::spawn_blocking(move || LogArchive::open(logs, retention)).await?);

        let directory = data.join(standalone::DIRECTORY);
        let standalone = Standalone::open(standalone::Parts {
            runtime: open_runtime(args, directory.join("runtime")).await?,
            directory,
            images: Arc::clone(&images),
            volumes: Arc::clone(&volumes),
            events: Arc::new(Events::stored_in(data.join(journal::DIRECTORY), retention)),
            socket: std::path::absolute(&args.socket)?,
            limits_where_possible: args.limits_where_possible,
            cdi: Cdi::new(&args.cdi_spec_dir),
        })?;
        standalone.networks.use_dns(dns);
        standalone.recover().await?;

        Ok(Self { images, runtime, volumes, standalone, audit, log_archive })
    }
}

/// Deletes the logs and events of a cluster that the node has left, so that its next cluster cannot read them.
pub(super) fn delete_logs(data: &std::path::Path) {
    for name in [log_archive::DIRECTORY, journal::DIRECTORY] {
        if let Err(error) = shoal_containers::remove_tree(&data.join(name)) {
            tracing::warn!(directory = name, %error, "cannot delete the logs of the old cluster");
        }
    }
}

async fn open_images(data: &std::path::Path) -> anyhow::Result<Arc<ImageStore>> {
    let path = data.join("images");
    let opened = tokio::task::spawn_blocking(move || ImageStore::open(&path)).await?;
    Ok(Arc::new(opened?))
}

fn open_volumes(args: &UpArgs, data: &std::path::Path) -> anyhow::Result<Arc<Volumes>> {
    anyhow::ensure!(!args.plugin_timeout.is_zero(), "--plugin-timeout must be longer than 0s");
    let directories = args.plugin_dir.iter().map(std::path::absolute).collect::<Result<_, _>>()?;
    let plugins = PluginConfig { directories, timeout: args.plugin_timeout };
    Ok(Arc::new(Volumes::open_with_plugins(data.join("volumes"), plugins).context("cannot open the volumes")?))
}

/// Opens the container runtime. Its shims are processes of this executable.
async fn open_runtime(args: &UpArgs, directory: std::path::PathBuf) -> anyhow::Result<Runtime> {
    // Do not use the executable's path, because an upgrade may replace that file while this daemon runs.
    let exe = format!("/proc/{}/exe", std::process::id()).into();
    let absolute = |path: &std::path::PathBuf| {
        std::fs::canonicalize(path).with_context(|| {
            format!("cannot use {} as the container runtime: install it, or omit --runtime", path.display())
        })
    };

    let shim = ShimCommand { exe, runtime: args.runtime.as_ref().map(absolute).transpose()? };
    Ok(Runtime::open(directory, shim).await?)
}

pub(super) fn start_overlay(
    args: &UpArgs,
    identity: &Identity,
    listen: SocketAddr,
    inherited_interface: Option<OwnedFd>,
) -> anyhow::Result<Overlay> {
    let overlay = Overlay::start(OverlayConfig {
        node: identity.node_id(),
        listen,
        pool: pool_of(identity.ca()),
        interface: args.interface.clone(),
        inherited_interface,
        framing: match (args.quic_only, args.data_channel) {
            (true, _) => Framing::QuicOnly,
            (false, true) => Framing::DataChannel,
            (false, false) => Framing::Quic,
        },
        mtu: args.mtu,
        // Leave half of the CPUs for the tasks that send and receive the traffic.
        threads: std::thread::available_parallelism().map_or(1, |processors| processors.get() / 2),
        mesh: MeshConfig { full_mesh_limit: args.full_mesh_limit, ..MeshConfig::default() },
        server: identity.tunnel_server()?,
        client: identity.tunnel_client()?,
        server_name: identity::SERVER_NAME.to_owned(),
        identify: Arc::new(node_id_of),
    })?;

    overlay.set_relay_limit(args.relay_limit);
    overlay.set_path_hints(nat::saved_hints(&args.data_dir));
    restart::take_interface();
    if let Some(state) = ingress_cache::take(&args.data_dir) {
        overlay.restore_ingress(state);
    }
    Ok(overlay)
}

pub(super) fn new_dns(args: &UpArgs) -> Arc<DnsServer> {
    let upstreams = if args.upstream.is_empty() { Upstreams::System } else { Upstreams::List(args.upstream.clone()) };
    Arc::new(DnsServer::new(DnsConfig { upstreams, allowed: args.dns_allow.clone(), ..DnsConfig::default() }))
}
