//! Request and response bodies of `/shoal/dashboard`.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

/// The request body of `POST /shoal/dashboard`, which creates a link that signs in one browser.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NewLink {
    pub read_only: bool,
    /// How long the browser stays signed in. The default is 12 hours.
    pub valid_ms: Option<u64>,
    /// The grant whose name and role the browser gets. The default is the caller's own access.
    pub grant: Option<String>,
}

/// The response to `POST /shoal/dashboard`. It does not implement `Debug`, because the URL is a secret.
#[derive(Clone, Serialize, Deserialize)]
pub struct Link {
    pub url: String,
    /// The address on which the dashboard listens.
    pub address: SocketAddr,
    pub read_only: bool,
    /// The name of the link's grant.
    pub grant: Option<String>,
}
