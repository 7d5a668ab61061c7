//! Selects the image for this machine from a multi-platform index.
//!
//! See "Image Index" in the OCI image specification.

use oci_spec::image::{Arch, Descriptor as OciDescriptor, ImageIndex, Os};
use serde::Deserialize;

use super::document::{DocumentError, parse_json};

/// The annotation that marks attestations, which BuildKit adds to an index next to the images.
const ANNOTATION_REFERENCE_TYPE: &str = "vnd.docker.reference.type";
/// The OCI and Docker media types for an image configuration.
const IMAGE_CONFIG_TYPES: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];
/// Maximum number of platforms to list in a message.
const LISTED_MAX: usize = 20;

/// Distinguishes an index from a manifest by structure, because the media type is optional in both.
#[derive(Deserialize)]
struct Shape {
    manifests: Option<serde::de::IgnoredAny>,
}

/// Returns `true` if a document is an index of manifests, `false` if it is a manifest.
pub(super) fn is_index(document: &[u8]) -> Result<bool, DocumentError> {
    Ok(parse_json::<Shape>("manifest", document)?.manifests.is_some())
}

/// Returns the best image for this machine. The baseline variant of the architecture is preferred, then the first
/// other variant that the CPU supports (`linux/amd64/v3`), and then images without a platform.
pub(super) fn choose(index: &ImageIndex) -> Option<&OciDescriptor> {
    choose_for(index, amd64_level())
}

fn choose_for(index: &ImageIndex, amd64_level: u8) -> Option<&OciDescriptor> {
    let is_usable = |part: &&OciDescriptor| is_image(part) && fits(part) && required_amd64_level(part) <= amd64_level;
    let images = || index.manifests().iter().filter(is_usable);
    images()
        .find(|part| is_baseline_variant(part))
        .or_else(|| images().find(|part| part.platform().is_some()))
        .or_else(|| images().next())
}

/// Returns the microarchitecture level that an amd64 image needs, such as 3 for the variant `v3`, or else 1.
fn required_amd64_level(descriptor: &OciDescriptor) -> u8 {
    let platform = descriptor.platform().as_ref().filter(|platform| *platform.architecture() == Arch::Amd64);
    platform.and_then(|platform| platform.variant().as_ref()?.strip_prefix('v')?.parse().ok()).unwrap_or(1)
}

/// Returns the CPU's microarchitecture level, as defined in the x86-64 psABI.
#[cfg(target_arch = "x86_64")]
fn amd64_level() -> u8 {
    macro_rules! has {
        ($($feature:tt),+) => { $(std::arch::is_x86_feature_detected!($feature))&&+ };
    }

    let levels = [
        has!("cmpxchg16b", "popcnt", "sse3", "ssse3", "sse4.1", "sse4.2"),
        has!("avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "lzcnt", "movbe"),
        has!("avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"),
    ];
    1 + levels.into_iter().take_while(|is_supported| *is_supported).count() as u8
}

#[cfg(not(target_arch = "x86_64"))]
fn amd64_level() -> u8 {
    1
}

/// Returns `true` for a container image, and `false` for attestations, signatures and other artifacts.
///
/// If a manifest has no artifact type, its index entry may use the media type of the configuration instead. Such an
/// entry is an image. See `artifactType` under "Descriptor" in the OCI image specification.
pub(super) fn is_image(descriptor: &OciDescriptor) -> bool {
    let artifact_type = descriptor.artifact_type().as_ref().map_or_default(ToString::to_string);
    annotation(descriptor, ANNOTATION_REFERENCE_TYPE).is_none()
        && (artifact_type.is_empty() || IMAGE_CONFIG_TYPES.contains(&artifact_type.as_str()))
}

fn is_baseline_variant(descriptor: &OciDescriptor) -> bool {
    let Some(platform) = descriptor.platform() else { return false };
    match (platform.architecture(), platform.variant().as_deref().unwrap_or_default()) {
        (_, "") | (Arch::Amd64, "v1") | (Arch::ARM64, "v8") => true,
        (_, _) => false,
    }
}

/// Returns `true` if an image can run on this machine. A descriptor without a platform matches every machine.
pub(super) fn fits(descriptor: &OciDescriptor) -> bool {
    let platform = descriptor.platform().as_ref();
    platform.is_none_or(|platform| *platform.architecture() == Arch::default() && *platform.os() == Os::Linux)
}

/// Returns this machine's platform in Docker's notation, such as `linux/arm64` or `linux/amd64/v3`.
pub(super) fn host() -> String {
    match amd64_level() {
        1 => format!("{}/{}", Os::Linux, Arch::default()),
        level => format!("{}/{}/v{level}", Os::Linux, Arch::default()),
    }
}

/// Formats a descriptor's platform for a message. Returns `None` for artifacts and for images without a platform.
pub(super) fn shown(descriptor: &OciDescriptor) -> Option<String> {
    let platform = descriptor.platform().as_ref().filter(|_| is_image(descriptor))?;
    let variant = platform.variant().as_ref().map_or_default(|variant| format!("/{variant}"));
    let name = format!("{}/{}{variant}", platform.os(), platform.architecture());
    // The name is untrusted, and clients print error messages with their line breaks.
    Some(name.chars().take(60).flat_map(char::escape_debug).collect())
}

/// Formats platforms as a sorted, comma-separated list without duplicates.
pub(super) fn listed(mut platforms: Vec<String>) -> String {
    platforms.sort();
    platforms.dedup();
    platforms.truncate(LISTED_MAX);
    platforms.join(", ")
}

pub(super) fn annotation<'a>(descriptor: &'a OciDescriptor, key: &str) -> Option<&'a str> {
    descriptor.annotations().as_ref()?.get(key).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn chosen(manifests: &Value) -> Option<u64> {
        chosen_for(manifests, 4)
    }

    fn chosen_for(manifests: &Value, amd64_level: u8) -> Option<u64> {
        let index: ImageIndex = serde_json::from_value(json!({ "schemaVersion": 2, "manifests": manifests })).unwrap();
        choose_for(&index, amd64_level).map(OciDescriptor::size)
    }

    /// Builds an index entry. The tests identify entries by their size.
    fn entry(size: u64, variant: Option<&str>, more: &Value) -> Value {
        let mut entry = json!({
            "mediaType": "application/vnd.oci.image.manifest.v1+json", "size": size,
            "digest": format!("sha256:{}", "0".repeat(64)),
            "platform": { "os": "linux", "architecture": Arch::default(), "variant": variant },
        });
        entry.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        entry
    }

    /// Chainguard's images, among others, set `artifactType` on their image entries.
    #[test]
    fn artifact_type_can_mark_an_image() {
        let signature = entry(1, None, &json!({ "artifactType": "application/vnd.dev.cosign.artifact.sig.v1+json" }));
        for kind in IMAGE_CONFIG_TYPES {
            let image = entry(2, None, &json!({ "artifactType": kind }));
            assert_eq!(chosen(&json!([signature, image])), Some(2), "{kind}");
        }

        let attestation =
            entry(1, None, &json!({ "annotations": { ANNOTATION_REFERENCE_TYPE: "attestation-manifest" } }));
        assert_eq!(chosen(&json!([signature, attestation])), None);
    }

    #[test]
    fn platform_name_is_escaped() {
        let descriptor = serde_json::from_value(entry(1, Some("\x1b[31m\nFAKE"), &json!({}))).unwrap();
        let name = shown(&descriptor).unwrap();
        assert!(name.ends_with(r"/\u{1b}[31m\nFAKE"), "{name}");
    }

    #[test]
    fn baseline_variant_is_preferred() {
        let newer = entry(3, Some("v3"), &json!({}));
        let baseline = entry(1, None, &json!({}));

        assert_eq!(chosen(&json!([newer, baseline])), Some(1));
        assert_eq!(chosen(&json!([newer])), Some(3));
    }

    #[cfg(target_arch = "x86_64")]
    #[test]
    fn variant_must_match_the_cpu() {
        let variants = json!([entry(4, Some("v4"), &json!({})), entry(2, Some("v2"), &json!({}))]);
        assert_eq!([1, 2, 3, 4].map(|level| chosen_for(&variants, level)), [None, Some(2), Some(2), Some(4)]);
    }
}
