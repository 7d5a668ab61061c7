//! The `shoal.https` label, which lists the host names and paths that the HTTPS proxy sends to a service.
//!
//! The label is a comma-separated list of `HOST[/PATH]:PORT[/h2c]`. See `docs/guides/https.md`.

pub mod options;
pub mod passwords;

use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt;

use super::{Service, ServiceSpec};

/// The service label that lists the routes.
pub const HTTPS_LABEL: &str = "shoal.https";
/// The maximum number of routes of one service.
pub const ROUTES_MAX: usize = 64;

const HOST_BYTES_MAX: usize = 253;
const HOST_LABEL_BYTES_MAX: usize = 63;
const PATH_BYTES_MAX: usize = 256;
/// The number of characters of an invalid route that an error message repeats.
const QUOTED_CHARS_MAX: usize = 80;

/// A host name and a path prefix. Only one service can hold a route.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The host name in lower case. A wildcard such as `*.example.com` matches exactly one label.
    pub host: String,
    /// The path prefix without a trailing slash. It is empty for the whole host.
    pub path: String,
}

/// The port to which a route's requests go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub port: u16,
    /// Whether the tasks expect HTTP/2 without TLS, as gRPC servers do, instead of HTTP/1.1.
    pub h2c: bool,
}

/// The label is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid label {HTTPS_LABEL}: {route:?}: {reason}; expected HOST[/PATH]:PORT[/h2c], as in app.example.com:8080"
)]
pub struct LabelError {
    route: String,
    reason: &'static str,
}

impl Route {
    pub fn is_wildcard(&self) -> bool {
        self.host.starts_with("*.")
    }

    /// Returns `true` if this route matches every request that `other` matches.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let parent = other.host.split_once('.').map(|(_, parent)| parent);
        let has_host = self.host == other.host || (self.is_wildcard() && self.host.strip_prefix("*.") == parent);
        has_host && other.path.strip_prefix(&self.path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }
}

impl fmt::Display for Target {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.port, if self.h2c { "/h2c" } else { "" })
    }
}

impl fmt::Display for Route {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{}", self.host, self.path)
    }
}

impl ServiceSpec {
    /// Returns the routes in the `shoal.https` label, in the label's order.
    pub fn https_routes(&self) -> Result<Vec<(Route, Target)>, LabelError> {
        self.labels.get(HTTPS_LABEL).map_or(Ok(Vec::new()), |label| parse(label))
    }
}

impl Service {
    /// Returns the routes that the service has claimed, each with the time of the claim. A label that was written
    /// before format 15 claims nothing.
    pub fn https_claims(&self) -> impl Iterator<Item = (Route, Target, u64)> {
        let routes = if self.https_ms.is_empty() { Vec::new() } else { self.spec.https_routes().unwrap_or_default() };
        routes.into_iter().zip(&self.https_ms).map(|((route, target), since_ms)| (route, target, *since_ms))
    }
}

/// Parses the value of the `shoal.https` label.
pub fn parse(label: &str) -> Result<Vec<(Route, Target)>, LabelError> {
    let mut routes: Vec<(Route, Target)> = Vec::new();
    for text in label.split(',').map(str::trim) {
        let error = |reason| LabelError { route: text.chars().take(QUOTED_CHARS_MAX).collect(), reason };
        let (route, target) = parse_route(text).map_err(error)?;

        if routes.iter().any(|(other, _)| *other == route) {
            return Err(error("the route is listed twice"));
        }
        if routes.len() == ROUTES_MAX {
            return Err(error("a service can have at most 64 routes"));
        }
        routes.push((route, target));
    }
    Ok(routes)
}

fn parse_route(text: &str) -> Result<(Route, Target), &'static str> {
    if text.contains("://") {
        return Err("a route has no scheme such as https://");
    }

    let (route, target) = text.rsplit_once(':').ok_or("the port on which the tasks listen is missing")?;
    let (host, path) = route.split_at(route.find('/').unwrap_or(route.len()));
    let route = Route { host: parse_host(host)?, path: parse_path(path)? };

    let (port, h2c) = match target.split_once('/') {
        None => (target, false),
        Some((port, "h2c")) => (port, true),
        Some(_) => return Err("only /h2c can follow the port, and a path goes before the port"),
    };
    let port = port.parse().ok().filter(|number| *number != 0 && !port.starts_with('+'));
    Ok((route, Target { port: port.ok_or("the port must be a number from 1 to 65535")?, h2c }))
}

fn parse_host(host: &str) -> Result<String, &'static str> {
    let name = host.strip_prefix("*.").filter(|parent| parent.contains('.')).unwrap_or(host);
    if name.contains('*') {
        return Err("a wildcard must be the whole first label, with at least two more labels, as in *.example.com");
    }
    if !host.is_ascii() {
        return Err("an international host name must be written in Punycode (xn--)");
    }

    let is_valid = |label: &str| {
        (1..=HOST_LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if host.len() > HOST_BYTES_MAX || !name.split('.').all(is_valid) {
        return Err("the host name is not a valid DNS name");
    }
    if host.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit())) {
        return Err("the host must be a name, not an IP address");
    }
    Ok(host.to_ascii_lowercase())
}

fn parse_path(path: &str) -> Result<String, &'static str> {
    let path = path.trim_suffix('/');
    if path.len() > PATH_BYTES_MAX {
        return Err("the path is longer than 256 characters");
    }

    for segment in path.split('/').skip(1) {
        if !segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)) {
            return Err("a path can contain only letters, digits and the characters / - . _ ~");
        }
        if ["", ".", ".."].contains(&segment) {
            return Err("a path cannot contain //, /./ or /../");
        }
    }
    Ok(path.to_string())
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;

    #[test]
    fn routes_are_normalized() {
        let routes = parse("App.Example.com/:80, app.example.com/api/v1/:8080,rpc.test/pkg.Greeter:50051/h2c").unwrap();
        let shown: Vec<_> = routes.iter().map(|(route, to)| format!("{route} {} {}", to.port, to.h2c)).collect();
        let expected =
            ["app.example.com 80 false", "app.example.com/api/v1 8080 false", "rpc.test/pkg.Greeter 50051 true"];
        assert_eq!(shown, expected);
    }

    #[test]
    fn invalid_labels_are_explained() {
        let many: Vec<_> = (0..=ROUTES_MAX).map(|number| format!("h{number}.test:80")).collect();
        let cases = [
            ("", "port on which"),
            ("a.test", "port on which"),
            ("a.test:80,", "port on which"),
            ("https://a.test:80", "no scheme"),
            ("a.test:0", "1 to 65535"),
            ("a.test:+80", "1 to 65535"),
            ("a.test:65536", "1 to 65535"),
            ("a.test:80/api", "before the port"),
            ("*.test:80", "wildcard"),
            ("*a.b.test:80", "wildcard"),
            ("*.*.a.test:80", "wildcard"),
            ("a.*.b.test:80", "wildcard"),
            ("bücher.test:80", "Punycode"),
            (":80", "valid DNS name"),
            ("a..test:80", "valid DNS name"),
            ("-a.test:80", "valid DNS name"),
            ("a.test:443:80", "valid DNS name"),
            ("192.0.2.1:80", "IP address"),
            ("a.test/a b:80", "only letters"),
            ("a.test/a/../b:80", "cannot contain"),
            ("a.test//:80", "cannot contain"),
            ("a.test:80,A.test/:81", "twice"),
            (&many.join(","), "at most 64"),
        ];

        for (label, expected) in cases {
            let error = parse(label).unwrap_err().to_string();
            assert!(error.contains(expected), "{label}: {error}");
        }
    }
}
