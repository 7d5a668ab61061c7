//! Computes the node's engine labels from its flags and its CDI devices, and updates them when the devices change.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use shoal_cluster::Command;
use shoal_cluster::intent::model::service::devices::{self, DeviceName, GPU, UNLISTED};
use shoal_cluster::intent::model::service::generic;
use shoal_cluster::limits::ENGINE_LABELS_BYTES_MAX;
use shoal_engine::container::cdi::{Catalog, Cdi};
use shoal_engine::driver::commands::{self, CommandRequest};
use tokio::sync::mpsc;

use super::UpArgs;

/// The interval at which the spec files are read.
const INTERVAL: Duration = Duration::from_secs(3);
/// How long a device must be missing before the node withdraws it, which moves its tasks. A vendor's tool may delete
/// or truncate a spec file before it writes the new one.
const WITHDRAWAL_DELAY: Duration = Duration::from_mins(1);

type Labels = BTreeMap<String, String>;

/// The labels that a node announces.
pub(super) struct EngineLabels {
    cdi: Cdi,
    /// The labels from `--label` and `--node-generic-resource`.
    declared: Labels,
    announced: Labels,
    /// The time since which an announced device has been missing.
    missing_since: Option<Instant>,
    /// The warnings that were logged last.
    warnings: Vec<String>,
}

impl EngineLabels {
    pub(super) fn read(args: &UpArgs) -> anyhow::Result<Self> {
        let mut declared = super::generic_resources::labels(&args.node_generic_resource)?;
        declared.extend(args.label.iter().cloned());
        let bytes = size(&declared);
        anyhow::ensure!(
            bytes <= ENGINE_LABELS_BYTES_MAX,
            "the engine labels and generic resources have {bytes} bytes, but at most {ENGINE_LABELS_BYTES_MAX} are \
             allowed because every node stores them; use node labels (`shoal node update --label-add`) or shorter names"
        );

        let cdi = Cdi::new(&args.cdi_spec_dir);
        let catalog = cdi.read_blocking();
        let mut labels = Self { cdi, announced: declared.clone(), declared, missing_since: None, warnings: Vec::new() };
        labels.announced = labels.wanted(&catalog);
        Ok(labels)
    }

    pub(super) fn announced(&self) -> Labels {
        self.announced.clone()
    }

    /// Announces new and missing devices until the node stops.
    pub(super) async fn follow(mut self, commands: mpsc::Sender<CommandRequest>) {
        while tokio::time::timeout(INTERVAL, commands.closed()).await.is_err() {
            let catalog = self.cdi.read().await;
            let wanted = self.wanted(&catalog);
            if self.is_due(&wanted, Instant::now())
                && commands::apply(&commands, Command::Relabel(wanted.clone())).await.is_ok()
            {
                tracing::info!(gpus = catalog.gpus().len(), "this host's CDI devices have changed");
                self.announced = wanted;
                self.missing_since = None;
            }
        }
    }

    /// Returns the labels for these devices, and logs any new warning.
    fn wanted(&mut self, catalog: &Catalog) -> Labels {
        let mut warnings: Vec<String> = catalog.errors.iter().map(|error| format!("cannot use {error}")).collect();
        let names: Vec<&DeviceName> = catalog.names().collect();
        let labels = with_devices(&self.declared, &names, &catalog.gpus(), &mut warnings);

        for warning in warnings.iter().filter(|warning| !self.warnings.contains(warning)) {
            tracing::warn!("CDI devices: {warning}");
        }
        self.warnings = warnings;
        labels
    }

    /// Returns `true` if `wanted` should replace the announced labels now.
    fn is_due(&mut self, wanted: &Labels, now: Instant) -> bool {
        let is_kept = |old| devices::announced(wanted).any(|new| new == old);
        if devices::announced(&self.announced).all(is_kept) {
            self.missing_since = None;
            return *wanted != self.announced;
        }
        now.duration_since(*self.missing_since.get_or_insert(now)) >= WITHDRAWAL_DELAY
    }
}

/// Adds the labels for the devices, as far as they fit. The operator's labels are never replaced.
fn with_devices(declared: &Labels, names: &[&DeviceName], gpus: &[&DeviceName], warnings: &mut Vec<String>) -> Labels {
    let mut labels = declared.clone();
    let mut kinds: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for id in names {
        kinds.entry(format!("{}{}", devices::LABEL_PREFIX, id.kind)).or_default().push(&id.name);
    }
    kinds.retain(|key, _| !declared.contains_key(key));

    // The kinds and the GPUs come first, because placement can do without the other names.
    for key in kinds.keys() {
        if !set_if_it_fits(&mut labels, key, UNLISTED.to_owned()) {
            warnings.push(format!("services cannot use these devices, because the engine labels are full: {key}"));
        }
    }

    let resource = format!("{}{GPU}", generic::LABEL_PREFIX);
    if !declared.contains_key(&resource) {
        let mut offered = Vec::new();
        for gpu in gpus {
            offered.push(gpu.to_string());
            if !set_if_it_fits(&mut labels, &resource, offered.join(",")) {
                warnings.push(format!("{gpu} and later GPUs cannot be reserved, because the engine labels are full"));
                break;
            }
        }
    }

    for (key, names) in kinds {
        set_if_it_fits(&mut labels, &key, names.join(","));
    }
    labels
}

fn set_if_it_fits(labels: &mut Labels, key: &str, value: String) -> bool {
    let replaced = labels.get(key).map_or(0, |old| key.len() + old.len());
    let fits = size(labels) - replaced + key.len() + value.len() <= ENGINE_LABELS_BYTES_MAX;
    if fits {
        labels.insert(key.to_owned(), value);
    }
    fits
}

fn size(labels: &Labels) -> usize {
    labels.iter().map(|(key, value)| key.len() + value.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the labels and warnings of a node whose cards each have an index and a UUID.
    fn with_cards(declared: &Labels, count: usize) -> (Labels, Vec<String>) {
        let device = |name: String| DeviceName { kind: "vendor.com/gpu".to_owned(), name };
        let gpus: Vec<DeviceName> = (0..count).map(|index| device(index.to_string())).collect();
        let uuids: Vec<DeviceName> = (0..count).map(|index| device(format!("GPU-{index:036}"))).collect();

        let mut warnings = Vec::new();
        let names: Vec<&DeviceName> = gpus.iter().chain(&uuids).collect();
        (with_devices(declared, &names, &names[..count], &mut warnings), warnings)
    }

    #[test]
    fn devices_never_exceed_the_limit_of_the_labels() {
        let reservable = |labels: &Labels| generic::declared(labels)[GPU].count();
        let (labels, warnings) = with_cards(&Labels::new(), 2);
        assert_eq!(labels["shoal.resource.gpu"], "vendor.com/gpu=0,vendor.com/gpu=1");
        assert_eq!((devices::announced(&labels).count(), warnings.len()), (4, 0));

        let (labels, warnings) = with_cards(&Labels::new(), 16);
        assert_eq!((reservable(&labels), warnings.len()), (16, 0));
        assert_eq!(labels["shoal.device.vendor.com/gpu"], UNLISTED);

        let (labels, warnings) = with_cards(&Labels::new(), 56);
        assert!(size(&labels) <= ENGINE_LABELS_BYTES_MAX && reservable(&labels) > 16 && warnings.len() == 1);

        let full = Labels::from([("a".to_owned(), "x".repeat(ENGINE_LABELS_BYTES_MAX - 1))]);
        let (labels, warnings) = with_cards(&full, 1);
        assert_eq!((labels, warnings.len()), (full, 2));
    }

    #[test]
    fn declared_gpus_win() {
        let declared = Labels::from([("shoal.resource.gpu".to_owned(), "GPU-a".to_owned())]);
        assert_eq!(with_cards(&declared, 2).0["shoal.resource.gpu"], "GPU-a");
    }

    #[test]
    fn device_is_announced_at_once_and_withdrawn_late() {
        let [none, one, two] = [0, 1, 2].map(|count| with_cards(&Labels::new(), count).0);
        let mut labels = EngineLabels {
            cdi: Cdi::default(),
            declared: Labels::new(),
            announced: one.clone(),
            missing_since: None,
            warnings: Vec::new(),
        };

        let start = Instant::now();
        assert!(labels.is_due(&two, start));
        assert!(!labels.is_due(&none, start));
        assert!(!labels.is_due(&one, start + INTERVAL), "the file is back");
        assert!(!labels.is_due(&none, start + WITHDRAWAL_DELAY));
        assert!(labels.is_due(&none, start + 2 * WITHDRAWAL_DELAY));
    }
}
