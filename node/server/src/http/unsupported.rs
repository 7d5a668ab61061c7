//! Lists the Docker endpoints that shoal does not support. Unlike unknown paths, they return an error that names them.

use axum::http::Method;

use super::error::ApiError;

/// A method, a path pattern and a message. In the pattern, `*` matches one or more segments and `?` exactly one.
type Entry = (&'static str, &'static str, &'static str);

const BUILD: &str = "set DOCKER_BUILDKIT=0 to use the classic build API";
/// Unsupported endpoints, with the feature names that users know and what to do instead. The first match applies.
const UNSUPPORTED: &[(Entry, &str)] = &[
    (("*", "/containers/?/checkpoints", "checkpoints"), "use `docker commit` to save a container's files"),
    (("*", "/plugins/*", "plugins"), "run a volume plugin on the host or as a service"),
    (("POST", "/session", "docker build with BuildKit"), BUILD),
    (("POST", "/grpc", "docker build with BuildKit"), BUILD),
];

/// Returns the error for a request that has no route. Returns `otherwise` if Docker Engine has no such route either.
pub(crate) fn refusal(method: &Method, path: &str, otherwise: ApiError) -> ApiError {
    let fits = |(wanted, pattern, _): &&Entry| {
        let method_fits = *wanted == "*" || *wanted == method.as_str() || (*wanted == "GET" && method == Method::HEAD);
        method_fits && path_fits(pattern, path)
    };

    // `docker inspect` tries each object type in turn and needs a 404 to continue. The name can contain slashes.
    for kind in ["container", "plugin"] {
        if let Some(name) = path.strip_prefix(&format!("/{kind}s/")).and_then(|rest| rest.strip_suffix("/json")) {
            return ApiError::not_found(kind, name);
        }
    }

    match UNSUPPORTED.iter().find(|(entry, _)| fits(&entry)) {
        Some(((_, _, feature), instead)) => ApiError::not_supported(*feature, instead),
        None => otherwise,
    }
}

fn path_fits(pattern: &str, path: &str) -> bool {
    let mut pattern = pattern.split('/');
    let mut path = path.split('/');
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
    fn unsupported_endpoints_are_named() {
        let text = |method: Method, path| refusal(&method, path, ApiError::NoSuchPath).to_string();
        let session = text(Method::POST, "/session");
        assert!(session.starts_with("shoal does not support docker build with BuildKit yet: set DOCKER_BUILDKIT=0"));

        for path in ["/", "", "/containers", "/nope", "/nodes/a/b", "/services//logs", "/buildx"] {
            assert_eq!(text(Method::GET, path), "page not found", "{path}");
        }
    }
}
