//! Endpoints for SSH keys and dashboard users.

use shoal_api::access::{NewGrant, ShownGrant};
use shoal_api::status::Stored;

use crate::{Client, Result};

impl Client {
    pub async fn grants(&self) -> Result<Vec<ShownGrant>> {
        self.get(&["shoal", "access"]).parse().await
    }

    pub async fn add_grant(&self, request: &NewGrant) -> Result<Stored> {
        self.post(&["shoal", "access"]).json(request).parse().await
    }

    pub async fn remove_grant(&self, grant: &str) -> Result<Stored> {
        self.delete(&["shoal", "access", grant]).parse().await
    }
}
