//! Request and response bodies of `/shoal/access`, and the names on which the daemon and sshd's commands agree.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
pub use shoal_cluster::intent::model::access::{AccessRole, Scope};
pub use shoal_cluster::intent::model::service::clients::DEPLOY_KEYS_LABEL;

/// The account to which all SSH keys log in.
pub const ACCOUNT: &str = "shoal";
/// The comment and the home directory of that account. They distinguish it from a person's account with the same name.
pub const ACCOUNT_COMMENT: &str = "shoal access keys";
pub const ACCOUNT_HOME: &str = "/";

/// The container label that gives a task a read-only API socket. Its only value is `read`.
pub const API_LABEL: &str = "shoal.api";

/// The request body of `POST /shoal/access`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NewGrant {
    pub name: String,
    pub role: AccessRole,
    #[serde(default)]
    pub scope: Scope,
    /// The contents of an OpenSSH public key file.
    pub ssh_key: Option<String>,
    /// How long the grant is valid. By default, it does not expire.
    pub valid_ms: Option<u64>,
}

/// An item in the response to `GET /shoal/access`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ShownGrant {
    pub id: String,
    pub name: String,
    pub role: AccessRole,
    pub scope: Scope,
    pub ssh_key: Option<String>,
    /// The key's fingerprint, as `ssh-keygen -l` prints it.
    pub fingerprint: Option<String>,
    pub created_at: String,
    pub expires_at: Option<String>,
    pub expired: bool,
    /// The number of browsers that are signed in to the dashboard.
    pub browsers: usize,
}

impl ShownGrant {
    /// Describes each permission in the scope other than the stacks, such as `port 8080`.
    pub fn also_allowed(&self) -> Vec<String> {
        let Scope { stacks: _, images, domains, ports, may_build } = &self.scope;

        let mut allowed: Vec<String> = images.iter().map(|image| format!("image {image}")).collect();
        allowed.extend(domains.iter().map(|domain| format!("domain {domain}")));
        allowed.extend(ports.iter().map(|port| format!("port {port}")));
        if *may_build {
            allowed.push("builds".to_owned());
        }
        allowed
    }
}

/// Returns the socket for SSH keys. Each connection starts with a line that contains the ID of a grant.
pub fn keys_socket(api_socket: &Path) -> PathBuf {
    let mut path = api_socket.as_os_str().to_owned();
    path.push(".keys");
    path.into()
}
