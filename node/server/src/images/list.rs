//! Handles `GET /images/json`, which lists this node's images, newest first.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use bollard::models::ImageSummary;
use glob::Pattern;
use shoal_images::Reference;
use shoal_sys::readers;

use super::{ImageAccess, resolve, show};
use crate::http::error::ApiError;
use crate::http::filters::{Filters, in_map};
use crate::http::params::Params;

const FILTERS: &[&str] = &["reference", "dangling", "label", "before", "since", "until"];

/// `GET /images/json?filters`
pub(crate) async fn list(State(node): State<ImageAccess>, params: Params) -> Result<Json<Vec<ImageSummary>>, ApiError> {
    let filters = Filters::read(&params, FILTERS)?;
    filters.check_pattern_size("reference")?;
    filters.check("reference", |text| Pattern::new(text).is_ok())?;
    let dangling = filters.flag("dangling")?;
    let until_ms = filters.until_ms()?;

    let images = Arc::clone(&node.images);
    let listed = readers::PATTERNS.run(move |caller| {
        let mut all = images.list();
        let created = |filter| -> Result<Option<u64>, ApiError> {
            let digest = filters.values(filter).next().map(|name| resolve(&images, name)).transpose()?;
            Ok(all.iter().find(|image| Some(image.digest) == digest).map(show::created_ms))
        };

        let first_ms = created("since")?.map_or(0, |ms| ms + 1);
        let end_ms = created("before")?.unwrap_or(u64::MAX).min(until_ms);
        let times = first_ms..end_ms;

        all.retain_mut(|image| {
            if caller.has_left() {
                return false;
            }
            image.references.retain(|reference| filters.any("reference", |pattern| is_named(reference, pattern)));
            times.contains(&show::created_ms(image)) && filters.any("reference", |_| !image.references.is_empty())
        });

        all.sort_by_key(|image| (std::cmp::Reverse(show::created_ms(image)), image.config_digest));
        let chosen = all.into_iter().map(show::summary).filter(|image| {
            dangling.is_none_or(|dangling| dangling == image.repo_tags.is_empty())
                && filters.labels("label", in_map(&image.labels))
        });
        Ok(chosen.collect())
    });

    listed.await.map_err(|error| ApiError::internal(&error))?.map(Json)
}

/// Returns `true` if `pattern` is the fully qualified reference, or a glob that matches it with or without its tag.
fn is_named(reference: &Reference, pattern: &str) -> bool {
    [reference.to_string(), reference.familiar_name()].iter().any(|name| matches_glob(name, pattern))
        || pattern.parse::<Reference>().is_ok_and(|whole| whole == *reference)
}

/// Matches each path segment on its own. Across slashes, `glob` backtracks for an exponential time.
fn matches_glob(name: &str, pattern: &str) -> bool {
    let mut segments = name.split('/').zip(pattern.split('/'));
    name.split('/').count() == pattern.split('/').count()
        && segments.all(|(name, pattern)| Pattern::new(pattern).is_ok_and(|pattern| pattern.matches(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcards_stay_in_their_segment() {
        let name = format!("{}/app:1", "a".repeat(100));
        assert!(matches_glob(&name, "a*/*:?"));
        assert!(!matches_glob(&name, "*"));
        assert!(!matches_glob(&name, &format!("{}x/*", "*?".repeat(40))));
    }
}
