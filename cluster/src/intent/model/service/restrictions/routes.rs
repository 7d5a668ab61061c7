//! Decides which HTTPS routes of an earlier spec return in a rollback.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use super::Restriction;
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::service::https::{HTTPS_LABEL, Route, Target};
use crate::intent::model::service::network::Protocol;

/// Leaves out the routes of `earlier` that the update has removed without a replacement.
pub(super) fn keep(earlier: &mut ServiceSpec, current: &ServiceSpec, others: &[&ServiceSpec]) -> Option<Restriction> {
    let before = earlier.https_routes().ok()?;
    // An invalid label has closed no route on purpose.
    let now = current.https_routes().ok()?;
    let elsewhere = others.iter().flat_map(|other| other.https_routes().into_iter().flatten());
    let open: Vec<(Route, Target)> = now.iter().cloned().chain(elsewhere).collect();

    // A new route that is part of an earlier route has narrowed it. The other new routes can be replacements.
    let added = now.iter().filter(|(route, _)| before.iter().all(|(old, _)| old != route));
    let (parts, unrelated): (Vec<_>, Vec<_>) =
        added.partition(|(route, _)| before.iter().any(|(old, _)| old.includes(route)));
    // An update that exchanges all routes, as for another domain and port, has closed none on purpose.
    let is_exchanged = unrelated.len() == now.len() && count_ports(&before) <= count_ports(&now);

    let mut routes: Vec<(Route, Target)> = Vec::new();
    let mut closed = Vec::new();
    for (route, target) in &before {
        // A wider route to another port serves other pages.
        let is_open = open.iter().any(|(open, to)| open == route || (open.includes(route) && to.port == target.port));
        let is_narrowed = parts.iter().any(|(part, _)| route.includes(part));
        let is_renamed = unrelated.iter().any(|(_, new)| new.port == target.port);
        let is_published = is_public(current, target.port) && !is_public(earlier, target.port);

        if is_open || is_exchanged || is_published || (is_renamed && !is_narrowed) {
            routes.push((route.clone(), *target));
            continue;
        }

        closed.push(route.clone());
        for (part, _) in parts.iter().filter(|(part, _)| serving(&before, part) == Some(route)) {
            routes.push((part.clone(), *target));
        }
    }
    if closed.is_empty() {
        return None;
    }

    let wider = earlier.labels.remove(HTTPS_LABEL)?;
    if !routes.is_empty() {
        let texts: Vec<_> = routes.iter().map(|(route, target)| format!("{route}:{target}")).collect();
        earlier.labels.insert(HTTPS_LABEL.into(), texts.join(","));
    }
    // The password and the other options stay, so that they protect the routes once an operator adds them again.
    earlier.remove_invalid_https_options();
    Some(Restriction::Routes { closed, wider })
}

/// Returns the route that the proxy chooses for the requests of `part`: an exact host, and then the longest path.
fn serving<'a>(routes: &'a [(Route, Target)], part: &Route) -> Option<&'a Route> {
    let matching = routes.iter().map(|(route, _)| route).filter(|route| route.includes(part));
    matching.max_by_key(|route| (!route.is_wildcard(), route.path.len()))
}

fn count_ports(routes: &[(Route, Target)]) -> usize {
    routes.iter().map(|(_, target)| target.port).collect::<BTreeSet<_>>().len()
}

/// Returns `true` if a spec publishes a port of its tasks on all addresses.
fn is_public(spec: &ServiceSpec, target: u16) -> bool {
    let mut ports = spec.endpoint.ports.iter();
    ports.any(|port| port.protocol == Protocol::Tcp && port.target == target && port.address().is_none())
}
