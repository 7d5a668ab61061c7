//! The stylesheet, the script and the icon, which are part of the binary.

use std::sync::LazyLock;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use shoal_cluster::hash;

/// The name, the content type and the contents of each file.
const FILES: [(&str, &str, &str); 3] = [
    ("app.js", "text/javascript; charset=utf-8", include_str!("../assets/app.js")),
    ("icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
    ("style.css", "text/css; charset=utf-8", include_str!("../assets/style.css")),
];

/// A hash of all files. It is part of their URLs, and an open page reloads itself when the hash changes.
pub(crate) static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{:016x}", hash::rank64("assets", &FILES.map(|(_, _, text)| text.as_bytes()))));

pub(crate) fn get(name: &str) -> Option<Response> {
    let (_, content_type, text) = FILES.into_iter().find(|(known, ..)| *known == name)?;
    let headers = [(header::CONTENT_TYPE, content_type), (header::CACHE_CONTROL, "max-age=86400")];
    Some((headers, text).into_response())
}
