//! Published ports of a service that is written: who is refused, and a number for each that has none.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::Cluster;
use crate::hash;
use crate::intent::model::service::network::{Outside, Port, Protocol};
use crate::intent::model::service::{Service, ServiceSpec};
use crate::io::CommandError;
use crate::plan::ports::{CHOSEN_COUNT, CHOSEN_FIRST, Claim, PortError, is_chosen, ports};

impl Cluster {
    /// Refuses ports that another service has, unless this one wanted them already, as after a split. Then gives those
    /// without a number one that is free: the one that the service has, if it has one.
    pub(super) fn publish_ports(&self, present: Option<&Service>, spec: &mut ServiceSpec) -> Result<(), CommandError> {
        if spec.endpoint.ports.is_empty() {
            return Ok(());
        }
        let known = ports(&self.intent);
        let before = present.map(|present| self.intent.in_force(present).into_owned().endpoint).unwrap_or_default();
        let other = |outside: &Outside| {
            let holder = known.get(outside).and_then(|claims| claims.first());
            holder.filter(|holder| present.is_none_or(|present| present.id != holder.service))
        };
        let mut named: BTreeSet<Outside> = spec.endpoint.ports.iter().filter_map(Port::outside).collect();
        for outside in named.iter().filter(|outside| !before.has(**outside)) {
            other(outside).map_or(Ok(()), |holder| Err(self.taken(outside.1, holder)))?;
        }
        let name = spec.name.folded();
        for port in &mut spec.endpoint.ports {
            if port.published != 0 || port.protocol == Protocol::Sctp {
                continue;
            }
            let key = (port.protocol, port.target, port.mode);
            let same = before.ports.iter().filter(|other| (other.protocol, other.target, other.mode) == key);
            let kept = same.map(|other| other.published).filter(|number| is_chosen(*number));
            // Halves of a split shoal rarely give one number to two services.
            let digest = hash::digest("port", &[name.as_bytes(), &port.target.to_be_bytes()]);
            let first = u16::from_be_bytes([digest[0], digest[1]]) % CHOSEN_COUNT;
            let all = (0..CHOSEN_COUNT).map(|step| CHOSEN_FIRST + (first + step) % CHOSEN_COUNT);
            let mut numbers = kept.chain(all);
            let is_free = |outside: &Outside| !named.contains(outside) && other(outside).is_none();
            let free = numbers.find(|number| is_free(&(port.protocol, *number)));
            port.published = free.ok_or(PortError::NoneLeft)?;
            named.insert((port.protocol, port.published));
        }
        Ok(())
    }

    fn taken(&self, port: u16, holder: &Claim) -> CommandError {
        let name = self.intent.service(&holder.service).map(|service| service.spec.name.clone());
        match name {
            Some(service) => PortError::Taken { port, service, id: holder.service, mode: holder.mode }.into(),
            None => CommandError::NoSuchService(holder.service),
        }
    }

    /// Returns since when the next version of a service has its ports, of those that it has not had from the first.
    pub(super) fn ports_since(&self, present: &Service, next: &ServiceSpec) -> BTreeMap<Outside, u64> {
        if self.intent.format() < 3 {
            return BTreeMap::new();
        }
        let before = self.intent.in_force(present);
        let since = |outside: Outside| match before.endpoint.has(outside) {
            true => present.ports_ms.get(&outside).copied(),
            false => Some(self.now.wall_ms),
        };
        next.endpoint.ports.iter().filter_map(Port::outside).filter_map(|port| Some((port, since(port)?))).collect()
    }
}
