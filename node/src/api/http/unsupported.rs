//! Requests that Docker's engine answers and shoal does not support: refused by name, unlike unknown paths.

use axum::http::Method;

use super::error::ApiError;

/// Method, path (`*` is one or more segments, `?` exactly one), and a text.
type Entry = (&'static str, &'static str, &'static str);

/// What shoal does in another way, and how.
const ALTERNATIVES: &[Entry] =
    &[("POST", "/networks/?/connect", NETWORKS), ("POST", "/networks/?/disconnect", NETWORKS)];
const NETWORKS: &str =
    "a container is on the networks of its service: use `docker service update` with --network-add or --network-rm";

/// What shoal does not support, by the name that people know. The first match counts.
const UNSUPPORTED: &[Entry] = &[
    ("GET", "/images/search", "docker search"),
    ("POST", "/images/*", "docker push"),
    ("*", "/containers/?/attach/ws", "attach by websocket (POST /containers/ID/attach takes the connection over)"),
    ("*", "/containers/*", "containers besides those of services (docker run, cp, commit, …)"),
    ("PUT", "/volumes/?", "docker volume update"),
    ("*", "/plugins/*", "plugins"),
    ("POST", "/build", "docker build"),
    ("POST", "/build/*", "docker build"),
    ("POST", "/commit", "docker commit"),
    ("POST", "/session", "docker build with BuildKit"),
    ("POST", "/grpc", "docker build with BuildKit"),
];

/// Returns why a request is refused: by name if Docker's engine would answer it, else as `otherwise`.
pub(crate) fn refusal(method: &Method, path: &str, otherwise: ApiError) -> ApiError {
    let fits = |(wanted, pattern, _): &&Entry| {
        let method_fits = *wanted == "*" || *wanted == method.as_str() || (*wanted == "GET" && method == Method::HEAD);
        method_fits && path_fits(pattern, path)
    };
    // `docker inspect` asks for one kind after the other, by a name that may have slashes.
    for kind in ["container", "plugin"] {
        if let Some(name) = path.strip_prefix(&format!("/{kind}s/")).and_then(|rest| rest.strip_suffix("/json")) {
            return ApiError::not_found(kind, name);
        }
    }
    if let Some((_, _, how)) = ALTERNATIVES.iter().find(fits) {
        return ApiError::Otherwise(how);
    }
    match UNSUPPORTED.iter().find(fits) {
        Some((_, _, what)) => ApiError::NotSupported((*what).to_owned()),
        None => otherwise,
    }
}

fn path_fits(pattern: &str, path: &str) -> bool {
    let (mut pattern, mut path) = (pattern.split('/'), path.split('/'));
    loop {
        match (pattern.next(), path.next()) {
            (None, None) => return true,
            (Some("*"), Some(segment)) => return !segment.is_empty(),
            (Some("?"), Some(segment)) if !segment.is_empty() => {}
            (Some(wanted), Some(segment)) if wanted == segment => {}
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_docker_has_is_refused_by_name_and_the_rest_is_unknown() {
        let text = |method: Method, path| refusal(&method, path, ApiError::NoSuchPath).to_string();
        assert_eq!(
            text(Method::POST, "/containers/create"),
            "shoal does not support containers besides those of services (docker run, cp, commit, …) yet"
        );
        let connect = text(Method::POST, "/networks/back/connect");
        assert!(connect.starts_with("a container is on the networks of its service: use `docker service update"));
        for path in ["/", "", "/containers", "/nope", "/nodes/a/b", "/services//logs", "/buildx"] {
            assert_eq!(text(Method::GET, path), "page not found", "{path}");
        }
    }
}
