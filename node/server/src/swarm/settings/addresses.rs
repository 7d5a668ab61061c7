//! Keeps the network options of `docker swarm init` that shoal does not apply as they were written.

use serde::de::DeserializeOwned;
use serde_json::json;
use shoal_cluster::Views;
use shoal_cluster::address::{BLOCK_PREFIX_V4, Pool};
use shoal_cluster::intent::model::verbatim::Verbatim;

use crate::http::error::{ApiError, abbreviate};

pub(super) const PORT: &str = "DataPathPort";
pub(super) const POOLS: &str = "DefaultAddrPool";
pub(super) const SUBNET_SIZE: &str = "SubnetSize";
/// Maximum number of address pools.
const POOLS_MAX: usize = 32;

/// The network options in the body of `POST /swarm/init`. Zero means that an option is not set.
pub(crate) struct AddressOptions {
    pub(crate) data_path_port: u32,
    pub(crate) default_addr_pool: Vec<String>,
    pub(crate) subnet_size: u32,
}

impl AddressOptions {
    /// Returns the pool for the cluster, and adds the options that do not apply to `settings`.
    pub(crate) fn accept(&self, settings: &mut Verbatim) -> Result<Option<Pool>, ApiError> {
        let invalid = |field, why: &str| ApiError::BadRequest(format!("invalid {field}: {why}"));
        if !matches!(self.data_path_port, 0 | 1_024..=49_151) {
            return Err(invalid(PORT, "expected a port from 1024 to 49151"));
        }
        if self.subnet_size > 29 {
            return Err(invalid(SUBNET_SIZE, "expected a prefix length of at most 29"));
        }
        if self.default_addr_pool.len() > POOLS_MAX {
            return Err(invalid(POOLS, &format!("expected at most {POOLS_MAX} networks")));
        }
        if let Some(text) = self.default_addr_pool.iter().find(|text| text.parse::<ipnet::Ipv4Net>().is_err()) {
            return Err(invalid(POOLS, &format!("{:?} is not a network such as 172.20.0.0/14", abbreviate(text))));
        }

        let pool = self.default_addr_pool.first().map(|text| text.parse::<Pool>());
        let pool = pool.transpose().map_err(|why| invalid(POOLS, why))?;

        if self.data_path_port != 0 {
            settings.insert(PORT.to_owned(), self.data_path_port.to_string());
        }
        if pool.is_some_and(|pool| self.default_addr_pool != [pool.to_string()]) {
            settings.insert(POOLS.to_owned(), json!(self.default_addr_pool).to_string());
        }
        if ![0, u32::from(BLOCK_PREFIX_V4)].contains(&self.subnet_size) {
            settings.insert(SUBNET_SIZE.to_owned(), self.subnet_size.to_string());
        }
        Ok(pool)
    }
}

/// Returns the value that a client wrote to a field of the cluster's settings.
pub(super) fn written<T: DeserializeOwned>(views: &Views, field: &str) -> Option<T> {
    serde_json::from_str(views.settings.verbatim.get(field)?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accept(
        data_path_port: u32,
        pools: &[&str],
        subnet_size: u32,
    ) -> Result<(Option<String>, Vec<String>), ApiError> {
        let default_addr_pool = pools.iter().map(ToString::to_string).collect();
        let mut settings = Verbatim::new();
        let pool = AddressOptions { data_path_port, default_addr_pool, subnet_size }.accept(&mut settings)?;
        Ok((pool.map(|pool| pool.to_string()), settings.into_values().collect()))
    }

    #[test]
    fn keeps_only_options_that_do_not_apply() {
        assert_eq!(accept(0, &["172.20.0.0/16"], 24).unwrap(), (Some("172.20.0.0/16".to_owned()), Vec::new()));

        let (pool, kept) = accept(7789, &["10.0.0.0/8"], 26).unwrap();
        assert_eq!(pool.as_deref(), Some("10.0.0.0/10"));
        assert_eq!(kept, ["7789", r#"["10.0.0.0/8"]"#, "26"]);

        assert!(accept(80, &[], 0).is_err());
        assert!(accept(0, &["10.0.0.0/8", "x"], 0).is_err());
    }
}
