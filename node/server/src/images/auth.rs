//! Reads the registry credentials of a request, and handles `POST /auth`.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use base64::Engine as _;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bollard::models::AuthResponse;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use shoal_images::registry::Login;

use super::ImageAccess;
use crate::http::body::Parsed;
use crate::http::error::ApiError;

/// Maximum size of a header with credentials.
const LOGIN_BYTES_MAX: usize = 64 << 10;

/// Registry credentials in the format that Docker clients send.
#[derive(Deserialize, serde::Serialize)]
pub(crate) struct DockerLogin {
    #[serde(default, alias = "Username")]
    username: Option<String>,
    #[serde(default, alias = "Password")]
    password: Option<String>,
    #[serde(default)]
    serveraddress: Option<String>,
    #[serde(default)]
    email: Option<String>,
    #[serde(default, alias = "IdentityToken")]
    identitytoken: Option<String>,
    #[serde(default)]
    registrytoken: Option<String>,
    #[serde(default)]
    auth: Option<String>,
}

impl DockerLogin {
    fn login(self) -> Result<Option<Login>, ApiError> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        if given(self.registrytoken).is_some() {
            let why = "registrytoken is not supported: log in with a password, an access token or an identity token";
            return Err(ApiError::BadRequest(why.to_owned()));
        }
        let of_user = |username| Login { username, password: self.password.unwrap_or_default() };
        Ok(given(self.identitytoken).map(Login::identity_token).or_else(|| given(self.username).map(of_user)))
    }
}

/// Returns the credentials in a request's `X-Registry-Auth` header, if there are any.
pub(crate) fn login(headers: &HeaderMap) -> Result<Option<Login>, ApiError> {
    decode::<DockerLogin>(headers, "X-Registry-Auth")?.map_or(Ok(None), DockerLogin::login)
}

/// Returns the credentials in a build's `X-Registry-Config` header, keyed by registry.
pub(super) fn logins(headers: &HeaderMap) -> Result<BTreeMap<String, Login>, ApiError> {
    let sent: BTreeMap<String, DockerLogin> = decode(headers, "X-Registry-Config")?.unwrap_or_default();

    // Clients send all their logins, so an unsupported login must not fail a build that does not need it. The
    // entries that end in `-token` belong to the Docker CLI's own session.
    let usable = sent.into_iter().filter(|(address, _)| !address.is_empty() && !address.ends_with("-token"));
    Ok(usable.filter_map(|(address, login)| Some((registry_of(&address), login.login().ok()??))).collect())
}

/// Returns the registry of a server address, as it appears in image names.
fn registry_of(address: &str) -> String {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    match address.split('/').next() {
        Some("" | "index.docker.io") | None => "docker.io".to_owned(),
        Some(registry) => registry.to_owned(),
    }
}

fn decode<T: DeserializeOwned>(headers: &HeaderMap, name: &str) -> Result<Option<T>, ApiError> {
    let wrong = || ApiError::BadRequest(format!("invalid {name}: expected a base64url-encoded JSON object"));
    let Some(value) = headers.get(name) else { return Ok(None) };

    // Some clients pad the base64 and some do not.
    let config = GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    let engine = GeneralPurpose::new(&URL_SAFE, config);
    let bytes = Some(value.as_bytes()).filter(|bytes| bytes.len() <= LOGIN_BYTES_MAX).ok_or_else(wrong)?;
    let bytes = engine.decode(bytes).map_err(|_| wrong())?;
    if bytes.is_empty() {
        return Ok(None);
    }

    serde_json::from_slice(&bytes).map_err(|_| wrong())
}

/// `POST /auth`: checks whether a registry accepts the credentials.
pub(crate) async fn check_login(
    State(node): State<ImageAccess>,
    Parsed(asked): Parsed<DockerLogin>,
) -> Result<Json<AuthResponse>, ApiError> {
    let registry = registry_of(asked.serveraddress.as_deref().unwrap_or_default());
    let login =
        asked.login()?.ok_or_else(|| ApiError::BadRequest("a user name and a password are required".to_owned()))?;
    node.sources.check_login(registry, login).await.map_err(ApiError::from)?;
    Ok(Json(AuthResponse { status: "Login Succeeded".to_owned(), identity_token: Some(String::new()) }))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn login_padding_is_optional() {
        let headers = |text: &str| HeaderMap::from_iter([("x-registry-auth".parse().unwrap(), text.parse().unwrap())]);
        // {"username":"a","password":"b"} and {}
        for text in ["eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ==", "eyJ1c2VybmFtZSI6ImEiLCJwYXNzd29yZCI6ImIifQ"] {
            let found = login(&headers(text)).unwrap().unwrap();
            assert_eq!((found.username.as_str(), found.password.as_str()), ("a", "b"));
        }
        assert_eq!(login(&headers("e30=")).unwrap(), None);
        assert_eq!(login(&HeaderMap::new()).unwrap(), None);

        for text in ["!", "AAAA", &"e".repeat(100_000)] {
            assert!(login(&headers(text)).is_err());
        }
    }

    #[test]
    fn accepts_identity_but_not_registry_tokens() {
        let login = |text: Value| serde_json::from_value::<DockerLogin>(text).unwrap().login();
        let token = login(json!({ "username": "a", "password": "", "identitytoken": "t" })).unwrap();
        assert_eq!(token, Some(Login::identity_token("t".to_owned())));
        let named = login(json!({ "username": "a", "password": "b", "identitytoken": "", "registrytoken": "" }));
        assert_eq!(named.unwrap().unwrap().username, "a");
        let refused = login(json!({ "username": "a", "registrytoken": "t" })).unwrap_err().to_string();
        assert!(refused.contains("registrytoken"), "{refused}");
    }

    #[test]
    fn build_logins_are_keyed_by_registry() {
        let sent = json!({ "https://index.docker.io/v1/": { "Username": "a" }, "b.test:5000": { "username": "b" } });
        let encoded = base64::engine::general_purpose::URL_SAFE.encode(sent.to_string());
        let headers = HeaderMap::from_iter([("x-registry-config".parse().unwrap(), encoded.parse().unwrap())]);

        let found = logins(&headers).unwrap();
        assert_eq!(found["docker.io"].username, "a");
        assert_eq!(found["b.test:5000"].username, "b");
    }
}
