//! Docker's device requests, which `--gpus`, CDI device names and Compose's device reservations become.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::service::devices::{ALL, DeviceName, GPU};

/// The driver of a request for devices with full CDI names.
const CDI: &str = "cdi";
/// The name of NVIDIA's driver, and of its OCI runtime.
pub const NVIDIA: &str = "nvidia";
/// The count of a request for all GPUs.
pub const COUNT_ALL: i64 = -1;
/// The maximum number of devices that one request names.
const NAMES_MAX: usize = 256;

/// One entry of `HostConfig.DeviceRequests`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DeviceRequest {
    /// `cdi`, a vendor such as `nvidia`, or empty for any vendor.
    pub driver: String,
    pub count: i64,
    #[serde(rename = "DeviceIDs")]
    pub device_ids: Option<Vec<String>>,
    /// Alternative lists of capabilities. A CDI device always comes with all its libraries, so only `gpu` matters.
    pub capabilities: Option<Vec<Vec<String>>>,
    pub options: Option<BTreeMap<String, String>>,
}

/// The devices that a [`DeviceRequest`] asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum Selection {
    Named(Vec<DeviceName>),
    /// This number of different GPUs.
    AnyGpus(usize),
}

impl DeviceRequest {
    /// Returns the request that Docker's client sends for `--device VENDOR/CLASS=NAME`.
    pub fn named(names: impl IntoIterator<Item = DeviceName>) -> Self {
        let device_ids = Some(names.into_iter().map(|name| name.to_string()).collect());
        Self { driver: CDI.to_owned(), device_ids, ..Self::default() }
    }

    /// Returns the request that `runtime: nvidia` stands for in a container with these variables, if it gets any GPU.
    pub fn of_nvidia_runtime(env: &[String]) -> Option<Self> {
        let visible = env.iter().rev().find_map(|entry| entry.strip_prefix("NVIDIA_VISIBLE_DEVICES=")).unwrap_or(ALL);
        let device_ids = Some(visible.split(',').map(|id| id.trim().to_owned()).collect());
        let request = Self { driver: NVIDIA.to_owned(), device_ids, ..Self::default() };
        (!matches!(visible, "" | "none" | "void")).then_some(request)
    }

    /// Returns the vendor that the request is limited to, such as `nvidia`.
    pub fn vendor(&self) -> Option<&str> {
        Some(self.driver.as_str()).filter(|driver| !["", CDI].contains(driver))
    }

    /// Validates the request, and returns its devices.
    pub fn selection(&self) -> Result<Selection, String> {
        let ids = self.device_ids.as_deref().unwrap_or_default();
        if self.options.as_ref().is_some_and(|options| !options.is_empty()) {
            return Err("shoal does not support the options of a device request: remove them".to_owned());
        }
        if self.driver.is_empty() && !self.capabilities.iter().flatten().flatten().any(|name| name == GPU) {
            return Err("a device request needs the capability gpu, or the driver cdi and device names".to_owned());
        }
        if ids.len() > NAMES_MAX {
            return Err(format!("a device request can name at most {NAMES_MAX} devices"));
        }

        match (self.count, ids) {
            (0, [_, ..]) => ids.iter().map(|id| name_of(id)).collect::<Result<_, _>>().map(Selection::Named),
            (_, [_, ..]) => Err("a device request cannot have both a count and device IDs".to_owned()),
            (COUNT_ALL, []) => Ok(Selection::Named(vec![name_of(ALL)?])),
            (count, []) => {
                usize::try_from(count).map(Selection::AnyGpus).map_err(|_| format!("invalid number of GPUs: {count}"))
            }
        }
    }
}

/// Parses a full CDI name, or the name of a GPU without its vendor.
fn name_of(id: &str) -> Result<DeviceName, String> {
    let name = DeviceName::parse(id).or_else(|| DeviceName::parse(&format!("{GPU}={id}")));
    name.ok_or_else(|| format!("invalid device {id:.200}: expected the index or UUID of a GPU, or VENDOR/CLASS=NAME"))
}

/// Parses the count of a request, which is a number or `all`.
pub fn parse_count(text: &str) -> Result<i64, String> {
    if text == ALL { Ok(COUNT_ALL) } else { text.parse().map_err(|_| "expected a number of GPUs, or all".to_owned()) }
}

/// Parses the value of `--gpus`, such as `all`, `2` or `"device=0,1"`.
impl FromStr for DeviceRequest {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut request = Self::default();
        let mut count = None;
        let mut capabilities = Vec::new();

        // Docker needs quotes around a list. Without them, an item that has no key continues the list.
        let mut list = None;
        for field in text.replace('"', "").split(',') {
            let (key, value) = match field.split_once('=') {
                Some(pair) if DeviceName::parse(field).is_none() => pair,
                _ => (list.unwrap_or("count"), field),
            };
            list = ["device", "capabilities"].into_iter().find(|name| *name == key);

            match key {
                "count" => count = Some(parse_count(value)?),
                "driver" => request.driver = value.to_owned(),
                "device" => request.device_ids.get_or_insert_default().push(value.to_owned()),
                "capabilities" => capabilities.push(value.to_owned()),
                _ => return Err(format!("unknown key {key:?}: expected count, device, driver or capabilities")),
            }
        }

        capabilities.push(GPU.to_owned());
        request.capabilities = Some(vec![capabilities]);
        request.count = count.unwrap_or(i64::from(request.device_ids.is_none()));
        request.selection()?;
        Ok(request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(text: &str) -> Result<String, String> {
        Ok(match text.parse::<DeviceRequest>()?.selection()? {
            Selection::Named(names) => names.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
            Selection::AnyGpus(count) => count.to_string(),
        })
    }

    #[test]
    fn gpus_flag_has_dockers_syntax() {
        for (text, expected) in [
            ("all", "gpu=all"),
            ("all,capabilities=utility", "gpu=all"),
            ("2", "2"),
            ("\"capabilities=compute,utility\",count=3", "3"),
            ("driver=nvidia", "1"),
            ("\"device=0,GPU-45cb\"", "gpu=0 gpu=GPU-45cb"),
            ("device=a.com/gpu=0,a.com/gpu=1:0", "a.com/gpu=0 a.com/gpu=1:0"),
        ] {
            assert_eq!(selected(text).unwrap(), expected, "{text}");
        }
        for (text, error) in
            [("some", "number"), ("-2", "number"), ("2,device=0", "both"), ("device=/dev/a", "invalid"), ("a=b", "key")]
        {
            assert!(selected(text).unwrap_err().contains(error), "{text}");
        }
    }

    #[test]
    fn other_capabilities_are_not_taken_for_gpus() {
        let tpu = DeviceRequest { count: 1, capabilities: Some(vec![vec!["tpu".into()]]), ..DeviceRequest::default() };
        assert!(tpu.selection().unwrap_err().contains("capability gpu"));
    }
}
