//! The service labels that configure load balancing, published ports and the HTTPS proxy.

use std::collections::BTreeMap;

use ipnet::IpNet;
use shoal_cluster::intent::model::service::clients::{ALLOW_LABEL, TRUSTED_PROXIES_LABEL, networks};
use shoal_cluster::intent::model::service::https::options::PROXY_PROTOCOL_LABEL;

/// A comma-separated list of the networks from which clients may connect.
pub const ALLOW: &str = ALLOW_LABEL;
/// `on` prefers tasks on the node that the client connected to.
pub const PREFER_LOCAL: &str = "shoal.prefer-local";
/// `on` sends all connections from one address to the same task.
pub const SESSIONS: &str = "shoal.sticky";
/// `on` or `off` declares whether the tasks listen on IPv6.
pub const IPV6: &str = "shoal.ipv6";

type Labels = BTreeMap<String, String>;

pub fn prefers_local(labels: &Labels) -> bool {
    switch(labels, PREFER_LOCAL) == Some(true)
}

pub fn has_sessions(labels: &Labels) -> bool {
    switch(labels, SESSIONS) == Some(true)
}

/// Returns `None` if the labels do not declare whether the tasks listen on IPv6.
pub(super) fn listens_on_ipv6(labels: &Labels) -> Option<bool> {
    switch(labels, IPV6)
}

/// Returns the networks from which clients may connect, or `None` if all may. An invalid list allows no clients.
pub fn allowed(labels: &Labels) -> Option<Vec<IpNet>> {
    labels.get(ALLOW).map(|list| networks(list).unwrap_or_default())
}

/// Returns the networks of the proxies in front of the cluster. An invalid list trusts no proxy.
pub fn trusted_proxies(labels: &Labels) -> Vec<IpNet> {
    labels.get(TRUSTED_PROXIES_LABEL).and_then(|list| networks(list).ok()).unwrap_or_default()
}

/// Returns the networks that may use the PROXY protocol. An invalid list trusts no load balancer.
pub fn load_balancers(labels: &Labels) -> Vec<IpNet> {
    labels.get(PROXY_PROTOCOL_LABEL).and_then(|list| networks(list).ok()).unwrap_or_default()
}

/// Validates the lists of networks.
///
/// # Errors
/// Returns the name of the invalid label and the reason.
pub fn check_labels(labels: &Labels) -> Result<(), (&'static str, String)> {
    for label in [ALLOW, TRUSTED_PROXIES_LABEL, PROXY_PROTOCOL_LABEL] {
        labels.get(label).map(|list| networks(list)).transpose().map_err(|error| (label, error.to_string()))?;
    }
    Ok(())
}

/// Reads a stored value. The API stores only `on` and `off`, and any other word is ignored.
fn switch(labels: &Labels, label: &str) -> Option<bool> {
    labels.get(label).filter(|value| ["on", "off"].contains(&value.as_str())).map(|value| value == "on")
}

/// Rejects sticky sessions for long port ranges, because each port then needs hundreds of entries in the kernel.
pub fn check_sessions(labels: &Labels, ports: usize) -> Result<(), String> {
    const PORTS_MAX: usize = 256;
    if has_sessions(labels) && ports > PORTS_MAX {
        return Err(format!(
            "sticky sessions support at most {PORTS_MAX} published ports: remove the label {SESSIONS}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_allow_label_allows_nobody() {
        let label = |text: &str| Labels::from([(ALLOW.to_owned(), text.to_owned())]);
        let expected = ["192.0.2.0/24", "2001:db8::/32", "198.51.100.7/32"].map(|network| network.parse().unwrap());
        assert_eq!(allowed(&label("192.0.2.0/24, 2001:db8::/32,198.51.100.7")), Some(expected.to_vec()));
        assert_eq!(allowed(&Labels::new()), None);

        for wrong in ["everybody", "", "192.0.2.0/33", "192.0.2.0/24,"] {
            assert!(check_labels(&label(wrong)).is_err(), "{wrong}");
            assert_eq!(allowed(&label(wrong)), Some(Vec::new()), "{wrong}");
        }
    }
}
