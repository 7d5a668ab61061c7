//! Devices of the Container Device Interface (CDI), such as GPUs, which nodes announce and services share.
//!
//! A task that needs a device for itself reserves a [generic resource](super::generic) instead. See
//! `docs/internals/engine.md#gpus-and-other-cdi-devices`.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use core::fmt;

use super::TaskSpec;

/// The container label with a comma-separated list of devices. Each is a host path or a [`DeviceName`].
pub const DEVICES_LABEL: &str = "shoal.devices";
/// The container label that limits a task's GPUs to one vendor, such as `nvidia`.
pub const VENDOR_LABEL: &str = "shoal.gpu-vendor";
/// The prefix of the engine labels that list the names of a node's devices. The kind follows it.
pub const LABEL_PREFIX: &str = "shoal.device.";
/// Replaces the names of a kind if they do not fit into the engine labels. The node may then have any name.
pub const UNLISTED: &str = "*";
/// The class of GPUs. It is also the kind that matches the GPUs of any vendor, and the kind of their generic resource.
pub const GPU: &str = "gpu";
/// The name that stands for all GPUs of a node.
pub const ALL: &str = "all";

/// The maximum length of a [`DeviceName`]. CDI allows 253 bytes for the vendor and 63 for the class.
const NAME_BYTES_MAX: usize = 512;

/// A CDI device such as `nvidia.com/gpu=0`, or a GPU of any vendor such as `gpu=0` or `gpu=all`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeviceName {
    /// `VENDOR/CLASS`, or [`GPU`]. Placement also uses the result of [`vendor_kind`].
    pub kind: String,
    pub name: String,
}

impl DeviceName {
    /// Parses `KIND=NAME`. Returns `None` for any other text, such as the path of a device.
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, name) = text.split_once('=')?;
        let is_kind = kind == GPU
            || kind.split_once('/').is_some_and(|(vendor, class)| {
                [vendor, class].iter().all(|part| is_word(part, b"_-.") && part.as_bytes()[0].is_ascii_alphabetic())
            });

        let is_valid = is_kind && is_word(name, b"_-.:") && text.len() <= NAME_BYTES_MAX;
        is_valid.then(|| Self { kind: kind.to_string(), name: name.to_string() })
    }

    /// Returns `true` if this is `gpu=all`, which does not depend on a vendor's device named `all`.
    pub fn is_all_gpus(&self) -> bool {
        (self.kind == GPU || vendor_in(&self.kind).is_some()) && self.name == ALL
    }

    /// Returns `true` if this name selects the device with the given `VENDOR/CLASS` and name.
    pub fn selects(&self, kind: &str, name: &str) -> bool {
        self.selects_kind(kind) && (self.name == name || self.is_all_gpus())
    }

    fn selects_kind(&self, kind: &str) -> bool {
        let is_any_gpu = self.kind == GPU || vendor_in(&self.kind) == Some(vendor_of(kind));
        self.kind == kind || (is_any_gpu && is_gpu(kind))
    }

    /// Returns `true` if a node with these engine labels announces the device.
    pub fn is_announced(&self, labels: &BTreeMap<String, String>) -> bool {
        announced(labels).any(|(kind, name)| self.selects(kind, name) || (name == UNLISTED && self.selects_kind(kind)))
    }
}

impl fmt::Display for DeviceName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.kind, self.name)
    }
}

/// Returns `true` if a text consists of letters and digits, with the given punctuation between them.
fn is_word(text: &str, punctuation: &[u8]) -> bool {
    let bytes = text.as_bytes();
    [bytes.first(), bytes.last()].iter().all(|end| end.is_some_and(u8::is_ascii_alphanumeric))
        && bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(byte))
}

/// Returns `true` if the devices of a `VENDOR/CLASS` are GPUs.
pub fn is_gpu(kind: &str) -> bool {
    kind.split_once('/').is_some_and(|(_, class)| class == GPU)
}

/// Returns the short name of the vendor in a `VENDOR/CLASS`, such as `nvidia` for `nvidia.com/gpu`.
pub fn vendor_of(kind: &str) -> &str {
    kind.split(['.', '/']).next().unwrap_or(kind)
}

/// Returns the kind that stands for the GPUs of one vendor, such as `nvidia gpu`. Specs cannot contain such a kind.
pub fn vendor_kind(vendor: &str) -> String {
    alloc::format!("{vendor} {GPU}")
}

/// Returns the vendor in a result of [`vendor_kind`], or `None` for any other kind.
pub fn vendor_in(kind: &str) -> Option<&str> {
    kind.strip_suffix(GPU)?.strip_suffix(' ')
}

/// Returns the kind and the name of each device that a node lists in its engine labels.
pub fn announced(labels: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    let kinds = labels.iter().filter_map(|(key, names)| Some((key.strip_prefix(LABEL_PREFIX)?, names)));
    kinds.flat_map(|(kind, names)| names.split(',').map(move |name| (kind, name)))
}

impl TaskSpec {
    /// Returns the CDI devices that the task may share with other tasks.
    pub fn shared_devices(&self) -> BTreeSet<DeviceName> {
        let listed = self.labels.get(DEVICES_LABEL).into_iter().flat_map(|list| list.split(','));
        listed.filter_map(DeviceName::parse).collect()
    }

    /// Returns the vendor whose GPUs the task gets, unless it asks for them by their full CDI names.
    pub fn gpu_vendor(&self) -> Option<&str> {
        self.labels.get(VENDOR_LABEL).map(String::as_str).filter(|vendor| !vendor.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinguished_from_paths() {
        for text in ["nvidia.com/gpu=0", "nvidia.com/gpu=1:2", "a/b=GPU-45cb", "gpu=all"] {
            assert_eq!(DeviceName::parse(text).unwrap().to_string(), text);
        }
        for text in ["/dev/a=b", "/a=b", "a/=b", "a/b", "a/b=", "a/b/c=d", "a/b=c,d", "a/b=*", "1a/b=c", "fpga=0"] {
            assert_eq!(DeviceName::parse(text), None, "{text}");
        }
    }

    #[test]
    fn announcement_matches_by_kind_and_name() {
        for (text, kind, names, expected) in [
            ("a.com/gpu=1", "a.com/gpu", "0,1", true),
            ("a.com/gpu=2", "a.com/gpu", "0,1", false),
            ("a.com/gpu=all", "a.com/gpu", "0,1", false),
            ("b.com/gpu=1", "a.com/gpu", "0,1", false),
            ("gpu=1", "a.com/gpu", "0,1", true),
            ("gpu=all", "a.com/gpu", "0", true),
            ("gpu=all", "a.com/fpga", "all", false),
            ("a.com/gpu=7", "a.com/gpu", UNLISTED, true),
            ("gpu=7", "a.com/fpga", UNLISTED, false),
        ] {
            let labels = [(alloc::format!("{LABEL_PREFIX}{kind}"), names.to_string())].into();
            assert_eq!(DeviceName::parse(text).unwrap().is_announced(&labels), expected, "{text} in {kind}={names}");
        }
    }
}
