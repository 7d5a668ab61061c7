//! The `shoal.https.*` labels that change how the HTTPS proxy handles a service's requests.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{QUOTED_CHARS_MAX, Route, Target};
use crate::intent::model::deployment::STACK_LABEL;
use crate::intent::model::object::{Data, DataSpec, ObjectName, Objects};
use crate::intent::model::service::ServiceSpec;
use crate::intent::model::switch::{self, InvalidSwitch};

/// Names the secret with the users who may send requests.
pub const BASIC_AUTH_LABEL: &str = "shoal.https.basic-auth";
/// Lists the networks that may use the PROXY protocol. The node parses it with the other lists of networks.
pub const PROXY_PROTOCOL_LABEL: &str = "shoal.https.proxy-protocol";
/// The start of the labels that set a response header. The header's name follows.
pub const HEADER_LABEL_PREFIX: &str = "shoal.https.header.";

const HEADERS_MAX: usize = 32;
const HEADER_NAME_BYTES_MAX: usize = 64;
const HEADER_VALUE_BYTES_MAX: usize = 4_096;
const HSTS_ONE_YEAR: &str = "max-age=31536000";
/// The headers that describe the connection or the encoding of the body.
const RESERVED_HEADERS: [&str; 10] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-range",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The options of all routes of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub logs_access: bool,
    pub compresses: bool,
    pub strips_prefix: bool,
    /// Whether each request gets a new connection to its task.
    pub closes_connections: bool,
    /// Whether a task that fails while the others succeed keeps its share of the requests.
    pub keeps_failing_tasks: bool,
    pub accepts_proxy_protocol: bool,
    pub needs_password: bool,
    /// The host to which the service's other hosts redirect.
    pub main_host: Option<String>,
    /// The response headers, with names in lower case. An empty value removes the header.
    pub headers: BTreeMap<String, String>,
    /// The labels that have no effect because they are invalid. An earlier release or a merge can store them.
    pub errors: Vec<OptionError>,
}

/// A label has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid label {label:?}: {reason}")]
pub struct OptionError {
    /// The start of `NAME=VALUE`.
    label: String,
    reason: &'static str,
}

impl ServiceSpec {
    /// Returns the options of the service's routes. A service without routes has none.
    pub fn https_options(&self) -> Options {
        Options::parse(&self.labels, &self.https_routes().unwrap_or_default())
    }

    /// Removes the options that do not fit the routes, such as a redirect to a host that has no route.
    pub(crate) fn remove_invalid_https_options(&mut self) {
        let routes = self.https_routes().unwrap_or_default();
        self.labels.retain(|name, value| Options::default().set(name, value, &routes).is_ok());
    }

    /// Returns the secret that [`BASIC_AUTH_LABEL`] names. A secret of the service's own stack is preferred.
    pub fn password_secret<'a>(&self, secrets: &'a Objects<DataSpec>) -> Option<&'a Data> {
        let name = self.labels.get(BASIC_AUTH_LABEL)?;
        let in_stack = self.labels.get(STACK_LABEL).map(|stack| format!("{stack}_{name}"));
        in_stack.iter().chain([name]).find_map(|name| secrets.get(&ObjectName::new(name).ok()?))
    }
}

impl Options {
    fn parse(labels: &BTreeMap<String, String>, routes: &[(Route, Target)]) -> Self {
        let mut options = Self::default();
        if routes.is_empty() {
            return options;
        }

        for (name, value) in labels {
            if let Err(reason) = options.set(name, value, routes) {
                let label = format!("{name}={value}").chars().take(QUOTED_CHARS_MAX).collect();
                options.errors.push(OptionError { label, reason });
            }
        }
        options
    }

    fn set(&mut self, label: &str, value: &str, routes: &[(Route, Target)]) -> Result<(), &'static str> {
        if let Some(name) = label.strip_prefix(HEADER_LABEL_PREFIX) {
            return self.add_header(name, value);
        }

        match label {
            BASIC_AUTH_LABEL => self.needs_password = true,
            PROXY_PROTOCOL_LABEL => self.accepts_proxy_protocol = true,
            "shoal.https.access-log" => self.logs_access = switch(value)?,
            "shoal.https.compress" => self.compresses = switch(value)?,
            "shoal.https.ejection" => self.keeps_failing_tasks = !switch(value)?,
            "shoal.https.keep-alive" => self.closes_connections = !switch(value)?,
            "shoal.https.hsts" if switch(value)? => self.add_header("strict-transport-security", HSTS_ONE_YEAR)?,
            "shoal.https.strip-prefix" if switch(value)? => {
                if routes.iter().all(|(route, _)| route.path.is_empty()) {
                    return Err("no route of the service has a path, as in example.com/api:8080");
                }
                self.strips_prefix = true;
            }
            "shoal.https.redirect" => {
                let host = value.to_ascii_lowercase();
                if !routes.iter().any(|(route, _)| route.host == host && !route.is_wildcard()) {
                    return Err("expected one of the host names in the label shoal.https, and not a wildcard");
                }
                if !routes.iter().all(|(route, _)| serves(routes, &host, &route.path)) {
                    return Err("this host needs a route for every path that the service's other hosts serve");
                }
                self.main_host = Some(host);
            }
            _ => {}
        }
        Ok(())
    }

    fn add_header(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let name = name.to_ascii_lowercase();
        let is_token = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
        if !is_token || !(1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) {
            return Err("a header name consists of 1 to 64 letters, digits, hyphens and underscores");
        }
        if RESERVED_HEADERS.contains(&name.as_str()) {
            return Err("this header controls how the response is transferred, so it cannot be changed");
        }

        // A folded YAML string ends with a line break.
        let value = value.trim_ascii();
        if value.len() > HEADER_VALUE_BYTES_MAX || !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) {
            return Err("a header value is one line of at most 4096 printable ASCII characters");
        }
        if self.headers.contains_key(&name) {
            return Err("another label sets the same header");
        }
        if self.headers.len() == HEADERS_MAX {
            return Err("a service can set at most 32 headers");
        }

        self.headers.insert(name, value.into());
        Ok(())
    }
}

/// Returns `true` if a host has a route that covers this path prefix.
fn serves(routes: &[(Route, Target)], host: &str, path: &str) -> bool {
    let of_host = routes.iter().filter(|(route, _)| route.host == host);
    let mut rests = of_host.filter_map(|(route, _)| path.strip_prefix(route.path.as_str()));
    rests.any(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn switch(value: &str) -> Result<bool, &'static str> {
    switch::parse(value).map_err(|InvalidSwitch| InvalidSwitch::REASON)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(labels: &[(&str, &str)]) -> Options {
        let labels = labels.iter().map(|(name, value)| (format!("shoal.https.{name}"), (*value).into())).collect();
        Options::parse(&labels, &super::super::parse("a.test:80,*.a.test:80").unwrap())
    }

    #[test]
    fn main_host_must_serve_all_paths() {
        let routes = super::super::parse("a.test/api:80,b.test:80").unwrap();
        for (host, is_valid) in [("a.test", false), ("b.test", true)] {
            assert_eq!(Options::default().set("shoal.https.redirect", host, &routes).is_ok(), is_valid);
        }
    }

    #[test]
    fn invalid_labels_have_no_effect() {
        for label in [
            ("compress", "gzip"),
            ("ejection", "50%"),
            ("hsts", "1y"),
            ("strip-prefix", "on"),
            ("redirect", "b.test"),
            ("redirect", "*.a.test"),
            ("header.", "a"),
            ("header.A: b", "c"),
            ("header.Content-Length", "0"),
            ("header.A", "b\r\nSet-Cookie: c"),
            ("header.A", &"b".repeat(HEADER_VALUE_BYTES_MAX + 1)),
        ] {
            let mut options = parse(&[label]);
            let error = options.errors.pop().unwrap();
            assert!(!format!("{error}").contains('\n'));
            assert_eq!(options, Options::default(), "{label:?}");
        }
    }

    #[test]
    fn each_header_has_one_label() {
        let options = parse(&[("header.Strict-Transport-Security", "max-age=1\n"), ("hsts", "on")]);
        assert_eq!(options.headers["strict-transport-security"], "max-age=1");
        assert_eq!(options.errors.len(), 1);
    }
}
