//! Request and response bodies of the volume endpoints.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

/// The driver that is shown for the home of a host path. The mount point of a home is that path, on the home's node.
pub const HOME_DRIVER: &str = "host";

/// A volume in Docker's format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ShownVolume {
    pub name: String,
    /// `local`, the name of a plugin, or [`HOME_DRIVER`].
    pub driver: String,
    /// Path of the volume's data on this node.
    pub mountpoint: String,
    pub created_at: String,
    pub labels: HashMap<String, String>,
    /// Always `local`.
    pub scope: String,
    /// Mount options, if the volume is a network share.
    pub options: HashMap<String, String>,
    /// The key `Node` names the node that holds the volume. Its value is `none` if no node does and `any` for a share.
    /// The key is absent if this node holds the volume. A home always has it, and also `Service`, `Slot` and `Kind`.
    pub status: BTreeMap<String, String>,
}

/// The response to `GET /volumes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeList {
    /// This node's volumes.
    pub volumes: Vec<ShownVolume>,
    /// Always empty.
    pub warnings: Vec<String>,
}

/// The request body of `POST /shoal/volumes/{name}`, which assigns a volume to a node and overrides any claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceVolume {
    /// Name or ID of the node.
    pub node: String,
}
