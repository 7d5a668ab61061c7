//! Bodies of Docker's endpoints for which bollard's models do not fit.
//!
//! Some have fields that shoal adds. Others contain values that come from images and other clients, such as the
//! protocol of a port. bollard's enums reject unknown values, so one such value would make a whole list unreadable.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use bollard::models::{
    BuildCache, ContainerState, ErrorDetail, ImageSummary, LocalNodeState, OciDescriptor, PortMap, SwarmInfo,
    SwarmSpec, VolumeUsageData,
};
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use shoal_api::schedules::ScheduleStatus;
use shoal_cluster::name::Name;

use crate::{ClientError, Result};

/// The name and the membership of a node.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Info {
    pub name: String,
    /// The node's data directory.
    pub docker_root_dir: String,
    pub swarm: SwarmInfo,
}

impl Info {
    /// Returns `true` if the node is not in a cluster and is waiting to create or join one.
    pub fn is_waiting(&self) -> bool {
        self.swarm.local_node_state == Some(LocalNodeState::INACTIVE)
    }
}

/// A request to create or join a cluster.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct MembershipRequest {
    pub node_name: Option<Name>,
    pub listen_addr: Option<SocketAddr>,
    pub advertise_addr: Option<IpAddr>,
    pub remote_addrs: Vec<String>,
    pub join_token: Option<String>,
    pub default_addr_pool: Vec<String>,
    pub auto_lock_managers: bool,
    pub spec: SwarmSpec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedContainer {
    pub id: String,
    pub names: Vec<String>,
    pub image: String,
    pub command: String,
    /// Seconds since the Unix epoch.
    pub created: u64,
    pub state: String,
    pub status: String,
    pub ports: Vec<ListedPort>,
    pub labels: BTreeMap<String, String>,
    pub network_settings: ListedNetworks,
    /// The size of the writable layer in bytes, if the request has asked for it.
    pub size_rw: i64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedPort {
    #[serde(rename = "IP")]
    pub address: String,
    pub private_port: u32,
    /// Zero if the port is not published.
    pub public_port: u32,
    #[serde(rename = "Type")]
    pub protocol: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ListedNetworks {
    pub networks: BTreeMap<String, IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ContainerDetails {
    pub id: String,
    /// The name, with a leading slash.
    pub name: String,
    pub state: ContainerState,
    pub config: ProcessSettings,
    pub host_config: HostSettings,
    pub network_settings: PublishedPorts,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PublishedPorts {
    pub ports: PortMap,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ProcessSettings {
    pub open_stdin: bool,
    pub tty: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct HostSettings {
    pub auto_remove: bool,
}

/// The objects that use the disk of a node.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DiskUsage {
    pub layers_size: i64,
    pub images: Vec<ImageSummary>,
    pub containers: Vec<ListedContainer>,
    pub volumes: Vec<VolumeUsage>,
    pub build_cache: Vec<BuildCache>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeUsage {
    pub name: String,
    pub usage_data: VolumeUsageData,
}

/// The description of a path in a container.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PathStat {
    /// The mode in Go's format, whose highest bit marks a directory.
    mode: u32,
    #[serde(default)]
    pub link_target: String,
}

impl PathStat {
    pub fn is_directory(&self) -> bool {
        self.mode >> 31 == 1
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageDetails {
    pub size: u64,
}

/// The manifest that an image name currently refers to.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ResolvedImage {
    pub descriptor: OciDescriptor,
    pub warning: Option<String>,
}

/// One message about the progress of a build, a pull, a push or a load.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ProgressMessage {
    /// Output for the user.
    pub stream: Option<String>,
    pub status: Option<String>,
    /// The layer that the status describes.
    pub id: Option<String>,
    pub progress_detail: Option<Transferred>,
    pub aux: Option<ProducedImage>,
    pub error: Option<String>,
    pub error_detail: Option<ErrorDetail>,
}

impl ProgressMessage {
    /// Returns the transferred and the total bytes of the layer.
    pub fn bytes(&self) -> Option<(u64, u64)> {
        let detail = self.progress_detail.as_ref()?;
        detail.current.zip(detail.total)
    }

    pub(crate) fn into_result(self) -> Result<Self> {
        let detail = self.error_detail.as_ref().and_then(|detail| detail.message.as_ref());
        match detail.or(self.error.as_ref()) {
            Some(error) => Err(ClientError::Failed(error.trim_end().to_owned())),
            None => Ok(self),
        }
    }
}

#[derive(Debug, Deserialize)]
pub struct Transferred {
    pub current: Option<u64>,
    pub total: Option<u64>,
}

/// The result of a build, which has an ID, or of a push, which has a digest.
#[derive(Debug, Deserialize)]
pub struct ProducedImage {
    #[serde(rename = "ID")]
    pub id: Option<String>,
    #[serde(rename = "Digest")]
    pub digest: Option<String>,
}

/// The fields of a service that describe its schedule.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct Job {
    pub spec: JobSpec,
    pub schedule: Option<ScheduleStatus>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct JobSpec {
    pub name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Event {
    #[serde(rename = "Type")]
    pub kind: String,
    pub action: String,
    pub actor: Actor,
    #[serde(rename = "timeNano")]
    pub time_ns: u64,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Actor {
    #[serde(rename = "ID")]
    pub id: String,
    pub attributes: BTreeMap<String, String>,
}
