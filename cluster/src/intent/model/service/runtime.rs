//! The options that only the task's node interprets: subpaths, security profiles, log drivers and templates.
//!
//! No decision of the core depends on them. See `docs/internals/engine.md#options-and-confinement`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use core::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::SpecError;
use super::container::{ContainerOptions, MountSource};

/// The values that the kernel accepts in `/proc/PID/oom_score_adj`.
const OOM_SCORE_ADJ: RangeInclusive<i64> = -1000..=1000;

/// The AppArmor confinement of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppArmor {
    /// The runtime's own profile, on the nodes that have AppArmor.
    Default,
    /// No profile.
    Disabled,
    /// A profile that is loaded on the task's node.
    Profile(String),
}

/// A log driver with its options, except for the rotation limits in [`ContainerOptions::log`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDriver {
    pub name: String,
    pub options: BTreeMap<String, String>,
}

impl ContainerOptions {
    pub(super) fn check_runtime_options(&self) -> Result<(), SpecError> {
        if !OOM_SCORE_ADJ.contains(&self.oom_score_adj) {
            let reason = format!("{} is not between -1000 and 1000", self.oom_score_adj);
            return Err(SpecError::Option { what: "OOM score adjustment", reason });
        }

        for (target, subpath) in &self.subpaths {
            let source = self.mounts.iter().find(|mount| mount.target == *target).map(|mount| &mount.source);
            let reason = if !matches!(source, Some(MountSource::Volume { name: Some(_), .. })) {
                "only named volumes can have a subpath: add source=NAME"
            } else if !is_local(subpath) {
                "the subpath must be a relative path that stays inside the volume"
            } else {
                continue;
            };

            let reason = format!("{}: {reason}", target.chars().take(256).collect::<String>());
            return Err(SpecError::Option { what: "mount", reason });
        }
        Ok(())
    }

    pub(super) fn runtime_options_weight(&self) -> usize {
        let map = |map: &BTreeMap<String, String>| map.iter().map(|(k, v)| k.len() + v.len() + 16).sum::<usize>();
        let apparmor = match &self.apparmor {
            Some(AppArmor::Profile(name)) => name.len(),
            Some(AppArmor::Default | AppArmor::Disabled) | None => 0,
        };

        map(&self.subpaths)
            + self.tmpfs_owners.keys().map(|target| target.len() + 16).sum::<usize>()
            + self.seccomp_profile.as_ref().map_or(0, String::len)
            + apparmor
            + self.log_driver.as_ref().map_or(0, |driver| driver.name.len() + map(&driver.options))
            + self.templated_files.len() * 16
    }
}

/// Returns `true` if a path is relative and never leaves its starting directory. Symbolic links are not considered.
fn is_local(path: &str) -> bool {
    let depth = path.split('/').try_fold(0_usize, |depth, part| match part {
        "" | "." => Some(depth),
        ".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    });
    depth.is_some() && !path.is_empty() && !path.starts_with('/') && !path.contains('\0')
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::super::container::{Mount, VolumeName};
    use super::*;

    #[test]
    fn subpath_stays_inside_a_named_volume() {
        let check = |target: &str, subpath: &str| {
            let mounts = vec![Mount::volume(VolumeName::new("data").unwrap())];
            let subpaths = [(target.into(), subpath.into())].into();
            ContainerOptions { mounts, subpaths, ..ContainerOptions::default() }.check()
        };

        for good in ["a", "a/b/", "./a", "a/../b", ".", "..a"] {
            assert_eq!(check("/data", good), Ok(()), "{good}");
        }
        for bad in ["", "/a", "..", "a/../..", "../_data/a", "a\0"] {
            assert!(check("/data", bad).is_err(), "{bad:?}");
        }
        assert!(check("/other", "a").is_err());
    }

    #[test]
    fn oom_score_adj_has_the_kernels_range() {
        let is_valid = |oom_score_adj| ContainerOptions { oom_score_adj, ..Default::default() }.check().is_ok();
        assert_eq!([-1001, -1000, 1000, 1001].map(is_valid), [false, true, true, false]);
    }
}
