//! Checks the published ports of a service for conflicts, and assigns numbers to ports that have none.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::control::Context;
use crate::control::upgrade::check_format;
use crate::hash;
use crate::intent::model::service::network::{FORMAT_WITH_PORT_ADDRESSES, Outside, Port, Protocol, PublishMode};
use crate::intent::model::service::port_ranges::time_steps;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::io::CommandError;
use crate::limits::BASE_PORTS_MAX;
use crate::plan::ports::{CHOSEN_COUNT, CHOSEN_FIRST, Claim, PortError, holders, is_chosen, ports};

/// Rejects ports that another service holds, unless both are in host mode. Then assigns a free number to each port
/// that has none.
///
/// A conflict that the service already had, for example after a network partition, is not an error. A port keeps the
/// number that it was assigned before.
pub(super) fn assign(ctx: &Context, current: Option<&Service>, spec: &mut ServiceSpec) -> Result<(), CommandError> {
    if spec.endpoint.ports.is_empty() {
        return Ok(());
    }

    if spec.endpoint.ports.iter().filter_map(Port::address).any(|address| !address.is_loopback()) {
        check_format(ctx, FORMAT_WITH_PORT_ADDRESSES)?;
    }

    let claims = ports(&ctx.intent);
    let before = current.map_or_default(|current| current.spec.endpoint.clone());
    let other_holder = |outside: &Outside| {
        let mut holders = holders(claims.get(outside)?);
        holders.find(|holder| current.is_none_or(|current| current.id != holder.service))
    };

    let wanted = spec.endpoint.published();
    let published_before = before.published();
    for (outside, mode) in wanted.iter().filter(|(outside, mode)| published_before.get(outside) != Some(mode)) {
        let Some(holder) = other_holder(outside) else { continue };
        if *mode != PublishMode::Host || holder.mode != PublishMode::Host {
            return Err(port_taken(ctx, outside.1, holder));
        }
    }

    let mut used: BTreeSet<Outside> = wanted.into_keys().collect();
    let name = spec.name.folded();
    for port in &mut spec.endpoint.ports {
        if port.published != 0 || port.protocol == Protocol::Sctp {
            continue;
        }

        let is_same_port =
            |old: &&Port| old.protocol == port.protocol && old.target == port.target && old.mode == port.mode;
        let previous = before.ports.iter().filter(is_same_port).map(|old| old.published);
        let is_free = |number: &u16| {
            let outside = (port.protocol, *number);
            !used.contains(&outside) && other_holder(&outside).is_none()
        };

        let free = previous.filter(|number| is_chosen(*number)).chain(candidates(name, port.target)).find(is_free);
        port.published = free.ok_or(PortError::NoneLeft)?;
        used.insert((port.protocol, port.published));
    }
    Ok(())
}

/// Returns all numbers of the dynamic range, in the order in which to try them.
///
/// The first number depends on a hash, so the two sides of a partition rarely assign one number to different services.
fn candidates(service: &str, target: u16) -> impl Iterator<Item = u16> {
    let digest = hash::digest("port", &[service.as_bytes(), &target.to_be_bytes()]);
    let first = u16::from_be_bytes([digest[0], digest[1]]) % CHOSEN_COUNT;

    (0..CHOSEN_COUNT).map(move |step| CHOSEN_FIRST + (first + step) % CHOSEN_COUNT)
}

fn port_taken(ctx: &Context, port: u16, holder: &Claim) -> CommandError {
    let name = ctx.intent.service(&holder.service).map(|service| service.spec.name.clone());
    match name {
        Some(service) => PortError::Taken { port, service, id: holder.service, mode: holder.mode }.into(),
        None => CommandError::NoSuchService(holder.service),
    }
}

/// Returns the times at which the ports of `next` were added, as [`Service::ports_ms`] stores them.
pub(super) fn published_since(ctx: &Context, current: &Service, next: &ServiceSpec) -> BTreeMap<Outside, u64> {
    let mut since = BTreeMap::new();
    let before = current.spec.endpoint.published();
    let is_long = next.endpoint.ports.len() > BASE_PORTS_MAX;
    for outside in next.endpoint.ports.iter().filter_map(Port::outside) {
        if !before.contains_key(&outside) {
            since.insert(outside, ctx.now.wall_ms);
        } else if is_long
            || current.ports_ms.contains_key(&outside)
            || current.published_ms(outside) != current.created_ms
        {
            since.insert(outside, current.published_ms(outside));
        }
    }

    if is_long { time_steps(&since) } else { since }
}
