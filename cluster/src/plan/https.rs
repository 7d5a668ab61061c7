//! Decides which service holds each HTTPS route, and which nodes terminate TLS.
//!
//! The oldest claim on a route wins. A claim loses only if the route was claimed on both sides of a partition. See
//! `docs/internals/https.md`.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use itertools::Itertools;

use crate::id::ServiceId;
use crate::intent::model::node::NodeIntent;
use crate::intent::model::object::ObjectName;
use crate::intent::model::service::Service;
use crate::intent::model::service::https::options::{BASIC_AUTH_LABEL, OptionError};
use crate::intent::model::service::https::passwords::PasswordError;
use crate::intent::model::service::https::{HTTPS_LABEL, LabelError, Route, Target};
use crate::intent::model::switch;
use crate::name::Name;

/// The port that redirects to HTTPS and answers HTTP-01 challenges.
pub const HTTP_PORT: u16 = 80;
/// The port that serves the routes.
pub const HTTPS_PORT: u16 = 443;
/// The node label that lets a worker receive private keys and terminate TLS, if its value is `on` or `true`.
pub const KEYS_LABEL: &str = "shoal.https.keys";

/// The routes of all services.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Https {
    /// Every route with its claims, starting with the holder. No list is empty.
    pub routes: BTreeMap<Route, Vec<Claim>>,
}

/// A service's claim on a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub service: ServiceId,
    pub target: Target,
    /// The time of the claim, in milliseconds since the Unix epoch on the author's clock.
    pub since_ms: u64,
}

/// A service cannot have its routes, or cannot publish a port of the HTTPS proxy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HttpsError {
    #[error(transparent)]
    Label(#[from] LabelError),
    #[error(transparent)]
    Option(#[from] OptionError),
    #[error(
        "the label {BASIC_AUTH_LABEL} must name an existing secret: create one with `htpasswd -nB USER | shoal secret \
         create NAME -`"
    )]
    NoPasswords,
    #[error("secret {secret} cannot be used for {BASIC_AUTH_LABEL}: {reason}; use the output of `htpasswd -nB USER`")]
    Passwords { secret: ObjectName, reason: PasswordError },
    #[error("the service is too large to store with its HTTPS routes: remove some routes, labels or variables")]
    TooLarge,
    #[error("a job cannot have the label {HTTPS_LABEL}: use a replicated or global service")]
    Job,
    #[error(
        "the label {HTTPS_LABEL} does not work on the host network: attach the service to an overlay network instead"
    )]
    HostNetwork,
    #[error(
        "route {route} is already in use by service {service}: choose another host name or path, or remove the route \
         from that service first"
    )]
    RouteTaken { route: Route, service: Name },
    #[error(
        "the label {HTTPS_LABEL} needs ports {HTTP_PORT} and {HTTPS_PORT}, but service {service} publishes port \
         {port}: remove that published port first"
    )]
    PortPublished { port: u16, service: Name },
    #[error(
        "port {port} is in use by the HTTPS proxy, because service {service} has the label {HTTPS_LABEL}: publish \
         another port, or use that label for this service too"
    )]
    PortInUse { port: u16, service: Name },
}

impl Https {
    pub fn of<'a>(services: impl Iterator<Item = &'a Service>) -> Self {
        let mut routes: BTreeMap<Route, Vec<Claim>> = BTreeMap::new();
        for service in services {
            for (route, target, since_ms) in service.https_claims() {
                routes.entry(route).or_default().push(Claim { service: service.id, target, since_ms });
            }
        }

        for claims in routes.values_mut() {
            claims.sort_by_key(|claim| (claim.since_ms, claim.service));
        }
        Self { routes }
    }

    /// Returns `true` if no service has a route.
    pub fn is_empty(&self) -> bool {
        self.routes.is_empty()
    }

    /// Returns each route with the claim that holds it.
    pub fn holders(&self) -> impl Iterator<Item = (&Route, &Claim)> {
        self.routes.iter().filter_map(|(route, claims)| Some((route, claims.first()?)))
    }

    /// Returns the host names of all routes, in order and without duplicates.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.routes.keys().map(|route| route.host.as_str()).dedup()
    }

    /// Returns the host of the routes for a name: the name itself, or else its wildcard.
    pub fn matching_host(&self, name: &str) -> Option<&str> {
        let name = name.to_ascii_lowercase();
        if let Some(exact) = self.hosts().find(|host| *host == name) {
            return Some(exact);
        }

        let (_, parent) = name.split_once('.')?;
        self.hosts().find(|host| host.strip_prefix("*.") == Some(parent))
    }

    /// Returns the services that hold a route of a host, in order of id and without duplicates.
    pub fn services_of(&self, host: &str) -> Vec<ServiceId> {
        let holders = self.holders().filter(|(route, _)| route.host == host);
        let mut services: Vec<ServiceId> = holders.map(|(_, claim)| claim.service).collect();
        services.sort_unstable();
        services.dedup();
        services
    }
}

/// Returns `true` if a node terminates TLS, and may therefore have the private keys of certificates.
pub fn terminates_tls(is_manager: bool, node: Option<&NodeIntent>) -> bool {
    let label = node.filter(|node| !node.removed).and_then(|node| node.spec.labels.get(KEYS_LABEL));
    is_manager || switch::is_on(label)
}
