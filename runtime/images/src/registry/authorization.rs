//! Parses a registry's authentication challenge and requests tokens.
//!
//! The challenge comes from the rejected request instead of from `/v2/`, because some registries require a login only
//! for certain repositories. `/v2/` is asked only if a request is refused without a challenge.
//!
//! See RFC 7235, and "Token Authentication" and "OAuth2 Token Authentication" in the Distribution documentation.

use http_auth::ChallengeParser;
use reqwest::{
    Client, Method, RequestBuilder, Response, Url,
    header::{HeaderMap, WWW_AUTHENTICATE},
};
use serde::Deserialize;

use super::{
    credentials::Login,
    redirect::{self, SendError},
};

/// The OAuth2 client ID that is sent to token services.
const CLIENT_ID: &str = "shoal";

/// The credentials that are sent with each request to the registry.
#[derive(Clone)]
pub(super) enum Authorization {
    None,
    Basic(Login),
    Bearer(String),
}

impl Authorization {
    /// Adds the `Authorization` header to a request.
    pub(super) fn add_to(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Self::None => request,
            Self::Basic(login) => request.basic_auth(&login.username, Some(&login.password)),
            Self::Bearer(token) => request.bearer_auth(token),
        }
    }
}

/// The authentication scheme that a server requests in a 401 response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    /// The server wants a user name and password.
    Basic,
    /// The server wants a token from this service.
    Bearer(TokenService),
}

/// A service that issues tokens for a registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TokenService {
    pub(super) url: Url,
    service: Option<String>,
    scope: Option<String>,
}

/// The response of a token service, which uses one or both of the fields.
#[derive(Deserialize)]
struct TokenDocument {
    token: Option<String>,
    access_token: Option<String>,
}

impl Challenge {
    /// Returns the challenge in a response's headers. Bearer is preferred if the server also offers Basic.
    pub(super) fn parse(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let mut found = None;
        for challenge in values.flat_map(|value| ChallengeParser::new(value).map_while(Result::ok)) {
            let parameter = |name: &str| {
                let mut parameters = challenge.params.iter();
                parameters.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.to_unescaped())
            };

            if challenge.scheme.eq_ignore_ascii_case("basic") {
                found = Some(Self::Basic);
            } else if challenge.scheme.eq_ignore_ascii_case("bearer")
                && let Some(url) =
                    parameter("realm").and_then(|realm| realm.parse().ok()).map(redirect::without_user_info)
            {
                return Some(Self::Bearer(TokenService {
                    url,
                    service: parameter("service"),
                    scope: parameter("scope"),
                }));
            }
        }
        found
    }

    /// Removes the scope. A challenge from `/v2/` is not about any repository, so its scope can only be an example.
    pub(super) fn without_scope(self) -> Self {
        match self {
            Self::Basic => Self::Basic,
            Self::Bearer(service) => Self::Bearer(TokenService { scope: None, ..service }),
        }
    }
}

impl TokenService {
    /// Replaces the scope, so that one token covers all requests of a push.
    pub(super) fn for_push(self, repository: &str) -> Self {
        Self { scope: Some(format!("repository:{repository}:pull,push")), ..self }
    }

    /// Requests a token for the scope in the challenge, or else for pulling `repository`. A token without a scope
    /// only proves that the login is valid.
    ///
    /// The login is sent only to the origin of the token service. Redirects to other origins are followed anonymously.
    pub(super) async fn request(
        &self,
        http: &Client,
        repository: &str,
        login: Option<&Login>,
    ) -> Result<Response, SendError> {
        let pull_scope = (!repository.is_empty()).then(|| format!("repository:{repository}:pull"));
        let mut parameters = Vec::new();
        if let Some(service) = &self.service {
            parameters.push(("service", service.as_str()));
        }
        if let Some(scope) = self.scope.as_ref().or(pull_scope.as_ref()) {
            parameters.push(("scope", scope.as_str()));
        }

        match login {
            Some(login) if login.is_identity_token() => self.post(http, &parameters, &login.password).await,
            _ => self.get(http, &parameters, login).await,
        }
    }

    /// Requests a token anonymously or with a user name and password.
    async fn get(
        &self,
        http: &Client,
        parameters: &[(&str, &str)],
        login: Option<&Login>,
    ) -> Result<Response, SendError> {
        let mut url = self.url.clone();
        for &(name, value) in parameters {
            if name == "scope" {
                // A challenge separates scopes with spaces, but a query has one parameter for each scope.
                url.query_pairs_mut().extend_pairs(value.split_whitespace().map(|scope| (name, scope)));
            } else {
                url.query_pairs_mut().append_pair(name, value);
            }
        }

        let prepare = |request: RequestBuilder, _: &Method, url: &Url| match login {
            Some(login) if redirect::is_same_origin(url, &self.url) => {
                request.basic_auth(&login.username, Some(&login.password))
            }
            _ => request,
        };
        redirect::send(http, Method::GET, url, prepare).await
    }

    /// Exchanges an identity token, which OAuth2 calls a refresh token, for an access token.
    async fn post(
        &self,
        http: &Client,
        parameters: &[(&str, &str)],
        identity_token: &str,
    ) -> Result<Response, SendError> {
        let prepare = |request: RequestBuilder, method: &Method, url: &Url| {
            if method != Method::POST {
                return request;
            }

            let mut form = parameters.to_vec();
            form.extend([("grant_type", "refresh_token"), ("client_id", CLIENT_ID)]);
            if redirect::is_same_origin(url, &self.url) {
                form.push(("refresh_token", identity_token));
            }
            request.form(&form)
        };
        redirect::send(http, Method::POST, self.url.clone(), prepare).await
    }
}

/// Extracts the token from a token service's response.
pub(super) fn parse_token(document: &[u8]) -> Option<String> {
    let document: TokenDocument = serde_json::from_slice(document).ok()?;
    [document.token, document.access_token].into_iter().flatten().find(|token| !token.is_empty())
}

#[cfg(test)]
mod tests {
    use reqwest::header::HeaderValue;

    use super::*;

    fn challenge(values: &[&'static str]) -> Option<Challenge> {
        let values = values.iter().map(|value| (WWW_AUTHENTICATE, HeaderValue::from_static(value)));
        Challenge::parse(&values.collect())
    }

    #[test]
    fn bearer_is_preferred_over_basic() {
        let bearer = r#"Bearer realm="https://auth.example.org/token",service="a, b",scope="repository:x:pull,push""#;
        let service = TokenService {
            url: "https://auth.example.org/token".parse().unwrap(),
            service: Some("a, b".to_owned()),
            scope: Some("repository:x:pull,push".to_owned()),
        };

        for values in [&[bearer][..], &[r#"Basic realm="x""#, bearer], &[bearer, r#"Basic realm="x""#]] {
            assert_eq!(challenge(values), Some(Challenge::Bearer(service.clone())), "{values:?}");
        }
        assert_eq!(challenge(&[r#"Negotiate, basic realm="x""#]), Some(Challenge::Basic));
        assert_eq!(challenge(&[r#"Bearer realm="not a URL""#]), None);
        assert_eq!(challenge(&[]), None);
    }

    #[test]
    fn empty_token_field_is_skipped() {
        for document in [r#"{"token":"","access_token":"a"}"#, r#"{"token":"a","access_token":""}"#] {
            assert_eq!(parse_token(document.as_bytes()).as_deref(), Some("a"), "{document}");
        }
        assert_eq!(parse_token(br#"{"token":""}"#), None);
    }
}
