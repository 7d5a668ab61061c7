//! Checks the HTTPS routes and options of a service, and records when each route was claimed.

use alloc::vec::Vec;

use crate::control::Context;
use crate::intent::model::object::{Data, DataKind};
use crate::intent::model::service::https::options::BASIC_AUTH_LABEL;
use crate::intent::model::service::https::{HTTPS_LABEL, passwords};
use crate::intent::model::service::network::Protocol;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::io::CommandError;
use crate::plan::https::{HTTP_PORT, HTTPS_PORT, Https, HttpsError};
use crate::signer::vault::Plain;

/// Rejects routes that the service cannot have, and published ports that the HTTPS proxy uses.
///
/// A conflict that the service already had, for example after a network partition, is not an error.
pub(super) fn check(ctx: &Context, current: Option<&Service>, spec: &ServiceSpec) -> Result<(), CommandError> {
    check_published(ctx, current, spec)?;
    check_options(ctx, current, spec)?;

    // A label that an earlier release has stored must not block updates.
    let is_inherited =
        |old: &Service| old.https_ms.is_empty() && old.spec.labels.get(HTTPS_LABEL) == spec.labels.get(HTTPS_LABEL);
    if current.is_some_and(is_inherited) { Ok(()) } else { check_routes(ctx, current, spec) }
}

/// Returns the time of the claim on each route of `spec`, as [`Service::https_ms`] stores it.
pub(super) fn claimed_since(ctx: &Context, current: Option<&Service>, spec: &ServiceSpec) -> Vec<u64> {
    let before: Vec<_> = current.into_iter().flat_map(Service::https_claims).collect();
    if before.is_empty() && check_routes(ctx, current, spec).is_err() {
        return Vec::new();
    }

    let routes = spec.https_routes().unwrap_or_default();
    let since = |route| before.iter().find(|(old, ..)| *old == route).map_or(ctx.now.wall_ms, |(.., since)| *since);
    routes.into_iter().map(|(route, _)| since(route)).collect()
}

/// Returns `true` if a service takes its users from this secret.
pub(super) fn uses_passwords(ctx: &Context, spec: &ServiceSpec, secret: &Data) -> bool {
    spec.password_secret(ctx.intent.data(DataKind::Secret)).is_some_and(|used| used.id == secret.id)
}

pub(super) fn check_passwords(secret: &Data, plain: &Plain) -> Result<(), HttpsError> {
    passwords::parse(&plain.0).map(drop).map_err(|reason| HttpsError::Passwords { secret: secret.name.clone(), reason })
}

/// Rejects new options that are invalid.
fn check_options(ctx: &Context, current: Option<&Service>, spec: &ServiceSpec) -> Result<(), CommandError> {
    let before = current.map_or_default(|service| service.spec.https_options());
    let options = spec.https_options();
    if let Some(error) = options.errors.iter().find(|error| !before.errors.contains(error)) {
        return Err(HttpsError::from(error.clone()).into());
    }

    let keeps_secret = before.needs_password
        && current.is_some_and(|old| old.spec.labels.get(BASIC_AUTH_LABEL) == spec.labels.get(BASIC_AUTH_LABEL));
    if options.needs_password && !keeps_secret {
        let secret = spec.password_secret(ctx.intent.data(DataKind::Secret)).ok_or(HttpsError::NoPasswords)?;
        // The contents may not have arrived yet. Each node checks them again, and reports a problem.
        if let Some(plain) = ctx.intent.encrypted().open(&secret.id, &ctx.own, &*ctx.config.signer) {
            check_passwords(secret, &plain)?;
        }
    }
    Ok(())
}

fn check_routes(ctx: &Context, current: Option<&Service>, spec: &ServiceSpec) -> Result<(), CommandError> {
    let routes = spec.https_routes().map_err(HttpsError::from)?;
    if routes.is_empty() {
        return Ok(());
    }
    if spec.mode.is_job() {
        return Err(HttpsError::Job.into());
    }
    if spec.task.container.host_network {
        return Err(HttpsError::HostNetwork.into());
    }

    let others = || ctx.intent.services().filter(|other| current.is_none_or(|own| own.id != other.id));
    let before: Vec<_> = current.into_iter().flat_map(Service::https_claims).map(|(route, ..)| route).collect();
    let taken = Https::of(others());
    for (route, _) in routes.into_iter().filter(|(route, _)| !before.contains(route)) {
        if let Some(holder) = taken.routes.get(&route).and_then(|claims| ctx.intent.service(&claims[0].service)) {
            return Err(HttpsError::RouteTaken { route, service: holder.spec.name.clone() }.into());
        }
    }

    if before.is_empty() {
        let published = others().find_map(|other| Some((proxy_ports(&other.spec).next()?, &other.spec)));
        if let Some((port, owner)) = published.or_else(|| Some((proxy_ports(spec).next()?, spec))) {
            return Err(HttpsError::PortPublished { port, service: owner.name.clone() }.into());
        }
    }
    Ok(())
}

fn check_published(ctx: &Context, current: Option<&Service>, spec: &ServiceSpec) -> Result<(), HttpsError> {
    let had = |port: u16| current.is_some_and(|old| proxy_ports(&old.spec).any(|old| old == port));
    let Some(port) = proxy_ports(spec).find(|port| !had(*port)) else { return Ok(()) };

    let keeps_routes = |service: &&Service| {
        let is_own = current.is_some_and(|own| own.id == service.id);
        !service.https_ms.is_empty() && (!is_own || spec.labels.contains_key(HTTPS_LABEL))
    };
    match ctx.intent.services().find(keeps_routes) {
        Some(service) => Err(HttpsError::PortInUse { port, service: service.spec.name.clone() }),
        None => Ok(()),
    }
}

/// Returns the ports of the HTTPS proxy that a spec publishes.
fn proxy_ports(spec: &ServiceSpec) -> impl Iterator<Item = u16> {
    let tcp = spec.endpoint.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
    tcp.map(|port| port.published).filter(|port| [HTTP_PORT, HTTPS_PORT].contains(port))
}
