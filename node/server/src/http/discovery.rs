//! Recognises the requests with which a proxy such as Traefik finds the addresses of tasks.

use axum::http::header::{HOST, USER_AGENT};
use axum::http::{HeaderMap, Method};

/// Returns `true` if the response can contain task addresses, and the client is neither shoal's nor Docker's CLI.
/// `path` has no version prefix.
pub(crate) fn is_discovery(method: &Method, path: &str, headers: &HeaderMap) -> bool {
    let is_docker = headers.get(USER_AGENT).is_some_and(|agent| agent.as_bytes().starts_with(b"Docker-Client/"));
    let is_cli = is_docker || is_shoal_client(headers);
    method == Method::GET && !is_cli && matches!(path.split('/').nth(1), Some("tasks" | "containers" | "networks"))
}

/// Returns `true` if a request comes from shoal's CLI or dashboard.
fn is_shoal_client(headers: &HeaderMap) -> bool {
    !headers.contains_key(USER_AGENT) && headers.get(HOST).is_some_and(|host| host == "shoal")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_clients_count_as_proxies() {
        for (path, header, value, expected) in [
            ("/tasks", USER_AGENT, "Traefik 3.1", true),
            ("/containers/json", HOST, "localhost", true),
            ("/_ping", USER_AGENT, "Traefik 3.1", false),
            ("/tasks", USER_AGENT, "Docker-Client/26.1.5 (linux)", false),
            ("/tasks", HOST, "shoal", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(header, value.parse().unwrap());
            assert_eq!(is_discovery(&Method::GET, path, &headers), expected, "{path} {value}");
        }
    }
}
