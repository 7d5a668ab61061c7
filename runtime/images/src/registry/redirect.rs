//! Follows HTTP redirects without leaking credentials.
//!
//! Registries redirect downloads to storage services and CDNs, which must not receive the user's login. reqwest
//! compares each hop only with the previous hop, so it sends `Authorization` again when the other host redirects to
//! itself. It also repeats request bodies, which can contain an identity token. This module therefore builds a new
//! request for every hop, and the caller adds only the credentials that belong to the origin of that hop.

use std::{error::Error, io};

use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url, header::LOCATION};

/// Maximum number of redirects for one request.
const REDIRECTS_MAX: usize = 10;

/// The reason why a request got no final response. The messages contain no URL, because URLs can be signed.
#[derive(Debug, thiserror::Error)]
pub(super) enum SendError {
    #[error("{}", root_cause(.0))]
    Http(reqwest::Error),
    /// The TLS handshake with this host failed.
    #[error("TLS with {host} failed: {:.300}", .error.to_string())]
    Tls { host: String, error: rustls::Error },
    #[error("too many redirects")]
    TooManyRedirects,
    #[error("redirected from TLS to plain HTTP")]
    Downgrade,
    #[error("redirected to an invalid URL")]
    InvalidLocation,
}

impl From<reqwest::Error> for SendError {
    fn from(error: reqwest::Error) -> Self {
        match tls_cause(&error) {
            Some(cause) => {
                let host = error.url().and_then(Url::host_str).unwrap_or("the server").to_owned();
                Self::Tls { host, error: cause.clone() }
            }
            None => Self::Http(error.without_url()),
        }
    }
}

fn tls_cause<'a>(mut error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    loop {
        if let Some(found) = error.downcast_ref() {
            return Some(found);
        }
        // The `source` of an I/O error skips the error that it wraps.
        error = match error.downcast_ref::<io::Error>() {
            Some(wrapper) => wrapper.get_ref()?,
            None => error.source()?,
        };
    }
}

fn root_cause(error: &reqwest::Error) -> String {
    let mut cause: &dyn Error = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Sends a request and follows its redirects. [`Response::url`] is the URL that sent the final response.
///
/// `prepare` adds the headers and the body for each hop. It must check the hop's URL with [`is_same_origin`] before
/// it adds credentials. `http` must not follow redirects itself.
pub(super) async fn send(
    http: &Client,
    mut method: Method,
    mut url: Url,
    prepare: impl Fn(RequestBuilder, &Method, &Url) -> RequestBuilder,
) -> Result<Response, SendError> {
    for _ in 0..=REDIRECTS_MAX {
        let request = http.request(method.clone(), url.clone());
        let response = prepare(request, &method, &url).send().await?;

        let keeps_method = match response.status() {
            StatusCode::MOVED_PERMANENTLY | StatusCode::FOUND | StatusCode::SEE_OTHER => method == Method::HEAD,
            StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT => true,
            _ => return Ok(response),
        };
        let Some(location) = response.headers().get(LOCATION) else { return Ok(response) };

        url = next_url(&url, location.as_bytes())?;
        if !keeps_method {
            method = Method::GET;
        }
    }

    Err(SendError::TooManyRedirects)
}

/// Resolves a `Location` header and checks that the redirect is allowed.
pub(super) fn next_url(current: &Url, location: &[u8]) -> Result<Url, SendError> {
    let location = str::from_utf8(location).map_err(|_| SendError::InvalidLocation)?;
    let next = current.join(location).map_err(|_| SendError::InvalidLocation)?;

    match (current.scheme(), next.scheme()) {
        ("https", "http") => Err(SendError::Downgrade),
        (_, "http" | "https") => Ok(without_user_info(next)),
        _ => Err(SendError::InvalidLocation),
    }
}

/// Removes `user:password@` from a URL that a server sent. reqwest would turn it into an `Authorization` header.
pub(super) fn without_user_info(mut url: Url) -> Url {
    // These calls fail only for URLs that cannot have user info.
    let _ = url.set_password(None);
    let _ = url.set_username("");
    url
}

/// Returns `true` if both URLs have the same scheme, host and port.
pub(super) fn is_same_origin(first: &Url, second: &Url) -> bool {
    first.origin() == second.origin()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn next(current: &str, location: &str) -> Result<String, SendError> {
        next_url(&current.parse().unwrap(), location.as_bytes()).map(String::from)
    }

    #[test]
    fn redirect_never_leaves_tls() {
        assert_matches!(next("https://a.test/", "http://a.test/"), Err(SendError::Downgrade));
        assert_matches!(next("http://a.test/", "file:///blob"), Err(SendError::InvalidLocation));
        assert_eq!(next("https://a.test/v2/", "//b.test/blob").unwrap(), "https://b.test/blob");
        assert_eq!(next("http://a.test/", "https://b.test/").unwrap(), "https://b.test/");
    }

    #[test]
    fn origin_is_scheme_host_and_port() {
        let registry: Url = "https://a.test/v2/".parse().unwrap();
        assert!(is_same_origin(&registry, &"https://A.test:443/blob".parse().unwrap()));

        for other in ["http://a.test:443/", "https://a.test:444/", "https://cdn.a.test/", "https://a.test@b.test/"] {
            assert!(!is_same_origin(&registry, &other.parse().unwrap()), "{other}");
        }
    }
}
