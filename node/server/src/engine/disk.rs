//! Handles `/system/df`, which reports the disk usage of this node's images, containers and volumes.
//!
//! Image sizes are the compressed sizes on disk. The total counts each shared layer once.

mod totals;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use axum::Json;
use axum::extract::State;
use bollard::models::{BuildCache, ImageSummary, VolumeUsageData};
use serde::Serialize;
use shoal_api::volumes::ShownVolume;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::container::description::Summary;
use shoal_engine::container::signed;
use shoal_images::disk::tree_bytes_until;
use shoal_images::{Digest, Image};
use shoal_operations::volumes::{VolumeAccess, anonymous};
use shoal_sys::readers::{self, Caller};

use self::totals::Totals;
use super::{ContainerAccess, containers, volumes};
use crate::http::error::ApiError;
use crate::http::json::SortedJson;
use crate::http::params::Params;
use crate::http::version::ApiVersion;
use crate::images::{self, ImageAccess};

/// The response of `GET /system/df`. A kind that the client did not request is `null`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DiskUsage {
    layers_size: u64,
    images: Option<Vec<ImageUsage>>,
    containers: Option<Vec<Summary>>,
    volumes: Option<Vec<VolumeUsage>>,
    build_cache: Option<Vec<BuildCache>>,
    #[serde(flatten)]
    totals: Totals,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ImageUsage {
    #[serde(flatten)]
    summary: ImageSummary,
    /// Older clients look for the size here.
    virtual_size: i64,
}

#[derive(Clone, Serialize)]
#[serde(rename_all = "PascalCase")]
struct VolumeUsage {
    #[serde(flatten)]
    volume: ShownVolume,
    usage_data: VolumeUsageData,
}

/// `GET /images/json`. Since API 1.51, it counts the containers of each image.
pub(crate) async fn list_images(
    image_access: State<ImageAccess>,
    State(container_access): State<ContainerAccess>,
    version: ApiVersion,
    params: Params,
) -> Result<Json<Vec<ImageSummary>>, ApiError> {
    let Json(mut images) = images::list(image_access, params).await?;
    if version >= ApiVersion(1, 51) {
        let containers = containers::summaries(&container_access, &Params::with("all", "1"), false).await?;
        let users = count_users(&containers);
        for image in &mut images {
            image.containers = users.get(image.id.as_str()).copied().unwrap_or_default();
        }
    }
    Ok(Json(images))
}

/// Returns the number of containers for each image ID.
fn count_users(containers: &[Summary]) -> HashMap<&str, i64> {
    let mut users = HashMap::new();
    for id in containers.iter().filter_map(|one| one.container.image_id.as_deref()) {
        *users.entry(id).or_default() += 1;
    }
    users
}

/// `GET /system/df?type=KIND&verbose`
pub(crate) async fn usage(
    State(image_access): State<ImageAccess>,
    State(container_access): State<ContainerAccess>,
    State(volume_access): State<VolumeAccess>,
    params: Params,
) -> Result<SortedJson<DiskUsage>, ApiError> {
    const KINDS: [&str; 4] = ["image", "container", "volume", "build-cache"];
    if let Some(kind) = params.all("type").find(|kind| !KINDS.contains(kind)) {
        return Err(ApiError::BadRequest(format!("unknown object type: {}", crate::http::error::abbreviate(kind))));
    }

    let [image, container, volume, cache] =
        KINDS.map(|kind| params.text("type").is_none() || params.all("type").any(|asked| asked == kind));
    let Json(images) = images::list(State(image_access.clone()), Params::default()).await?;
    let containers = containers::summaries(&container_access, &Params::with("all", "1"), container).await?;
    let Json(volumes) = volumes::list(State(volume_access.clone()), Params::default()).await?;

    let counted = readers::SIZES.run(move |caller| {
        let (layers_bytes, images) = image.then(|| of_images(&image_access, images, &containers)).unzip();
        let usage = DiskUsage {
            layers_size: layers_bytes.unwrap_or_default(),
            images,
            containers: container.then_some(containers),
            volumes: volume.then(|| of_volumes(&volume_access, volumes.volumes, caller)),
            build_cache: cache.then(|| images::build_cache(&image_access.images)),
            totals: Totals::default(),
        };
        DiskUsage { totals: Totals::of(&usage, params.flag("verbose")), ..usage }
    });

    counted.await.map(SortedJson).map_err(|error| ApiError::internal(&error))
}

/// Returns the total size of all images, and each image with its shared size and container count.
fn of_images(node: &ImageAccess, shown: Vec<ImageSummary>, containers: &[Summary]) -> (u64, Vec<ImageUsage>) {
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
    let users = count_users(containers);
    let shown = images.into_iter().map(|(image, mut summary)| {
        summary.shared_size = signed(shared(&image));
        summary.containers = users.get(summary.id.as_str()).copied().unwrap_or_default();
        ImageUsage { virtual_size: summary.size, summary }
    });

    (alone + common, shown.collect())
}

fn of_volumes(node: &VolumeAccess, shown: Vec<ShownVolume>, caller: &Caller) -> Vec<VolumeUsage> {
    let views = node.cluster.views();

    // Only the services with templates in their volume names have to be compared with each volume.
    let mut templated: Vec<&ServiceSpec> = Vec::new();
    let mut mounted: BTreeMap<&VolumeName, usize> = BTreeMap::new();
    for spec in views.services.iter().map(|service| &service.spec) {
        if spec.task.container.volume_templates.is_empty() {
            for name in BTreeSet::from_iter(spec.task.container.volumes()) {
                *mounted.entry(name).or_default() += 1;
            }
        } else {
            templated.push(spec);
        }
    }

    let users = |name: VolumeName| {
        let by_template = templated.iter().filter(|spec| spec.mounts_volume(&name)).count();
        let by_slot = usize::from(anonymous::kept_for(&views, &name, node.cluster.about.id).is_some());
        mounted.get(&name).copied().unwrap_or_default() + by_template + by_slot + node.volumes.references.count(&name)
    };
    let counted = shown.into_iter().map(|shown| {
        let size = signed(tree_bytes_until(Path::new(&shown.mountpoint), || caller.has_left()));
        let ref_count = signed(VolumeName::new(&shown.name).map_or(0, users));
        VolumeUsage { volume: shown, usage_data: VolumeUsageData { size, ref_count } }
    });

    counted.collect()
}
