//! Handles `/networks`: cluster networks, local networks and the pre-defined networks of both kinds.

pub(crate) mod attachments;
pub(crate) mod host_network;
pub(crate) mod ingress;
mod inspect;
pub(crate) mod service_scope;
pub(crate) mod virtual_addresses;
mod warnings;

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use bollard::models::{Ipam, IpamConfig, Network, NetworkCreateRequest, NetworkCreateResponse, NetworkPruneResponse};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::json;
use shoal_api::labels::{self, Place};
use shoal_api::network_options;
use shoal_api::timestamp::rfc3339;
use shoal_cluster::intent::model::object::{BUILT_IN, Network as StoredNetwork, NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::host_network::NAME as HOST;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::membership::member::Role;
use shoal_cluster::{Command, CommandError, NewObject, ObjectId, Views};
use shoal_engine::driver::commands::ApplyError;
use shoal_engine::events::{Events, Kind};
use shoal_engine::network::containers::built_in_id;
use shoal_engine::standalone::networks::cluster_bridges::{
    self, IPV6, OPTIONS, SUBNETS, has_bridge_driver, kept, needs_bridge,
};
use shoal_engine::standalone::networks::{BRIDGE, NONE};
use shoal_engine::standalone::{Error, Standalone};
use shoal_operations::cluster::ClusterAccess;
use shoal_sys::random::random;

use crate::access::require_admin;
use crate::http::body::Parsed;
use crate::http::error::{ApiError, abbreviate};
use crate::http::filters::{Filters, in_map};
use crate::http::params::{Params, Segment};
use crate::http::trace;
use crate::lookup::{self, TypedId};

const FILTERS: &[&str] = &["id", "name", "driver", "scope", "type", "label", "dangling"];
const PRUNE_FILTERS: &[&str] = &["label", "label!", "until"];
/// The driver of cluster networks.
const DRIVER: &str = "overlay";
/// The fields of a request that a cluster network keeps only to show them.
const IPV4: &str = "EnableIPv4";
const IPAM_OPTIONS: &str = "IPAM.Options";
/// The prefix of the options that describe one host's bridge.
const BRIDGE_OPTIONS: &str = "com.docker.network.bridge.";
/// The label that Compose sets on the networks of a project.
const COMPOSE_LABEL: &str = "com.docker.compose.project";

/// The cluster's networks and this node's local networks. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NetworkAccess {
    pub(crate) cluster: ClusterAccess,
    /// The containers that belong to no service.
    pub(crate) standalone: Arc<Standalone>,
    /// Recent events, for `docker events`.
    pub(crate) events: Arc<Events>,
}

pub(crate) fn routes() -> Router<NetworkAccess> {
    Router::new()
        .route("/networks", get(list))
        .route("/networks/", get(list))
        .route("/networks/create", post(create))
        .route("/networks/prune", post(prune))
        .route("/networks/{id}", get(inspect::inspect).delete(remove))
}

/// `GET /networks`
pub(crate) async fn list(State(node): State<NetworkAccess>, params: Params) -> Result<Json<Vec<Network>>, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    let dangling = filters.flag("dangling")?;
    filters.check("type", |kind| ["builtin", "custom"].contains(&kind))?;
    let views = node.cluster.views();
    let ids: Vec<TypedId> = filters.values("id").map(TypedId::new).collect();
    let networks = all(&node, &views, |stored| {
        lookup::passes_id_filter(&ids, stored.id.0)
            && filters.labels("label", |key| stored.labels.get(key).map(String::as_str))
    });
    let names = networks.iter().map(|network| network.name.clone().unwrap_or_default()).collect();
    let named = filters.matching("name", names).await?;
    let used = if dangling.is_some() { used_by_services(&views) } else { BTreeSet::new() };

    let matches = |network: &Network| {
        let id = network.id.as_deref().unwrap_or_default();
        let name = network.name.as_deref().unwrap_or_default();
        let is_predefined = is_predefined(network);
        filters.any("id", |prefix| id.starts_with(prefix))
            && named(name)
            && filters.any("driver", |driver| network.driver.as_deref() == Some(driver))
            && filters.any("scope", |scope| network.scope.as_deref() == Some(scope))
            && filters.any("type", |kind| kind == if is_predefined { "builtin" } else { "custom" })
            && filters.labels("label", in_map(network.labels.as_ref().unwrap_or(&HashMap::new())))
            && dangling.is_none_or(|dangling| dangling == is_dangling(&node, &views, &used, network))
    };

    Ok(Json(networks.into_iter().filter(matches).collect()))
}

/// Returns the networks that this node shows, except for the user-defined cluster networks that `is_wanted` rejects.
/// The local networks come last.
fn all(node: &NetworkAccess, views: &Views, is_wanted: impl Fn(&StoredNetwork) -> bool) -> Vec<Network> {
    let mut networks = Vec::new();
    if check_member(&node.cluster).is_ok() {
        for stored in views.networks.values().filter(|stored| is_wanted(stored)) {
            let network = show(views, stored);
            let bridge = node.standalone.networks.ipam_of(id(&network));
            let ipam = bridge.map(|ipam| Ipam { options: kept(&stored.spec, IPAM_OPTIONS), ..ipam }).or(network.ipam);
            networks.push(Network { ipam, ..network });
        }
        networks.extend((!host_network::is_hidden(views)).then(host_network::show));
        networks.push(built_in(views));
        networks.extend(ingress::show(views));
    } else {
        networks.push(host_network::show());
    }

    networks.extend(node.standalone.networks.list());
    networks
}

/// Finds a network by its ID, its name or a prefix of its ID. If two networks have the name, a user-defined network is
/// preferred, and then a local network.
fn find(node: &NetworkAccess, views: &Views, text: &str, scope: Option<&str>) -> Result<Network, ApiError> {
    let typed = TypedId::new(text);
    let mut networks = all(node, views, |stored| stored.name.as_str() == text || typed.is_prefix_of(stored.id.0));
    networks.retain(|network| id(network) != host_network::id());
    networks.retain(|network| scope.is_none() || network.scope.as_deref() == scope);
    // Services can use the host network too, so it is in every scope.
    networks.push(host_network::show());

    let named = networks.iter().filter(|network| name(network) == text);
    let named = named.min_by_key(|network| (is_predefined(network), !is_local(network)));
    match networks.iter().find(|network| id(network) == text).or(named) {
        Some(found) => Ok(found.clone()),
        None => {
            lookup::unique("network", text, networks.iter().filter(|network| id(network).starts_with(text))).cloned()
        }
    }
}

/// `POST /networks/create`
pub(crate) async fn create(
    State(node): State<NetworkAccess>,
    Parsed(request): Parsed<NetworkCreateRequest>,
) -> Result<(StatusCode, Json<NetworkCreateResponse>), ApiError> {
    refuse(&request)?;
    labels::check(Place::Network, &request.name, request.labels.iter().flatten(), [])?;
    let wants_local = wants_local(&node.cluster, &request);
    let mut others = all(&node, &node.cluster.views(), |stored| stored.name.as_str() == request.name);
    others.retain(|other| is_local(other) != wants_local && (wants_local || !is_predefined(other)));
    if others.iter().any(|other| name(other) == request.name) {
        return Err(ApiError::Conflict(format!("network with name {} already exists", request.name)));
    }

    let created = if wants_local {
        require_admin("create a local network")?;
        refuse_preview(&node.cluster)?;
        let id = to_completion(async move { node.standalone.networks.create(request).await }).await?;
        NetworkCreateResponse { id, warning: String::new() }
    } else {
        create_in_cluster(&node, request).await?
    };
    Ok((StatusCode::CREATED, Json(created)))
}

/// Returns `true` if a request is for a local network. Docker's client sends the bridge driver by default, so on a
/// manager the driver alone does not select a local network.
fn wants_local(cluster: &ClusterAccess, request: &NetworkCreateRequest) -> bool {
    let is_of_compose = request.labels.as_ref().is_some_and(|labels| labels.contains_key(COMPOSE_LABEL));
    let is_for_host = request.options.iter().flatten().any(|(option, _)| option.starts_with(BRIDGE_OPTIONS));
    let is_manager = cluster.is_locked() || cluster.role() == Role::Manager && !cluster.is_removed();

    match request.scope.as_deref().unwrap_or_default() {
        _ if request.driver.as_deref() == Some(DRIVER) => false,
        "" => is_of_compose || is_for_host || !is_manager,
        scope => scope == "local",
    }
}

async fn create_in_cluster(
    node: &NetworkAccess,
    request: NetworkCreateRequest,
) -> Result<NetworkCreateResponse, ApiError> {
    let cluster = &node.cluster;
    check_member(cluster)?;
    if request.name == HOST {
        return Err(ApiError::BadRequest(format!("{HOST} is a pre-defined network and cannot be created")));
    }
    let name = ObjectName::new(&request.name).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    for subnet in subnets(&request) {
        check_subnet(subnet)?;
    }
    if request.scope.as_deref() == Some("local") {
        let reason = "an overlay network spans all nodes: for a local network, use --driver bridge --scope local";
        return Err(ApiError::BadRequest(reason.to_owned()));
    }
    for (option, value) in request.options.iter().flatten() {
        network_options::check(option, value).map_err(|error| ApiError::BadRequest(error.to_string()))?;
    }

    let id = ObjectId(random());
    let spec = NetworkSpec {
        attachable: request.attachable.unwrap_or_default(),
        internal: request.internal.unwrap_or_default(),
        verbatim: verbatim(&request),
    };
    let has_bridge = needs_bridge(&spec);
    if has_bridge {
        refuse_preview(cluster)?;
        node.standalone.networks.check_bridge(id.to_string(), &request.name, &spec).await?;
    }

    let warning = warnings::without_effect(&request, has_bridge);
    let labels = request.labels.unwrap_or_default().into_iter().collect();
    cluster.apply(Command::CreateNetwork { new: NewObject { id, name, labels }, spec: spec.clone() }).await?;

    if has_bridge {
        let networks = Arc::clone(&node.standalone.networks);
        to_completion(async move { networks.add_bridge(id.to_string(), &request.name, &spec).await }).await?;
    }
    Ok(NetworkCreateResponse { id: id.to_string(), warning })
}

/// Keeps a preview from changing this host's bridges, of which it has no copy. The networks of a stack have none.
fn refuse_preview(cluster: &ClusterAccess) -> Result<(), ApiError> {
    if cluster.is_preview() {
        return Err(ApiError::BadRequest("a network with a bridge has no preview: use the overlay driver".to_owned()));
    }
    Ok(())
}

fn subnets(request: &NetworkCreateRequest) -> &[IpamConfig] {
    request.ipam.as_ref().and_then(|ipam| ipam.config.as_deref()).unwrap_or_default()
}

/// Returns the fields that a cluster network keeps in Docker's format.
fn verbatim(request: &NetworkCreateRequest) -> Verbatim {
    let subnets = subnets(request);
    let is_bridge = match request.driver.as_deref().unwrap_or_default() {
        "" => !subnets.is_empty(),
        driver => driver == BRIDGE,
    };

    let mut fields = Vec::new();
    if !subnets.is_empty() {
        fields.push((SUBNETS, json!(subnets)));
    }
    if let Some(options) = request.options.as_ref().filter(|options| !options.is_empty()) {
        fields.push((OPTIONS, json!(options)));
    }
    if is_bridge {
        fields.push((cluster_bridges::DRIVER, BRIDGE.into()));
    }
    // For the bridge driver, the mere presence of this field creates a bridge.
    let has_ipv6 = request.enable_ipv6 == Some(true);
    if has_ipv6 || !is_bridge {
        fields.push((IPV6, has_ipv6.into()));
    }
    if request.enable_ipv4 == Some(false) {
        fields.push((IPV4, false.into()));
    }
    if let Some(options) = request.ipam.as_ref().and_then(|ipam| ipam.options.as_ref()).filter(|map| !map.is_empty()) {
        fields.push((IPAM_OPTIONS, json!(options)));
    }
    fields.into_iter().map(|(field, value)| (field.to_owned(), value.to_string())).collect()
}

fn check_subnet(config: &IpamConfig) -> Result<(), ApiError> {
    let text = config.subnet.as_deref().unwrap_or_default();
    let invalid =
        |_| ApiError::BadRequest(format!("invalid subnet {:?}: expected a value like 10.0.1.0/24", abbreviate(text)));
    text.parse::<IpNet>().map_err(invalid)?;
    Ok(())
}

/// Rejects unsupported network options.
fn refuse(request: &NetworkCreateRequest) -> Result<(), ApiError> {
    let driver = request.driver.as_deref().unwrap_or_default();
    let ipam = request.ipam.clone().unwrap_or_default();
    if request.ingress == Some(true) {
        return Err(ApiError::UseInstead(ingress::IS_AUTOMATIC));
    }

    let template = request.config_from.as_ref().and_then(|from| from.network.as_ref());
    let directly = "pass the options directly to `network create`";
    let asked = [
        (
            !matches!(driver, "" | BRIDGE | DRIVER),
            "network drivers other than bridge and overlay (Driver)",
            "use one of them, or the network `host`",
        ),
        (request.config_only == Some(true), "docker network create --config-only (ConfigOnly)", directly),
        (template.is_some_and(|name| !name.is_empty()), "docker network create --config-from (ConfigFrom)", directly),
        (
            !matches!(ipam.driver.as_deref(), None | Some("" | "default")),
            "docker network create --ipam-driver (IPAM)",
            "omit it, and choose the addresses of a new cluster with `shoal up --address-pool`",
        ),
    ];

    match asked.into_iter().find(|(asked, ..)| *asked) {
        Some((_, feature, instead)) => Err(ApiError::not_supported(feature, instead)),
        None => Ok(()),
    }
}

/// `DELETE /networks/{id or name}`
pub(crate) async fn remove(State(node): State<NetworkAccess>, Segment(text): Segment) -> Result<StatusCode, ApiError> {
    let views = node.cluster.views();
    let network = find(&node, &views, &text, None)?;
    let name = name(&network);
    if is_predefined(&network) {
        return Err(Error::Forbidden(format!("{name} is a pre-defined network and cannot be removed")).into());
    }
    if network.ingress == Some(true) {
        return Err(ApiError::Forbidden(ingress::IS_AUTOMATIC));
    }

    match stored_named(&views, name).filter(|stored| stored.id.to_string() == id(&network)) {
        Some(_) if has_containers(&node, &views, &network) => {
            let reason = format!("network {name} has active endpoints: stop or disconnect its containers on all nodes");
            return Err(Error::Forbidden(reason).into());
        }
        Some(stored) => {
            node.cluster.apply(Command::RemoveNetwork(stored.id)).await?;
        }
        None => {
            require_admin("remove a local network")?;
            refuse_preview(&node.cluster)?;
            remove_local(&node, &network).await?;
        }
    }
    Ok(StatusCode::NO_CONTENT)
}

async fn remove_local(node: &NetworkAccess, network: &Network) -> Result<(), Error> {
    let networks = Arc::clone(&node.standalone.networks);
    let id = id(network).to_owned();
    to_completion(async move { networks.remove(&id).await }).await
}

/// `POST /networks/prune`. Only a manager prunes cluster networks.
pub(crate) async fn prune(
    State(node): State<NetworkAccess>,
    params: Params,
) -> Result<Json<NetworkPruneResponse>, ApiError> {
    let filters = Filters::read(&params, PRUNE_FILTERS)?;
    let views = node.cluster.views();
    let until_ms = filters.until_ms()?;

    let mut deleted = Vec::new();
    for network in node.standalone.networks.created_before(until_ms) {
        if filters.prunes(&network.labels.clone().unwrap_or_default()) {
            match remove_local(&node, &network).await {
                Ok(()) => deleted.extend(network.name),
                Err(Error::Forbidden(_) | Error::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    let is_manager = node.cluster.role() == Role::Manager && !node.cluster.is_removed();
    let used = used_by_services(&views);
    for network in views.networks.values().filter(|network| is_manager && network.created_ms < until_ms) {
        let shown = show(&views, network);
        if !has_users(&node, &views, &used, &shown) && filters.prunes(&shown.labels.unwrap_or_default()) {
            node.cluster.apply(Command::RemoveNetwork(network.id)).await?;
            deleted.push(network.name.to_string());
        }
    }

    node.events.local(Kind::Network, "prune", "", [("reclaimed".to_owned(), "0".to_owned())].into());
    Ok(Json(NetworkPruneResponse { networks_deleted: Some(deleted) }))
}

/// Returns `true` if `text` is the name or ID of the built-in network.
pub(crate) fn is_built_in(text: &str) -> bool {
    text == BUILT_IN || text == built_in_id()
}

/// Returns the ID of the named network.
pub(crate) fn id_of(views: &Views, name: &str) -> Option<String> {
    if name == BUILT_IN {
        return Some(built_in_id());
    }
    if host_network::is_named(views, name) {
        return Some(host_network::id());
    }
    Some(stored_named(views, name)?.id.to_string())
}

/// Returns the user-defined cluster network with this name.
fn stored_named<'a>(views: &'a Views, name: &str) -> Option<&'a StoredNetwork> {
    views.networks.get(&ObjectName::new(name).ok()?)
}

/// Runs a change to its end even if the client disconnects.
pub(crate) async fn to_completion<T: Send + 'static>(
    change: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    trace::spawn(change).await.map_err(|error| Error::failed(&error))?
}

/// Returns an error if this node has no current copy of the cluster's networks.
fn check_member(cluster: &ClusterAccess) -> Result<(), ApiError> {
    if cluster.is_waiting() {
        return Err(ApiError::not_member(cluster));
    }
    if cluster.is_removed() { Err(ApplyError::from(CommandError::Removed).into()) } else { Ok(()) }
}

fn id(network: &Network) -> &str {
    network.id.as_deref().unwrap_or_default()
}

fn name(network: &Network) -> &str {
    network.name.as_deref().unwrap_or_default()
}

fn is_local(network: &Network) -> bool {
    network.scope.as_deref() == Some("local")
}

fn is_predefined(network: &Network) -> bool {
    if is_local(network) { [BRIDGE, HOST, NONE].contains(&name(network)) } else { name(network) == BUILT_IN }
}

/// Returns `true` if the filter `dangling=true` selects a network. `used` is from [`used_by_services`].
fn is_dangling(node: &NetworkAccess, views: &Views, used: &BTreeSet<&str>, network: &Network) -> bool {
    let is_permanent = (is_predefined(network) && is_local(network)) || network.ingress == Some(true);
    !is_permanent && !has_users(node, views, used, network)
}

/// Returns `true` if a service or a running container uses a network. `used` is from [`used_by_services`].
fn has_users(node: &NetworkAccess, views: &Views, used: &BTreeSet<&str>, network: &Network) -> bool {
    has_containers(node, views, network) || !is_local(network) && used.contains(name(network))
}

/// Returns `true` if a standalone container runs on a network, on this node or on another node that is up.
fn has_containers(node: &NetworkAccess, views: &Views, network: &Network) -> bool {
    let mut remote =
        views.containers.iter().filter(|container| container.node != node.cluster.about.id && container.reachable);
    !node.standalone.networks.containers_on(id(network)).is_empty()
        || !is_local(network) && remote.any(|container| container.report.networks.contains_key(name(network)))
}

/// Returns the names of the cluster networks that services use.
fn used_by_services(views: &Views) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for spec in views.specs_in_use() {
        names.extend(spec.networks.iter().map(|attachment| attachment.network.as_str()));
        if spec.networks.is_empty() && !spec.task.container.host_network {
            names.insert(BUILT_IN);
        }
    }
    names
}

/// Returns the named network in Docker's format.
pub(crate) fn named(views: &Views, name: &str) -> Option<Network> {
    match name {
        BUILT_IN => Some(built_in(views)),
        _ if host_network::is_named(views, name) => Some(host_network::show()),
        _ => Some(show(views, stored_named(views, name)?)),
    }
}

fn show(views: &Views, network: &StoredNetwork) -> Network {
    let spec = &network.spec;
    let mut plain = built_in(views);
    if has_bridge_driver(spec) {
        plain.driver = Some(BRIDGE.to_owned());
        plain.enable_ipv6 = Some(false);
    }

    Network {
        enable_ipv4: kept(spec, IPV4).or(plain.enable_ipv4),
        // An overlay network of an earlier release keeps the value that it has always shown. A change would make
        // Terraform replace the network.
        enable_ipv6: kept(spec, IPV6).or(plain.enable_ipv6),
        ipam: plain.ipam.map(|ipam| Ipam {
            config: kept(spec, SUBNETS).or(ipam.config),
            options: kept(spec, IPAM_OPTIONS),
            ..ipam
        }),
        options: kept(spec, OPTIONS).or(plain.options),
        name: Some(network.name.to_string()),
        id: Some(network.id.to_string()),
        created: Some(rfc3339(network.created_ms)),
        internal: Some(network.spec.internal),
        attachable: Some(network.spec.attachable),
        labels: Some(network.labels.clone().into_iter().collect()),
        ..plain
    }
}

/// Returns the IPv4 and the IPv6 subnet from which all cluster networks get their addresses.
fn pools(views: &Views) -> [IpNet; 2] {
    let v4 = Ipv4Net::new_assert(views.pool.network(), views.pool.prefix());
    // All IPv6 blocks in a cluster share the first 32 bits. See `docs/internals/replication.md#addresses`.
    let v6 = Ipv6Net::new_assert(views.routes.own.v6, 32).trunc();
    [v4.into(), v6.into()]
}

fn built_in(views: &Views) -> Network {
    // Each node is the gateway of its own tasks.
    let gateways = views.routes.own.node();
    let subnet = |pool: IpNet| IpamConfig {
        subnet: Some(pool.to_string()),
        gateway: gateways.iter().find(|address| pool.contains(address)).map(|address| address.to_string()),
        ..IpamConfig::default()
    };
    let subnets = pools(views).map(subnet).to_vec();

    Network {
        name: Some(BUILT_IN.to_owned()),
        id: Some(built_in_id()),
        scope: Some("swarm".to_owned()),
        driver: Some("overlay".to_owned()),
        enable_ipv4: Some(true),
        enable_ipv6: Some(true),
        ipam: Some(Ipam { driver: Some("default".to_owned()), config: Some(subnets), options: None }),
        internal: Some(false),
        attachable: Some(false),
        ingress: Some(false),
        config_only: Some(false),
        options: Some(Default::default()),
        labels: Some(Default::default()),
        ..Network::default()
    }
}
