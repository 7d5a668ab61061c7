//! Handles `/system/df`, which reports the disk usage of this node's images, containers and volumes.
//!
//! Image sizes are the compressed sizes on disk. The total counts each shared layer once.

use std::collections::HashMap;
use std::path::Path;

use axum::Json;
use axum::extract::State;
use bollard::models::ImageSummary;
use serde_json::{Value, json};
use shoal_api::volumes::ShownVolume;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::container::description::Summary;
use shoal_images::disk::tree_bytes;
use shoal_images::{Digest, Image};
use shoal_operations::volumes::VolumeAccess;

use super::{ContainerAccess, containers, volumes};
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::trace;
use crate::images::{self, ImageAccess};

/// `GET /system/df?type=KIND`
pub(crate) async fn usage(
    State(image_access): State<ImageAccess>,
    State(container_access): State<ContainerAccess>,
    State(volume_access): State<VolumeAccess>,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    const KINDS: [&str; 4] = ["image", "container", "volume", "build-cache"];
    if let Some(kind) = params.all("type").find(|kind| !KINDS.contains(kind)) {
        return Err(ApiError::BadRequest(format!("unknown object type: {}", crate::http::error::abbreviate(kind))));
    }

    let [image, container, volume, cache] =
        KINDS.map(|kind| params.text("type").is_none() || params.all("type").any(|asked| asked == kind));
    let Json(images) = images::list(State(image_access.clone()), Params::default()).await?;
    let containers = containers::summaries(&container_access, &Params::with("all", "1"), container).await?;
    let Json(volumes) = volumes::list(State(volume_access.clone()), Params::default()).await?;

    let counted = trace::spawn_blocking(move || {
        let (layers_bytes, images) = image.then(|| of_images(&image_access, images, &containers)).unzip();
        json!({
            "LayersSize": layers_bytes.unwrap_or_default(),
            "Images": images,
            "Containers": container.then_some(containers),
            "Volumes": volume.then(|| of_volumes(&volume_access, volumes.volumes)),
            "BuildCache": cache.then(|| images::build_cache(&image_access.images)),
        })
    });

    counted.await.map(Json).map_err(|error| ApiError::internal(&error))
}

/// Returns the total size of all images, and each image with its shared size and container count.
fn of_images(node: &ImageAccess, shown: Vec<ImageSummary>, containers: &[Summary]) -> (u64, Vec<Value>) {
    let found = |shown: &ImageSummary| node.images.image(&node.images.resolve(&shown.id)?).ok();
    let images: Vec<(Image, ImageSummary)> =
        shown.into_iter().filter_map(|shown| Some((found(&shown)?, shown))).collect();

    // Maps each layer to its size and the number of images that use it.
    let mut layers: HashMap<Digest, (u64, usize)> = HashMap::new();
    for (image, _) in &images {
        let own: HashMap<_, _> = image.layers.iter().map(|layer| (layer.blob.digest, layer.blob.size_bytes)).collect();
        for (digest, bytes) in own {
            let (_, image_count) = layers.entry(digest).or_insert((bytes, 0));
            *image_count += 1;
        }
    }

    let shared = |image: &Image| -> u64 {
        let blobs = image.layers.iter().map(|layer| &layer.blob);
        blobs.filter(|blob| layers[&blob.digest].1 > 1).map(|blob| blob.size_bytes).sum()
    };

    let alone: u64 = images.iter().map(|(image, _)| image.size_bytes - shared(image)).sum();
    let common: u64 = layers.values().filter(|(_, images)| *images > 1).map(|(bytes, _)| bytes).sum();
    let shown = images.iter().map(|(image, shown)| {
        let mut value = json!(shown);
        value["SharedSize"] = shared(image).into();
        value["Containers"] =
            containers.iter().filter(|one| one.container.image_id.as_ref() == Some(&shown.id)).count().into();
        // Older clients look for the size here.
        value["VirtualSize"] = value["Size"].clone();
        value
    });

    (alone + common, shown.collect())
}

fn of_volumes(node: &VolumeAccess, shown: Vec<ShownVolume>) -> Vec<Value> {
    let views = node.cluster.views();
    let counted = shown.into_iter().map(|shown| {
        let services = views.services.iter().map(|service| &service.spec);
        let name = VolumeName::new(&shown.name);
        let mounts = |spec: &&ServiceSpec| name.as_ref().is_ok_and(|name| spec.mounts_volume(name));
        let containers = name.as_ref().map_or(0, |name| node.volumes.references.count(name));

        let mut value = json!(shown);
        value["UsageData"] = json!({
            "Size": tree_bytes(Path::new(&shown.mountpoint)),
            "RefCount": services.filter(mounts).count() + containers,
        });
        value
    });

    counted.collect()
}
