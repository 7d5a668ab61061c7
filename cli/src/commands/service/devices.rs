//! The flags `--device` and `--gpus` of services.

use anyhow::{Context, bail};
use bollard::models::TaskSpec;
use clap::Args;
use shoal_api::devices::DeviceRequest;
use shoal_api::services::DEVICES;
use shoal_cluster::intent::model::service::devices::{DeviceName, GPU, is_gpu};

use super::generic;

#[derive(Debug, Args)]
pub(super) struct DeviceFlags {
    /// Add a host device as `HOST[:CONTAINER[:rwm]]`, or a CDI device as `VENDOR/CLASS=NAME` (repeatable). On update,
    /// this replaces the current devices, and an empty value removes them.
    #[arg(long, value_name = "DEVICE")]
    device: Vec<String>,
    /// Reserve this number of GPUs for each task. `all` and `device=0,1` use GPUs without reserving them. On update, 0
    /// removes them.
    #[arg(long, value_name = "COUNT|all|device=LIST")]
    gpus: Option<DeviceRequest>,
}

impl DeviceFlags {
    pub(super) fn apply(&self, task: &mut TaskSpec) -> anyhow::Result<()> {
        if self.device.is_empty() && self.gpus.is_none() {
            return Ok(());
        }

        let labels = task.container_spec.get_or_insert_default().labels.get_or_insert_default();
        let current = labels.remove(DEVICES).unwrap_or_default();
        let kept = current.split(',').filter(|entry| !self.replaces(entry));
        let entries: Vec<&str> =
            kept.chain(self.device.iter().map(String::as_str)).filter(|entry| !entry.is_empty()).collect();
        if !entries.is_empty() {
            labels.insert(DEVICES.to_owned(), entries.join(","));
        }

        let Some(request) = &self.gpus else { return Ok(()) };
        if request.vendor().is_some() {
            bail!("--gpus: a service cannot choose a driver; remove it, and choose the nodes with --constraint");
        }
        generic::edit(task, &[], &[GPU.to_owned()])?;
        shoal_compose::devices::add(task, request).map_err(anyhow::Error::msg).context("--gpus")
    }

    /// Returns `true` if the flags replace an entry of the label. `--device` keeps the entries that `--gpus` writes.
    fn replaces(&self, entry: &str) -> bool {
        match DeviceName::parse(entry) {
            Some(name) if name.kind == GPU => self.gpus.is_some(),
            Some(name) if is_gpu(&name.kind) => true,
            _ => !self.device.is_empty(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_flag_replaces_only_its_own_devices() {
        let mut task = TaskSpec::default();
        for (device, gpus, label, reserved) in [
            (Some("/dev/fuse"), Some("all"), Some("/dev/fuse,gpu=all"), None),
            (Some("a.com/gpu=0"), None, Some("gpu=all,a.com/gpu=0"), None),
            (None, Some("2"), None, Some(2)),
            (Some("/dev/kvm"), None, Some("/dev/kvm"), Some(2)),
            (None, Some("device=0,1"), Some("/dev/kvm,gpu=0,gpu=1"), None),
            (Some(""), Some("0"), None, None),
        ] {
            let device = Vec::from_iter(device.map(str::to_owned));
            DeviceFlags { device, gpus: gpus.map(|text| text.parse().unwrap()) }.apply(&mut task).unwrap();

            let shown = json!(task);
            let resource = &shown["Resources"]["Reservations"]["GenericResources"][0]["DiscreteResourceSpec"];
            assert_eq!(shown["ContainerSpec"]["Labels"][DEVICES].as_str(), label);
            assert_eq!(resource["Value"].as_i64(), reserved, "{label:?}");
        }
    }
}
