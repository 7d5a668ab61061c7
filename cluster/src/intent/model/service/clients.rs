//! The service labels that say which clients are admitted or trusted, and their lists of networks.

use alloc::string::String;
use alloc::vec::Vec;
use core::net::IpAddr;

use ipnet::IpNet;

/// Lists the networks from which clients may connect.
pub const ALLOW_LABEL: &str = "shoal.allow";
/// Lists the networks whose `X-Forwarded-*` headers the HTTPS proxy keeps.
pub const TRUSTED_PROXIES_LABEL: &str = "shoal.https.trusted-proxies";
/// The value `trusted` lets deploy keys change a service that has access to its host.
pub const DEPLOY_KEYS_LABEL: &str = "shoal.deploy-keys";

/// An item of a list is neither a network nor an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a network: expected a value such as 192.0.2.0/24 or 2001:db8::/32")]
pub struct InvalidNetwork(String);

/// Parses a comma-separated list of networks and addresses.
pub fn networks(list: &str) -> Result<Vec<IpNet>, InvalidNetwork> {
    let mut networks = Vec::new();
    for text in list.split(',').map(str::trim) {
        let network = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        networks.push(network.ok_or_else(|| InvalidNetwork(text.into()))?);
    }
    Ok(networks)
}

/// Returns `true` if every address in the list `inner` is also in `outer`. An invalid list has no addresses.
pub(crate) fn covers(outer: &str, inner: &str) -> bool {
    let outer = IpNet::aggregate(&networks(outer).unwrap_or_default());
    networks(inner).unwrap_or_default().iter().all(|network| outer.iter().any(|known| known.contains(network)))
}
