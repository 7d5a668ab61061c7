//! Shows the virtual IP address of a service in Docker's format, which lists it once for each network.

use std::collections::BTreeMap;

use bollard::models::ServiceEndpointVirtualIps;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::virtual_addresses::virtual_address;
use shoal_cluster::{ServiceId, Views};

use super::{attachments, host_network, id_of};

/// Each lookup checks all services for a collision. For more services than this, computing all addresses is faster.
const SINGLE_LOOKUPS_MAX: usize = 3;

/// The virtual addresses of the services that a response shows.
pub(crate) struct VirtualAddresses(BTreeMap<ServiceId, Addresses>);

impl VirtualAddresses {
    pub(crate) fn of(views: &Views, services: &[&Service]) -> Self {
        if services.len() > SINGLE_LOOKUPS_MAX {
            return Self(views.virtual_addresses());
        }

        let entry = |service: &&Service| {
            let all = views.services.iter();
            Some((service.id, virtual_address(&service.id, all, &views.blocks, &views.routes.own, views.pool)?))
        };
        Self(services.iter().filter_map(entry).collect())
    }

    pub(crate) fn get(&self, service: &ServiceId) -> Option<&Addresses> {
        self.0.get(service)
    }

    /// Returns a service's virtual address in CIDR notation, once for each of its networks.
    pub(crate) fn show(&self, views: &Views, service: &Service) -> Option<Vec<ServiceEndpointVirtualIps>> {
        if host_network::is_used_by(service) {
            return None;
        }

        let address = attachments::with_prefix(views, *self.get(&service.id)?);
        let on = |network: &String| ServiceEndpointVirtualIps {
            network_id: id_of(views, network),
            addr: Some(address.clone()),
        };
        Some(attachments::names(service).iter().map(on).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_network_lists_the_virtual_address() {
        let views = shoal_engine::testing::views();
        let all = VirtualAddresses(views.virtual_addresses());
        for service in views.services.iter() {
            let shown = all.show(&views, service).expect("the service has a virtual address");
            assert_eq!(VirtualAddresses::of(&views, &[service]).show(&views, service).as_ref(), Some(&shown));
            assert_eq!(shown.len(), service.spec.networks.len().max(1));
            assert!(shown.iter().all(|one| one.network_id.is_some()));
            let address = shown[0].addr.as_deref().expect("the entry has an address");
            assert!(address.starts_with("10.1") && address.ends_with("/10"), "{address}");
        }
    }
}
