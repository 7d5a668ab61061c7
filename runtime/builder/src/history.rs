//! Completes the history of images that were created by tools which record none.

use oci_spec::image::History;
use shoal_images::Image;

const UNKNOWN_TIME: &str = "1970-01-01T00:00:00Z";

/// Returns an image's history with exactly one entry for each layer, and with a time in every entry.
pub fn completed(image: &Image) -> Vec<History> {
    let mut history = image.config.history().clone().unwrap_or_default();
    let mut missing = image.layers.len();
    for entry in history.iter_mut().filter(|entry| entry.empty_layer() != Some(true)) {
        if missing == 0 {
            entry.set_empty_layer(Some(true));
        }
        missing = missing.saturating_sub(1);
    }
    history.resize(history.len() + missing, History::default());

    let created = image.config.created().as_deref().unwrap_or(UNKNOWN_TIME);
    for entry in history.iter_mut().filter(|entry| entry.created().is_none()) {
        entry.set_created(Some(created.to_owned()));
    }
    history
}
