//! Warns when a rollback opens a service to more clients.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use ipnet::IpNet;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::https::options::BASIC_AUTH_LABEL;
use shoal_cluster::intent::model::service::network::{Port, Protocol};
use shoal_engine::network::labels::{ALLOW, allowed};

type Labels = BTreeMap<String, String>;

/// Returns a warning if the restored spec lacks the current password, or allows clients that are rejected now.
pub(super) fn rollback_warning(current: &ServiceSpec, restored: &ServiceSpec) -> Option<String> {
    let mut flags = Vec::new();
    for label in weakened(&current.labels, &restored.labels, !restored.endpoint.ports.is_empty()) {
        flags.push(format!("--label-add '{label}={}'", current.labels.get(label)?));
    }
    for port in &current.endpoint.ports {
        let is_public = |other: &Port| other.outside() == port.outside() && other.loopback().is_none();
        if let Some(address) = port.loopback()
            && restored.endpoint.ports.iter().any(is_public)
        {
            let Port { published, target, protocol, .. } = port;
            let outside = SocketAddr::new(address, *published);
            let protocol = if *protocol == Protocol::Udp { "udp" } else { "tcp" };
            flags.push(format!("--publish-rm {target}/{protocol} --publish-add '{outside}:{target}/{protocol}'"));
        }
    }
    if flags.is_empty() {
        return None;
    }

    let name = &current.name;
    Some(format!(
        "the rollback opens service {name} to clients that it has rejected so far: to restrict it again, run \
         `shoal service update {} {name}` afterwards",
        flags.join(" ")
    ))
}

fn weakened(current: &Labels, restored: &Labels, has_ports: bool) -> Vec<&'static str> {
    let has_routes = restored.contains_key(HTTPS_LABEL);
    let mut labels = Vec::new();
    if has_routes && current.get(BASIC_AUTH_LABEL).is_some_and(|users| restored.get(BASIC_AUTH_LABEL) != Some(users)) {
        labels.push(BASIC_AUTH_LABEL);
    }
    if (has_routes || has_ports) && allows_more(current, restored) {
        labels.push(ALLOW);
    }
    labels
}

fn allows_more(current: &Labels, restored: &Labels) -> bool {
    let Some(current) = allowed(current) else { return false };
    let Some(restored) = allowed(restored) else { return true };

    let current = IpNet::aggregate(&current);
    restored.iter().any(|network| !current.iter().any(|known| known.contains(network)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routed(label: &str, value: Option<&str>) -> Labels {
        let mut labels = Labels::from([(HTTPS_LABEL.to_owned(), "app.test".to_owned())]);
        labels.extend(value.map(|value| (label.to_owned(), value.to_owned())));
        labels
    }

    #[test]
    fn port_that_becomes_public_is_reported() {
        use shoal_cluster::intent::model::service::network::PublishMode;

        let with_port = |name: &str| {
            let mut spec = shoal_engine::testing::views().services[0].spec.clone();
            let protocol = Protocol::Tcp;
            let mode = PublishMode::Ingress;
            spec.endpoint.ports = vec![Port { name: name.to_owned(), protocol, target: 80, published: 8080, mode }];
            spec
        };
        let warning = rollback_warning(&with_port("@127.0.0.1"), &with_port("")).unwrap();
        assert!(warning.contains("--publish-rm 80/tcp --publish-add '127.0.0.1:8080:80/tcp' db"), "{warning}");
        assert_eq!(rollback_warning(&with_port(""), &with_port("@127.0.0.1")), None);
    }

    #[test]
    fn only_lost_restrictions_are_reported() {
        for (label, current, restored, is_weakened) in [
            (BASIC_AUTH_LABEL, Some("staff"), None, true),
            (BASIC_AUTH_LABEL, Some("staff"), Some("former"), true),
            (BASIC_AUTH_LABEL, Some("staff"), Some("staff"), false),
            (BASIC_AUTH_LABEL, None, Some("staff"), false),
            (ALLOW, Some("10.0.0.0/16"), None, true),
            (ALLOW, Some("10.0.0.0/16"), Some("10.0.0.0/8"), true),
            (ALLOW, Some("10.0.0.0/16"), Some("10.0.0.0/24"), false),
            (ALLOW, None, Some("10.0.0.0/8"), false),
        ] {
            let current = routed(label, current);
            let found = weakened(&current, &routed(label, restored), false);
            assert_eq!(found, Vec::from_iter(is_weakened.then_some(label)), "{current:?} to {restored:?}");
            assert!(weakened(&current, &Labels::new(), false).is_empty(), "no client can reach the service");
        }
    }
}
