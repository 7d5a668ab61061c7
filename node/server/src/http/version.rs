//! Reads the API version from the path of a request.
//!
//! Responses have the fields of all supported versions. A handler asks for the version only where a value differs.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::Uri;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use shoal_api::{API_VERSION, API_VERSION_MIN};

use super::error::{ApiError, abbreviate};

/// The major and minor API version of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ApiVersion(pub(crate) u32, pub(crate) u32);

/// As in Docker, a request without a version counts as the newest version.
const UNVERSIONED: ApiVersion = ApiVersion(API_VERSION.0, API_VERSION.1);

impl<S: Sync> FromRequestParts<S> for ApiVersion {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Infallible> {
        Ok(parts.extensions.get().copied().unwrap_or(UNVERSIONED))
    }
}

/// Formats an API version, such as `1.44`.
pub(crate) fn version_text(version: (u32, u32)) -> String {
    format!("{}.{}", version.0, version.1)
}

/// Strips the version prefix from a path. Unsupported versions are rejected with Docker's error messages.
pub(crate) fn split_version(uri: &Uri) -> Result<(ApiVersion, Uri), ApiError> {
    let (text, rest) = uri.path().strip_prefix("/v").and_then(|path| path.split_once('/')).unwrap_or_default();
    let numbers: Vec<u32> = text.split('.').map(str::parse).collect::<Result<_, _>>().unwrap_or_default();
    let [major, minor, ..] = numbers[..] else { return Ok((UNVERSIONED, uri.clone())) };

    if (major, minor) > API_VERSION {
        return Err(ApiError::BadRequest(format!(
            "client version {} is too new. Maximum supported API version is {}",
            abbreviate(text),
            version_text(API_VERSION)
        )));
    }
    if (major, minor) < API_VERSION_MIN {
        return Err(ApiError::BadRequest(format!(
            "client version {} is too old. Minimum supported API version is {}",
            abbreviate(text),
            version_text(API_VERSION_MIN)
        )));
    }

    let query = uri.query().map_or_default(|query| format!("?{query}"));
    let path = PathAndQuery::try_from(format!("/{rest}{query}")).map_err(|_| ApiError::NoSuchPath)?;
    Ok((ApiVersion(major, minor), Uri::from(path)))
}
