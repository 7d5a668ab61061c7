//! The command that records which image a tag refers to.

use alloc::collections::BTreeSet;
use alloc::string::String;

use crate::control::Context;
use crate::intent::model::image_tag::{ImageTag, Origin};
use crate::io::{CommandError, Receipt};
use crate::limits::{IMAGE_BYTES_MAX, IMAGE_TAGS_MAX};

/// Writes a tag even if it is unchanged, so that it also wins over earlier writes that have not arrived yet.
pub(super) fn write(ctx: &mut Context, tag: &ImageTag) -> Result<Receipt, CommandError> {
    if !tag.is_bounded() {
        return Err(CommandError::TooManyObjects { what: "image name byte", max: IMAGE_BYTES_MAX });
    }

    let tags = ctx.intent.image_tags();
    if tags.get(&tag.reference).is_none()
        && tags.iter().len() >= IMAGE_TAGS_MAX
        && let Some(reference) = least_needed(ctx)
    {
        let entry = ctx.intent.remove_image_tag(ctx.now.wall_ms, &reference);
        ctx.publish(entry);
    }

    let entry = ctx.intent.write_image_tag(ctx.now.wall_ms, tag);
    ctx.publish(entry);
    Ok(Receipt::Done)
}

/// Returns the oldest tag that no node has, or else the oldest tag. The tags of the cluster's own images go last.
fn least_needed(ctx: &Context) -> Option<String> {
    let images = ctx.reports.iter().flat_map(|(_, report)| &report.images);
    let reported: BTreeSet<&str> = images.filter_map(|image| Some(image.split_once('@')?.0)).collect();

    let tags = ctx.intent.image_tags().iter();
    let oldest = tags.min_by_key(|recorded| {
        let is_own = recorded.tag.origin() == Origin::Cluster;
        (reported.contains(recorded.tag.reference.as_str()), is_own, recorded.stamp)
    })?;
    Some(oldest.tag.reference.clone())
}
