//! The bodies of the volume endpoints.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

/// A volume as Docker shows it. `Status` says where it lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct ShownVolume {
    /// Its name.
    pub name: String,
    /// `local`.
    pub driver: String,
    /// Where its contents are on this node.
    pub mountpoint: String,
    /// When it was made.
    pub created_at: String,
    /// What it was made with.
    pub labels: HashMap<String, String>,
    /// `local`.
    pub scope: String,
    /// How it is mounted, if it is a share.
    pub options: HashMap<String, String>,
    /// `Node`: the name of the node that the shoal knows it on, if that is another; `none`, or of a share `any`.
    pub status: BTreeMap<String, String>,
}

/// What `GET /volumes` answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct VolumeList {
    /// This node's volumes.
    pub volumes: Vec<ShownVolume>,
    /// Always empty.
    pub warnings: Vec<String>,
}

/// `POST /shoal/volumes/{name}`: on which node a volume lives, whoever claimed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceVolume {
    /// The node, by name or id.
    pub node: String,
}
