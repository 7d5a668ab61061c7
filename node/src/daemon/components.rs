//! The parts of a node that work on the host: images, containers, names, and links between tasks.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use shoal_containers::{Runtime, ShimCommand};
use shoal_dns::{DnsConfig, DnsServer, Upstreams};
use shoal_images::ImageStore;
use shoal_overlay::{Overlay, OverlayConfig};

use super::UpArgs;
use crate::executor;
use crate::identity::authority::{node_id_of, pool_of};
use crate::identity::{self, Identity};

/// What a node has with and without a shoal.
pub(super) type Stores = (Arc<ImageStore>, Runtime);

pub(super) async fn open_images(data: &std::path::Path) -> anyhow::Result<Arc<ImageStore>> {
    let path = data.join("images");
    let opened = tokio::task::spawn_blocking(move || ImageStore::open(&path)).await?;
    Ok(Arc::new(opened?))
}

/// Opens the runtime, whose shims are processes of this executable.
pub(super) async fn open_runtime(args: &UpArgs, data: &std::path::Path) -> anyhow::Result<Runtime> {
    // Not by its path, where the next release may be before this daemon ends.
    let exe = format!("/proc/{}/exe", std::process::id()).into();
    let absolute = |path: &std::path::PathBuf| {
        std::fs::canonicalize(path).with_context(|| {
            format!("cannot use {} to make containers: install it, or leave --runtime out", path.display())
        })
    };
    let shim = ShimCommand { exe, runtime: args.runtime.as_ref().map(absolute).transpose()? };
    Ok(Runtime::open(data.join(executor::CONTAINERS), shim).await?)
}

pub(super) fn start_overlay(args: &UpArgs, identity: &Identity, listen: SocketAddr) -> anyhow::Result<Overlay> {
    Ok(Overlay::start(OverlayConfig {
        node: identity.node_id(),
        listen,
        pool: pool_of(identity.ca()),
        interface: args.interface.clone(),
        mtu: shoal_overlay::MTU,
        // The other half of the processors make and take what is carried.
        threads: std::thread::available_parallelism().map_or(1, |processors| processors.get() / 2),
        server: identity.tunnel_server()?,
        client: identity.tunnel_client()?,
        server_name: identity::SERVER_NAME.to_owned(),
        identify: Arc::new(node_id_of),
    })?)
}

pub(super) fn new_dns(args: &UpArgs) -> Arc<DnsServer> {
    let upstreams = if args.upstream.is_empty() { Upstreams::System } else { Upstreams::List(args.upstream.clone()) };
    Arc::new(DnsServer::new(DnsConfig { upstreams, allowed: args.dns_allow.clone(), ..DnsConfig::default() }))
}
