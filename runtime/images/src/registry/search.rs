//! Searches for repositories with `GET /v1/search`, which Docker Hub and some other registries serve.

use reqwest::{Method, RequestBuilder, StatusCode, Url};
use serde::{Deserialize, Deserializer, Serialize};

use super::{
    Login, RESOLVE_TIMEOUT, Registries, RegistryError,
    endpoint::Endpoint,
    redirect::{self, SendError, is_same_origin},
};

/// The host that serves Docker Hub's search.
const HUB_INDEX: &str = "index.docker.io";
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// A repository that matches a search. The fields have the same names in the Docker API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SearchResult {
    pub name: String,
    #[serde(deserialize_with = "text_or_null")]
    pub description: String,
    pub star_count: u64,
    pub is_official: bool,
    pub is_automated: bool,
}

#[derive(Deserialize)]
struct Page {
    results: Vec<SearchResult>,
}

fn text_or_null<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

impl Registries {
    /// Returns up to `limit` repositories. The term is `REGISTRY/TEXT`, or only the text for Docker Hub.
    ///
    /// # Errors
    /// Fails if the registry is unreachable, denies access or has no search API.
    pub async fn search(
        &self,
        term: &str,
        limit: usize,
        login: Option<&Login>,
    ) -> Result<Vec<SearchResult>, RegistryError> {
        let is_host = |host: &str| host.contains(['.', ':']) || host == "localhost";
        let (host, text) = term.split_once('/').filter(|(host, _)| is_host(host)).unwrap_or((HUB_INDEX, term));
        let endpoints = match host {
            "docker.io" | HUB_INDEX => vec![Endpoint::new(HUB_INDEX, true, true)],
            host if host.contains(['@', '?', '#', '\\']) => Vec::new(),
            host => Endpoint::of_registry(host, &self.config),
        };

        let mut result = Err(RegistryError::invalid_host(host));
        for endpoint in endpoints {
            result = self.search_at(&endpoint, text, limit, login).await;
            if !matches!(result, Err(RegistryError::Unreachable { .. })) {
                break;
            }
        }
        result
    }

    async fn search_at(
        &self,
        endpoint: &Endpoint,
        text: &str,
        limit: usize,
        login: Option<&Login>,
    ) -> Result<Vec<SearchResult>, RegistryError> {
        let host = endpoint.host.clone();
        let unreachable =
            |error: SendError| RegistryError::Unreachable { host: host.clone(), cause: error.to_string() };
        let query = [("q", text.to_owned()), ("n", limit.to_string())];
        let url = Url::parse_with_params(&format!("{}/v1/search", endpoint.base()), query)
            .map_err(|_| RegistryError::invalid_host(&host))?;

        let prepare = |request: RequestBuilder, _: &Method, hop: &Url| {
            let request = request.timeout(RESOLVE_TIMEOUT);
            match login.filter(|login| is_same_origin(hop, &url) && !login.is_identity_token()) {
                Some(login) => request.basic_auth(&login.username, Some(&login.password)),
                None => request,
            }
        };
        let http = self.http_for(endpoint).await?;
        let mut response = redirect::send(&http, Method::GET, url.clone(), prepare).await.map_err(unreachable)?;

        let mut document = Vec::new();
        while document.len() <= RESPONSE_BYTES_MAX
            && let Some(chunk) = response.chunk().await.map_err(|error| unreachable(error.into()))?
        {
            document.extend_from_slice(&chunk);
        }

        let what = "its search API".to_owned();
        match (response.status(), serde_json::from_slice::<Page>(&document)) {
            (StatusCode::OK, Ok(page)) => Ok(page.results.into_iter().take(limit).collect()),
            (StatusCode::OK | StatusCode::NOT_FOUND, _) => {
                Err(RegistryError::NotFound { host, what: "search API".to_owned() })
            }
            (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => {
                Err(RegistryError::Denied { host, what, detail: String::new() })
            }
            (status, _) => Err(RegistryError::Status { host, status: status.as_u16(), what, detail: String::new() }),
        }
    }
}
