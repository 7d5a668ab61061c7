//! Decides how a host gets its certificate, and when the TXT record of a DNS-01 challenge is no longer needed.

use alloc::string::{String, ToString};

use super::rate_limits::registered_domain;
use super::{DAY_MS, Schedule};
use crate::intent::model::certificates::zones::{INTERNAL_DIRECTORY, InternalRoot, TxtRecord, ZoneMethod, is_within};

/// Domains that do not exist in the public DNS.
const PRIVATE_DOMAINS: [&str; 8] = ["corp", "home", "home.arpa", "internal", "lan", "local", "localhost", "test"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// The ACME CA connects to port 80 or 443.
    Ports,
    /// The ACME CA reads a TXT record.
    Dns,
    InternalCa,
}

/// The reason why shoal cannot get a certificate for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoMethod {
    #[error("ACME is turned off, and no secret has a certificate for this name")]
    AcmeOff,
    #[error("a wildcard certificate needs the DNS-01 challenge: add the name's zone with `shoal cert dns add`")]
    WildcardWithoutZone,
}

impl<'a> Schedule<'a> {
    /// Returns the method for a host that no secret covers.
    pub fn method(&self, host: &str) -> Result<Method, NoMethod> {
        match self.records.zone_of(host).map(|zone| &zone.method) {
            Some(ZoneMethod::InternalCa) => Ok(Method::InternalCa),
            _ if !self.settings.is_enabled => Err(NoMethod::AcmeOff),
            Some(ZoneMethod::Dns(_)) => Ok(Method::Dns),
            None if self.is_refused_as_private(host) => Ok(Method::InternalCa),
            None if host.starts_with("*.") => Err(NoMethod::WildcardWithoutZone),
            None => Ok(Method::Ports),
        }
    }

    /// Any CA other than Let's Encrypt may be a private CA, which does issue certificates for private names.
    fn is_refused_as_private(&self, host: &str) -> bool {
        private_domain(host).is_some() && is_within(server_of(&self.settings.directory), "api.letsencrypt.org")
    }

    /// Returns the directory of the CA that is responsible for a host.
    pub(super) fn directory(&self, host: &str) -> String {
        if self.method(host) != Ok(Method::InternalCa) {
            return self.settings.directory.clone();
        }
        self.records.root().map_or_else(|| INTERNAL_DIRECTORY.to_string(), InternalRoot::directory)
    }

    /// Returns the name that is ordered for a host: the wildcard of a route that covers it, or else the host.
    pub fn ordered_name<'h>(&self, host: &'h str) -> &'h str
    where
        'a: 'h,
    {
        let Some((_, parent)) = host.split_once('.') else { return host };

        // An asterisk sorts before every other character of a host name.
        let mut wildcards = self.https.hosts().take_while(|name| name.starts_with('*'));
        match wildcards.find(|name| name.strip_prefix("*.") == Some(parent)) {
            Some(wildcard) if is_rejected_wildcard(wildcard) => host,
            Some(wildcard) if self.method(wildcard) == self.method(host) => wildcard,
            _ => host,
        }
    }

    /// Returns the wildcard through which a host is served, if browsers reject that wildcard.
    pub fn rejected_wildcard(&self, host: &str) -> Option<&'a str> {
        let names = &self.serving(host)?.names;
        if !host.starts_with("*.") && names.iter().any(|name| name == host) {
            return None;
        }

        let (_, parent) = host.split_once('.')?;
        let wildcard = names.iter().find(|name| name.strip_prefix("*.") == Some(parent))?;
        is_rejected_wildcard(wildcard).then_some(wildcard.as_str())
    }

    /// Returns `true` if no order needs a TXT record any longer.
    pub fn is_obsolete(&self, record: &TxtRecord) -> bool {
        let known = self.records.order(&record.directory, &record.host);
        if known.is_none_or(|order| order.write.sequence < record.order_sequence) {
            return record.at_ms.saturating_add(DAY_MS) < self.now_ms;
        }

        let order = self.order(&record.host);
        let is_wanted = self.https.hosts().any(|host| host == record.host) && self.next_attempt(&order).is_some();
        !is_wanted || order.open.is_none_or(|open| open.url != record.order_url)
    }
}

/// Returns the domain of a host that does not exist in the public DNS, such as `lan` for `app.lan`.
pub fn private_domain(host: &str) -> Option<&str> {
    if !host.contains('.') {
        return Some(host);
    }
    PRIVATE_DOMAINS.into_iter().find(|domain| is_within(host, domain))
}

/// Returns `true` for a wildcard directly under a public suffix, such as `*.lan`, `*.home.arpa` or `*.co.uk`.
///
/// Chromium does not match such a name in a certificate, even if it trusts the CA.
pub fn is_rejected_wildcard(name: &str) -> bool {
    let Some(parent) = name.strip_prefix("*.") else { return false };
    registered_domain(name) == name || parent.split_once('.').is_some_and(|(_, top)| top == "arpa")
}

/// Returns the host name in the URL of a directory.
pub(super) fn server_of(directory: &str) -> &str {
    directory.split('/').nth(2).unwrap_or_default().trim_end_matches('.')
}
