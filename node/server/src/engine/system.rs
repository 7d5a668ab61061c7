//! Handles `/_ping`, `/version` and `/info`.

mod features;

use std::fs;

use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bollard::models::{
    DeviceInfo, LocalNodeState, PeerNode, PluginsInfo, SwarmInfo, SystemInfo, SystemVersion, SystemVersionComponents,
    SystemVersionPlatform,
};
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_api::{API_VERSION, API_VERSION_MIN, DOCKER_VERSION, release};
use shoal_cluster::intent::model::service::generic::LABEL_PREFIX;
use shoal_cluster::membership::member::{Member, Role};
use shoal_cluster::wire::extension::FORMAT;
use shoal_cluster::{CommandError, Views};
use shoal_engine::container::signed;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::plugins;

use super::{ContainerAccess, containers};
use crate::http::version::version_text;
use crate::images::{self, ImageAccess};
use crate::swarm::nodes::machine;
use crate::swarm::settings;

/// `GET /_ping`
pub(crate) async fn ping(State(cluster): State<ClusterAccess>) -> Response {
    let swarm = match cluster.role() {
        _ if cluster.is_locked() => "locked",
        _ if cluster.is_waiting() => "inactive",
        Role::Manager => "active/manager",
        Role::Worker => "active/worker",
    };

    let headers = [
        (header::CACHE_CONTROL, "no-cache, no-store, must-revalidate"),
        (header::PRAGMA, "no-cache"),
        (header::HeaderName::from_static("swarm"), swarm),
    ];
    (headers, "OK").into_response()
}

/// `GET /version`
pub(crate) async fn version(State(cluster): State<ClusterAccess>, headers: HeaderMap) -> Json<SystemVersion> {
    let views = cluster.views();
    let (os, arch) = platform(&views, &cluster);
    let details = [
        ("ApiVersion", version_text(API_VERSION)),
        ("MinAPIVersion", version_text(API_VERSION_MIN)),
        ("Os", os.clone()),
        ("Arch", arch.clone()),
        ("KernelVersion", kernel()),
        ("GitCommit", release::commit().to_owned()),
        ("Format", FORMAT.to_string()),
        ("GoVersion", String::new()),
        ("BuildTime", String::new()),
        ("Experimental", "false".to_owned()),
    ];

    // The Docker CLI shows the component with this name as the server.
    let engine = SystemVersionComponents {
        name: "Engine".to_owned(),
        version: engine_version(&headers),
        details: Some(details.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()),
    };
    let own = SystemVersionComponents { name: "shoal".to_owned(), version: software().to_owned(), details: None };

    Json(SystemVersion {
        platform: Some(SystemVersionPlatform { name: format!("shoal {}", software()) }),
        components: Some(vec![engine, own]),
        version: Some(engine_version(&headers)),
        api_version: Some(version_text(API_VERSION)),
        min_api_version: Some(version_text(API_VERSION_MIN)),
        git_commit: Some(release::commit().to_owned()),
        go_version: Some(String::new()),
        os: Some(os),
        arch: Some(arch),
        kernel_version: Some(kernel()),
        experimental: Some(false),
        build_time: Some(String::new()),
    })
}

/// `GET /info`
pub(crate) async fn info(
    State(node): State<ContainerAccess>,
    State(image_access): State<ImageAccess>,
    headers: HeaderMap,
) -> Json<SystemInfo> {
    let views = node.cluster.views();
    let about = &node.cluster.about;
    let here = || views.tasks.iter().filter(|task| task.node == about.id && containers::was_started(&node, task));
    let count = |count: usize| Some(signed(count));
    let records: Vec<_> = node.standalone.list().iter().map(|container| container.record()).collect();
    let all = here().count() + records.len();
    let paused = records.iter().filter(|record| record.state.is_paused()).count();
    let running = here().filter(|task| !task.report.state.is_final()).count()
        + records.iter().filter(|record| record.state.is_running()).count();
    let own = views.member(&about.id);
    let (os, arch) = platform(&views, &node.cluster);
    let mut warnings = settings::without_effect(&views.settings.verbatim);
    warnings.extend(node.cluster.staleness());
    warnings.extend(node.cluster.ignored_settings());

    let cdi = &node.standalone.cdi;
    let devices = cdi.read().await;
    warnings.extend(devices.errors.iter().map(|error| format!("CDI devices: cannot use {error}")));
    let discovered = devices.names().map(|id| DeviceInfo { source: Some("cdi".to_owned()), id: Some(id.to_string()) });
    let discovered: Vec<DeviceInfo> = discovered.collect();

    Json(SystemInfo {
        id: Some(about.id.to_string()),
        containers: count(all),
        containers_running: count(running - paused),
        containers_paused: count(paused),
        containers_stopped: count(all - running),
        images: count(images::count(&node.images).await),
        driver: Some("overlayfs".to_owned()),
        driver_status: Some(Vec::new()),
        docker_root_dir: Some(about.data_dir.display().to_string()),
        plugins: Some(PluginsInfo {
            network: Some(["bridge", "host", "null", "overlay"].map(str::to_owned).to_vec()),
            volume: Some(plugins::drivers(views.plugins.get(&about.id))),
            log: Some(shoal_engine::container::logs::DRIVERS.map(str::to_owned).to_vec()),
            ..PluginsInfo::default()
        }),
        debug: Some(tracing::enabled!(tracing::Level::DEBUG)),
        nfd: fs::read_dir("/proc/self/fd").ok().and_then(|files| count(files.count())),
        n_events_listener: count(node.events.listeners()),
        index_server_address: Some("https://index.docker.io/v1/".to_owned()),
        system_time: Some(rfc3339(now_ms())),
        kernel_version: Some(kernel()),
        operating_system: os_release("PRETTY_NAME=").or_else(|| Some("Linux".to_owned())),
        os_version: os_release("VERSION_ID="),
        os_type: Some(os),
        architecture: Some(machine(&arch)),
        ncpu: own.map(|own| signed(own.meta.nano_cpus / 1_000_000_000)),
        generic_resources: own.and_then(|own| crate::swarm::spec::generic_resources_of(&own.meta)),
        cdi_spec_dirs: Some(cdi.directories().iter().map(|path| path.display().to_string()).collect()),
        discovered_devices: (!discovered.is_empty()).then_some(discovered),
        mem_total: own.map(|own| signed(own.meta.memory_bytes)),
        name: Some(about.name.to_string()),
        labels: Some(own.map_or_default(engine_labels)),
        experimental_build: Some(false),
        server_version: Some(engine_version(&headers)),
        swarm: Some(swarm_block(&views, &node.cluster)),
        live_restore_enabled: Some(true),
        warnings: Some(warnings.iter().map(|warning| format!("WARNING: {warning}")).collect()),
        ..features::info(node.standalone.runtime.program(), image_access.sources.registries().config())
    })
}

fn swarm_block(views: &Views, cluster: &ClusterAccess) -> SwarmInfo {
    if cluster.is_waiting() {
        let state = if cluster.is_locked() { LocalNodeState::LOCKED } else { LocalNodeState::INACTIVE };
        return SwarmInfo {
            node_id: Some(String::new()),
            node_addr: Some(String::new()),
            error: Some(String::new()),
            local_node_state: Some(state),
            control_available: Some(false),
            ..SwarmInfo::default()
        };
    }

    let is_manager = cluster.role() == Role::Manager;
    let count = |count: usize| Some(signed(count));
    let managers = || views.listed().filter(|member| member.meta.role == Role::Manager);
    let peer =
        |member: &Member| PeerNode { node_id: Some(member.id.to_string()), addr: Some(member.meta.gossip.to_string()) };
    let own = views.member(&cluster.about.id);
    let is_removed = cluster.is_removed();
    let state = if is_removed {
        LocalNodeState::ERROR
    } else if views.settled {
        LocalNodeState::ACTIVE
    } else {
        LocalNodeState::PENDING
    };

    SwarmInfo {
        node_id: Some(cluster.about.id.to_string()),
        node_addr: own.map(|own| own.meta.gossip.ip().to_canonical().to_string()),
        local_node_state: Some(state),
        control_available: Some(is_manager),
        error: Some(if is_removed { CommandError::Removed.to_string() } else { String::new() }),
        remote_managers: Some(managers().map(peer).collect()),
        nodes: count(views.listed().count()),
        managers: count(managers().count()),
        cluster: Some(settings::cluster_info(cluster)),
    }
}

/// Returns the version for tools that compare it with Docker's releases. shoal's own clients get shoal's version.
/// They send `Host: shoal` and no user agent, except for the plain `shoal version` of 0.2, which only prints the text.
fn engine_version(headers: &HeaderMap) -> String {
    if headers.get(header::HOST).is_some_and(|host| host == "shoal") && !headers.contains_key(header::USER_AGENT) {
        return software().to_owned();
    }
    format!("{DOCKER_VERSION}+shoal.{}", software())
}

fn software() -> &'static str {
    env!("CARGO_PKG_VERSION")
}

fn platform(views: &Views, cluster: &ClusterAccess) -> (String, String) {
    let own = views.member(&cluster.about.id).map(|own| (own.meta.os.clone(), own.meta.architecture.clone()));
    own.unwrap_or_else(|| (std::env::consts::OS.to_owned(), std::env::consts::ARCH.to_owned()))
}

/// Returns the labels of `shoal up --label`, without the labels that announce generic resources.
fn engine_labels(member: &Member) -> Vec<String> {
    let labels = member.meta.labels.iter().filter(|(key, _)| !key.starts_with(LABEL_PREFIX));
    labels.map(|(key, value)| format!("{key}={value}")).collect()
}

fn kernel() -> String {
    fs::read_to_string("/proc/sys/kernel/osrelease").map_or_else(|_| String::new(), |text| text.trim().to_owned())
}

/// Returns the value of the line in `/etc/os-release` that starts with `prefix`.
fn os_release(prefix: &str) -> Option<String> {
    let release = fs::read_to_string("/etc/os-release").ok()?;
    Some(release.lines().find_map(|line| line.strip_prefix(prefix))?.trim_matches('"').to_owned())
}
