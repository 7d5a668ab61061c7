//! Handles `GET /images/search`, which searches Docker Hub or another registry for repositories.

use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use shoal_engine::images::sources::api_error;
use shoal_images::registry::SearchResult;

use super::ImageAccess;
use crate::http::error::ApiError;
use crate::http::filters::Filters;
use crate::http::params::Params;

const LIMIT_DEFAULT: usize = 25;
const LIMIT_MAX: usize = 100;

/// `GET /images/search?term&limit&filters`
pub(super) async fn search(
    State(node): State<ImageAccess>,
    params: Params,
    headers: HeaderMap,
) -> Result<Json<Vec<SearchResult>>, ApiError> {
    let term = params.text("term").filter(|term| !term.contains("://"));
    let term = term.ok_or_else(|| ApiError::BadRequest("term must be TEXT or REGISTRY/TEXT".to_owned()))?;
    let limit = match params.text("limit").map(str::parse) {
        None | Some(Ok(0)) => LIMIT_DEFAULT,
        Some(Ok(limit @ 1..=LIMIT_MAX)) => limit,
        Some(_) => return Err(ApiError::BadRequest(format!("limit must be between 1 and {LIMIT_MAX}"))),
    };

    let filters = Filters::read(&params, &["is-automated", "is-official", "stars"])?;
    filters.check("stars", |stars| stars.parse::<u64>().is_ok())?;
    let stars_min: u64 = filters.values("stars").filter_map(|stars| stars.parse().ok()).max().unwrap_or(0);
    let is_official = filters.flag("is-official")?;
    let is_automated = filters.flag("is-automated")?;

    let login = super::login(&headers)?;
    let found = node.sources.registries().search(term, limit, login.as_ref()).await;
    let mut results = found.map_err(|error| api_error(&error))?;
    results.retain(|result| {
        result.star_count >= stars_min
            && is_official.is_none_or(|wanted| wanted == result.is_official)
            && is_automated.is_none_or(|wanted| wanted == result.is_automated)
    });
    Ok(Json(results))
}
