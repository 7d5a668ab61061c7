//! Reads the CDI spec files of a node, and finds the devices that a request selects.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use serde::Deserialize;
use shoal_api::devices::{DeviceRequest, Selection};
use shoal_cluster::intent::model::service::devices::{ALL, DeviceName, GPU, is_gpu, vendor_of};
use shoal_containers::ContainerSpec;

use super::edits::Edits;

/// The maximum number of spec files in one directory.
const FILES_MAX: usize = 256;
const FILE_BYTES_MAX: u64 = 1 << 20;
/// The maximum number of devices in one file.
const DEVICES_MAX: usize = 1_024;
/// The maximum number of devices, and of unusable files, that an error names.
const NAMED_MAX: usize = 8;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecFile {
    kind: String,
    devices: Vec<SpecDevice>,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct SpecDevice {
    name: String,
    #[serde(default)]
    container_edits: Edits,
}

#[derive(Debug)]
struct Entry {
    own: Edits,
    /// The edits that all devices of the file need, such as the driver's libraries.
    common: Arc<Edits>,
}

/// The devices of a node at one moment.
#[derive(Debug, Default)]
pub struct Catalog {
    devices: BTreeMap<DeviceName, Entry>,
    /// The files and directories that cannot be used, each with the reason. They do not affect other files.
    pub errors: Vec<String>,
}

impl Catalog {
    pub(super) fn read(directories: &[PathBuf]) -> Self {
        let mut catalog = Self::default();
        for directory in directories {
            let files = spec_files(directory).unwrap_or_else(|error| {
                if error.kind() != io::ErrorKind::NotFound {
                    catalog.errors.push(format!("{}: {error}", directory.display()));
                }
                Vec::new()
            });

            for path in files {
                match read_file(&path) {
                    Ok(devices) => catalog.devices.extend(devices),
                    Err(error) => catalog.errors.push(format!("{}: {error}", path.display())),
                }
            }
        }
        catalog
    }

    pub fn names(&self) -> impl Iterator<Item = &DeviceName> {
        self.devices.keys()
    }

    /// Returns one name for each GPU. Vendors list a card by its index, by its UUID, and as a part of `all`.
    pub fn gpus(&self) -> Vec<&DeviceName> {
        let mut candidates: Vec<_> = self.devices.iter().filter(|(name, _)| is_gpu(&name.kind)).collect();
        // Single cards come before groups, and short names before long names, which would fill the engine labels.
        candidates.sort_by_key(|(id, entry)| (id.name == ALL, entry.own.node_count(), id.name.len(), id.kind.len()));

        let mut gpus: Vec<(&DeviceName, &Entry)> = Vec::new();
        for (id, entry) in candidates {
            let is_counted = |(other, known): &(&DeviceName, &Entry)| {
                entry.own.includes(&known.own) || (id.name == ALL && id.kind == other.kind)
            };
            if !gpus.iter().any(is_counted) {
                gpus.push((id, entry));
            }
        }
        gpus.into_iter().map(|(id, _)| id).collect()
    }

    /// Adds the requested devices to a container's spec.
    pub(super) fn inject(&self, requests: &[DeviceRequest], spec: &mut ContainerSpec) -> Result<(), String> {
        let mut applied: Vec<&Edits> = Vec::new();
        for request in requests {
            for name in self.select(request)? {
                let entry = &self.devices[name];
                for edits in [&*entry.common, &entry.own] {
                    if !applied.iter().any(|done| std::ptr::eq(*done, edits)) {
                        edits.apply(spec).map_err(|reason| format!("cannot use the device {name}: {reason}"))?;
                        applied.push(edits);
                    }
                }
            }
        }
        Ok(())
    }

    fn select(&self, request: &DeviceRequest) -> Result<Vec<&DeviceName>, String> {
        // The driver `nvidia` stands for the vendor `nvidia.com`.
        let vendor = request.vendor();
        let is_of_vendor = |id: &&DeviceName| vendor.is_none_or(|vendor| vendor_of(&id.kind) == vendor);
        let of_vendor = vendor.map_or_default(|vendor| format!(" of the vendor {vendor:.64}"));
        let mut gpus: Vec<&DeviceName> = self.gpus().into_iter().filter(is_of_vendor).collect();

        let names = match request.selection()? {
            Selection::Named(names) => names,
            Selection::AnyGpus(count) if count > gpus.len() => {
                let found = gpus.len();
                return Err(
                    self.explain(&format!("the container needs {count} GPUs{of_vendor}, but this node has {found}"))
                );
            }
            Selection::AnyGpus(count) => {
                gpus.truncate(count);
                return Ok(gpus);
            }
        };

        let mut selected = Vec::new();
        for wanted in names {
            let found = if wanted.is_all_gpus() {
                gpus.clone()
            } else {
                Vec::from_iter(self.names().filter(is_of_vendor).find(|id| wanted.selects(&id.kind, &id.name)))
            };

            if found.is_empty() {
                let what = match wanted.kind.as_str() {
                    GPU if wanted.is_all_gpus() => "GPU".to_owned(),
                    GPU => format!("GPU {}", wanted.name),
                    _ => format!("device {wanted}"),
                };
                return Err(self.explain(&format!("this node has no {what}{of_vendor}")));
            }
            selected.extend(found);
        }
        Ok(selected)
    }

    /// Completes the error for a missing device with the next step.
    fn explain(&self, problem: &str) -> String {
        let mut names: Vec<String> = self.names().take(NAMED_MAX).map(ToString::to_string).collect();
        if self.devices.len() > NAMED_MAX {
            names.push("and others, which `docker info` lists".to_owned());
        }

        let mut message = if names.is_empty() {
            format!("{problem}: generate a CDI spec file with your vendor's tool")
        } else {
            format!("{problem}; its CDI devices are {}", names.join(", "))
        };
        for error in self.errors.iter().take(NAMED_MAX) {
            message.push_str("; cannot use ");
            message.push_str(error);
        }
        message
    }
}

/// Returns the spec files in a directory, ordered by name.
fn spec_files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        // Opening a named pipe would block.
        if path.extension().is_some_and(|extension| extension == "json" || extension == "yaml") && path.is_file() {
            files.push(path);
        }
        if files.len() > FILES_MAX {
            return Err(io::Error::other(format!("it has more than {FILES_MAX} spec files")));
        }
    }

    files.sort();
    Ok(files)
}

fn read_file(path: &Path) -> anyhow::Result<Vec<(DeviceName, Entry)>> {
    let mut text = String::new();
    let bytes = File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_string(&mut text)?;
    ensure!(bytes as u64 <= FILE_BYTES_MAX, "it is larger than {} KiB", FILE_BYTES_MAX >> 10);

    let parsed = if path.extension().is_some_and(|extension| extension == "json") {
        serde_json::from_str(&text).map_err(|error| error.to_string())
    } else {
        serde_saphyr::from_str(&text).map_err(|error| error.to_string())
    };
    // The further lines of a YAML error quote the file.
    let file: SpecFile = parsed.map_err(|error| anyhow!("{:.300}", error.lines().next().unwrap_or_default()))?;
    ensure!(file.devices.len() <= DEVICES_MAX, "it has more than {DEVICES_MAX} devices");

    let common = Arc::new(file.container_edits);
    let mut devices = Vec::new();
    for device in file.devices {
        let text = format!("{}={}", file.kind, device.name);
        let name = DeviceName::parse(&text).filter(|name| name.kind != GPU);
        let name = name.with_context(|| format!("{text:.200} is not a valid VENDOR/CLASS=NAME"))?;
        devices.push((name, Entry { own: device.container_edits, common: Arc::clone(&common) }));
    }
    Ok(devices)
}
