//! Creates, stores and removes local networks.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bollard::models::{Ipam, IpamConfig, Network, NetworkCreateRequest};
use ipnet::IpNet;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::address::BLOCK_PREFIX_V4;
use shoal_images::Digest;
use shoal_overlay::local::{Bridge, BridgePolicy, host_subnets};
use shoal_sys::file;
use shoal_sys::host::BRIDGE_PREFIX;

use super::ipam::{self, Subnet, overlap};
use super::stored::{self, Stored};
use super::{BRIDGE, HOST, NONE, Networks, check_count, invalid, not_found, parse, random_id};
use crate::events::Kind;
use crate::standalone::{Error, on_disk};

const NETWORKS_MAX: usize = 1_000;
const SUBNETS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 255;
/// The size limit of a network with all its labels and options.
const STORED_BYTES_MAX: usize = 64 * 1024;

const OPTION_MTU: &str = "com.docker.network.driver.mtu";
const OPTION_NAME: &str = "com.docker.network.bridge.name";
const OPTION_ICC: &str = "com.docker.network.bridge.enable_icc";
const OPTION_MASQUERADE: &str = "com.docker.network.bridge.enable_ip_masquerade";
const OPTION_HOST_ADDRESS: &str = "com.docker.network.bridge.host_binding_ipv4";
/// Older Compose files set this option in addition to `EnableIPv6`.
const OPTION_IPV6: &str = "com.docker.network.enable_ipv6";

type ByName = BTreeMap<String, Arc<LocalNetwork>>;

/// Whether a bridge is a network of its own or belongs to a cluster network.
#[derive(Clone, Copy)]
pub(super) enum Scope {
    Local,
    Cluster,
}

/// A bridge network.
#[derive(Debug)]
pub(super) struct LocalNetwork {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) subnets: Vec<Subnet>,
    pub(super) has_ipv6: bool,
    pub(super) bridge: Bridge,
    pub(super) policy: BridgePolicy,
    /// The address on which ports are published unless they name one.
    pub(super) host_address: Option<IpAddr>,
    stored: Stored,
}

impl LocalNetwork {
    /// Completes a request with the subnets that it lacks. They overlap nothing in `used`.
    fn new(id: String, request: NetworkCreateRequest, used: &[IpNet]) -> Result<Self, Error> {
        let ipam = request.ipam.unwrap_or_default();
        let mut configs = ipam.config.unwrap_or_default();
        configs.retain(|config| *config != IpamConfig::default());
        check_count("subnets", configs.len(), SUBNETS_MAX)?;

        let subnets = configs.iter().map(Subnet::parse).collect::<Result<Vec<_>, _>>()?;
        let config = |subnet: IpNet| IpamConfig { subnet: Some(subnet.to_string()), ..IpamConfig::default() };
        if !subnets.iter().any(|subnet| subnet.gateway.is_ipv4()) {
            configs.insert(0, config(ipam::free_subnet(used)?));
        }
        if request.enable_ipv6 == Some(true) && !subnets.iter().any(|subnet| subnet.gateway.is_ipv6()) {
            configs.push(config(ipam::random_subnet_v6()));
        }
        for config in &mut configs {
            config.gateway = Some(Subnet::parse(config)?.gateway.to_string());
        }

        let created_ms = now_ms();
        let mut network = stored::Network {
            created: rfc3339(created_ms),
            enable_ipv6: request.enable_ipv6.unwrap_or_default(),
            internal: request.internal.unwrap_or_default(),
            attachable: request.attachable.unwrap_or_default(),
            options: request.options.unwrap_or_default(),
            labels: request.labels.unwrap_or_default(),
            ..plain(id, &request.name, BRIDGE)
        };
        network.ipam.config = configs.into_iter().map(Into::into).collect();
        network.ipam.options = ipam.options;
        Self::parse(Stored { created_ms, network })
    }

    fn parse(stored: Stored) -> Result<Self, Error> {
        let network = stored.network.clone();
        let id = network.id;
        let has_ipv6 = network.enable_ipv6;
        let is_internal = network.internal;

        let subnets =
            network.ipam.config.iter().map(|one| Subnet::parse(&one.show())).collect::<Result<Vec<_>, _>>()?;
        let active = subnets.iter().filter(|subnet| has_ipv6 || subnet.gateway.is_ipv4());
        let gateways: Vec<_> = active.flat_map(|one| IpNet::new(one.gateway, one.network.prefix_len())).collect();
        let resolver = gateways.iter().map(IpNet::addr).find(IpAddr::is_ipv4).ok_or_else(|| invalid("subnet", ""))?;

        let mut parsed = Self {
            name: network.name,
            bridge: Bridge { name: format!("{BRIDGE_PREFIX}{id:.9}"), mtu: 1500, gateways },
            policy: BridgePolicy { resolver, is_internal, is_isolated: false, masquerades: true },
            host_address: None,
            id,
            subnets,
            has_ipv6,
            stored,
        };
        for (option, value) in &network.options {
            parsed.set_option(option, value)?;
        }
        Ok(parsed)
    }

    fn set_option(&mut self, option: &str, value: &str) -> Result<(), Error> {
        let switch = || match value.to_ascii_lowercase().as_str() {
            "1" | "t" | "true" => Ok(true),
            "0" | "f" | "false" => Ok(false),
            _ => Err(invalid(option, value)),
        };
        let is_interface = (1..=15).contains(&value.len())
            && value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && !["all", "default"].contains(&value);
        let mtu_min = if self.has_ipv6 { 1280 } else { 68 };

        match option {
            OPTION_MTU if parse::<u16>(option, value)? >= mtu_min => self.bridge.mtu = parse(option, value)?,
            OPTION_NAME if is_interface => self.bridge.name = value.to_owned(),
            OPTION_MTU | OPTION_NAME => return Err(invalid(option, value)),
            OPTION_ICC => self.policy.is_isolated = !switch()?,
            OPTION_MASQUERADE => self.policy.masquerades = switch()?,
            OPTION_HOST_ADDRESS => self.host_address = Some(parse(option, value)?),
            OPTION_IPV6 if switch()? == self.has_ipv6 => {}
            _ if option.starts_with("com.docker.network.") => {
                return Err(Error::Unsupported(format!("the network option {option:.100} is not supported")));
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn is_local(&self) -> bool {
        self.stored.network.scope != "swarm"
    }

    pub(super) fn with_scope(&self, scope: Scope) -> Result<Self, Error> {
        let mut stored = self.stored.clone();
        stored.network.scope = match scope {
            Scope::Local => "local".to_owned(),
            Scope::Cluster => "swarm".to_owned(),
        };
        Self::parse(stored)
    }

    fn path(&self, directory: &Path) -> PathBuf {
        directory.join(format!("{}.json", self.id))
    }

    pub(super) async fn save(&self, directory: &Path) -> Result<(), Error> {
        let path = self.path(directory);
        let bytes = serde_json::to_vec(&self.stored).map_err(|error| Error::failed(&error))?;
        check_count("bytes of labels and options", bytes.len(), STORED_BYTES_MAX)?;
        on_disk("save the network", move || file::replace(&path, &bytes, file::SECRET_MODE).map(drop)).await
    }
}

/// Reads the stored networks, and adds the default network if it has never been used.
pub(super) fn load(directory: &Path) -> Result<ByName, Error> {
    let listed = file::create_directory(directory).and_then(|()| fs::read_dir(directory));
    let listed = listed.map_err(|error| Error::Failed(format!("cannot read {}: {error}", directory.display())))?;
    let read = |path: &Path| anyhow::Ok(LocalNetwork::parse(serde_json::from_slice(&fs::read(path)?)?)?);

    let mut networks = ByName::new();
    for path in listed.flatten().map(|entry| entry.path()).filter(|path| path.extension() == Some("json".as_ref())) {
        match read(&path) {
            Ok(network) => drop(networks.insert(network.name.clone(), Arc::new(network))),
            Err(error) => tracing::warn!(path = %path.display(), %error, "ignoring a damaged network"),
        }
    }

    if !networks.contains_key(BRIDGE) {
        let network = default_network(directory, &used_subnets(&networks))?;
        networks.insert(BRIDGE.to_owned(), network);
    }
    Ok(networks)
}

fn default_network(directory: &Path, used: &[IpNet]) -> Result<Arc<LocalNetwork>, Error> {
    // The daemon must start even if no subnet is free. The conflict is reported when a container needs the network.
    let subnet = ipam::free_subnet(used).unwrap_or(ipam::FIRST_SUBNET);
    let config = IpamConfig { subnet: Some(subnet.to_string()), ..IpamConfig::default() };
    let ipam = Some(Ipam { config: Some(vec![config]), ..Ipam::default() });

    let request = NetworkCreateRequest { name: BRIDGE.to_owned(), ipam, ..NetworkCreateRequest::default() };
    LocalNetwork::new(predefined_id(directory, BRIDGE), request, used).map(Arc::new)
}

/// Returns the ID of a pre-defined network. Each daemon on a host has different IDs.
pub(super) fn predefined_id(directory: &Path, name: &str) -> String {
    Digest::of(directory.join(name).as_os_str().as_encoded_bytes()).hex()
}

fn subnets_of(networks: &ByName) -> impl Iterator<Item = IpNet> {
    networks.values().flat_map(|network| &network.subnets).map(|subnet| subnet.network)
}

fn used_subnets(networks: &ByName) -> Vec<IpNet> {
    subnets_of(networks).chain(host_subnets().into_iter().map(IpNet::V4)).collect()
}

/// Returns a local network without subnets.
fn plain(id: String, name: &str, driver: &str) -> stored::Network {
    stored::Network {
        id,
        name: name.to_owned(),
        created: rfc3339(0),
        scope: "local".to_owned(),
        driver: driver.to_owned(),
        enable_ipv4: true,
        ipam: stored::Ipam { driver: "default".to_owned(), ..Default::default() },
        ..Default::default()
    }
}

impl Networks {
    /// Returns the bridge networks and `none` in Docker's format.
    pub fn list(&self) -> Vec<Network> {
        let none = plain(predefined_id(&self.directory, NONE), NONE, "null").show();
        let state = self.state.lock();
        let local = state.networks.values().filter(|network| network.is_local());
        local.map(|network| network.stored.network.show()).chain([none]).collect()
    }

    /// Returns the subnets and gateways of the network with this ID, if it has a bridge.
    pub fn ipam_of(&self, id: &str) -> Option<Ipam> {
        self.state.lock().networks.values().find(|network| network.id == id)?.stored.network.show().ipam
    }

    /// Returns the user-defined networks that were created before this time.
    pub fn created_before(&self, until_ms: u64) -> Vec<Network> {
        let state = self.state.lock();
        let old = state.networks.values().filter(|one| one.name != BRIDGE && one.stored.created_ms < until_ms);
        old.filter(|network| network.is_local()).map(|network| network.stored.network.show()).collect()
    }

    /// Creates a bridge network and returns its ID. The bridge itself is created for the first container.
    pub async fn create(&self, request: NetworkCreateRequest) -> Result<String, Error> {
        self.add(random_id(), request, Scope::Local).await
    }

    /// Stores a network unless it exists with this ID, and returns the ID.
    pub(super) async fn add(&self, id: String, request: NetworkCreateRequest, scope: Scope) -> Result<String, Error> {
        self.remove_orphaned_bridges().await?;
        let _host = self.host.lock().await;
        if self.state.lock().networks.get(&request.name).is_some_and(|known| known.id == id) {
            return Ok(id);
        }

        let network = Arc::new(self.plan(id, request, scope)?);
        network.save(&self.directory).await?;
        self.state.lock().networks.insert(network.name.clone(), Arc::clone(&network));
        self.emit(&network, "create");
        Ok(network.id.clone())
    }

    /// Validates a request, and chooses the subnets that it lacks.
    pub(super) fn plan(&self, id: String, request: NetworkCreateRequest, scope: Scope) -> Result<LocalNetwork, Error> {
        let name = request.name.as_str();
        if [BRIDGE, HOST, NONE, "default"].contains(&name) {
            return Err(Error::Forbidden(format!("{name} is a pre-defined network and cannot be created")));
        }
        let is_forbidden = |character: char| character.is_control() || "/:".contains(character);
        if name.trim().is_empty() || name.len() > NAME_BYTES_MAX || name.contains(is_forbidden) {
            return Err(invalid("network name", name));
        }
        if request.enable_ipv4 == Some(false) {
            return Err(Error::Unsupported("local networks without IPv4 (--ipv4=false) are not supported".to_owned()));
        }

        let existing = self.state.lock().networks.clone();
        if existing.contains_key(name) {
            return Err(Error::Conflict(format!("network with name {name} already exists")));
        }
        check_count("local networks", existing.len() + 1, NETWORKS_MAX)?;

        let mut used = used_subnets(&existing);
        used.extend(self.pool());
        let network = LocalNetwork::new(id, request, &used)?.with_scope(scope)?;
        self.check_conflicts(&network, &existing)?;
        Ok(network)
    }

    fn check_conflicts(&self, network: &LocalNetwork, existing: &ByName) -> Result<(), Error> {
        let bridge = &network.bridge;
        if bridge.index().is_some() || existing.values().any(|other| other.bridge.name == bridge.name) {
            return Err(Error::Conflict(format!("the interface name {} is in use", bridge.name)));
        }

        let mut taken: Vec<IpNet> = subnets_of(existing).collect();
        if let Some(cluster) = self.cluster() {
            let views = cluster.views();
            taken.extend(views.blocks.values().filter_map(|block| IpNet::new(block.v4?.into(), BLOCK_PREFIX_V4).ok()));
        }

        for Subnet { network: subnet, .. } in &network.subnets {
            if let Some(other) = taken.iter().find(|other| overlap(subnet, other)) {
                return Err(Error::Forbidden(format!("the subnet {subnet} overlaps {other}, which is in use")));
            }
            taken.push(*subnet);
        }
        Ok(())
    }

    /// Removes a user-defined network. Returns [`Error::Forbidden`] if a running container uses it.
    pub async fn remove(&self, id: &str) -> Result<(), Error> {
        let mut host = self.host.lock().await;
        let network = self.take_unused(id)?;

        // The file goes last, so that the next daemon can find the bridge after a crash.
        let path = network.path(&self.directory);
        let delete = move || fs::remove_file(&path).and_then(|()| file::sync_directory(file::parent(&path)));
        let removed = match self.remove_bridge(&mut host, &network).await {
            Ok(()) => on_disk("remove the network", delete).await,
            failed => failed,
        };

        if removed.is_ok() {
            self.emit(&network, "destroy");
        } else {
            self.state.lock().networks.insert(network.name.clone(), network);
        }
        removed
    }

    fn take_unused(&self, id: &str) -> Result<Arc<LocalNetwork>, Error> {
        let mut state = self.state.lock();
        let network = state.networks.values().find(|network| network.id == id).cloned().ok_or_else(|| not_found(id))?;
        if let Some(user) = state.user_of(&network.name) {
            let name = &network.name;
            return Err(Error::Forbidden(format!("network {name} has active endpoints: stop or disconnect {user}")));
        }

        state.networks.remove(&network.name);
        Ok(network)
    }

    /// Gives the default network another subnet if it is unused and something else has taken its subnet.
    pub(super) fn revise_default_network(&self) -> Result<(), Error> {
        let pool = self.pool();
        let mut state = self.state.lock();
        let Some(current) = state.networks.get(BRIDGE) else { return Ok(()) };
        if state.user_of(BRIDGE).is_some() || current.bridge.index().is_some() {
            return Ok(());
        }

        let mut others = state.networks.clone();
        others.remove(BRIDGE);
        let mut used = used_subnets(&others);
        used.extend(pool);

        if current.subnets.iter().any(|subnet| used.iter().any(|other| overlap(&subnet.network, other))) {
            ipam::free_subnet(&used)?;
            state.networks.insert(BRIDGE.to_owned(), default_network(&self.directory, &used)?);
        }
        Ok(())
    }

    fn emit(&self, network: &LocalNetwork, action: &str) {
        if !network.is_local() {
            return;
        }

        let attributes = [("name".to_owned(), network.name.clone()), ("type".to_owned(), BRIDGE.to_owned())];
        self.events.local(Kind::Network, action, &network.id, attributes.into());
    }
}
