//! Volume names with templates, such as `data-{{.Task.Slot}}`, which give each slot its own volume.
//!
//! The mount of such a volume has a stand-in name, and [`ContainerOptions::volume_templates`] maps that name to the
//! template. The agent expands the names before it starts a task. See
//! `docs/internals/placement.md#volumes-per-slot`.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::container::{ContainerOptions, MountSource, VolumeName, VolumeNameError};
use super::{Mode, ServiceSpec, SpecError};
use crate::id::NodeId;
use crate::limits::{REPLICAS_MAX, VOLUME_NAME_BYTES_MAX};

/// The length of a node id as text.
const NODE_ID_BYTES: usize = 25;
/// The maximum length of a node's name, which is a DNS label.
const HOSTNAME_BYTES_MAX: usize = 63;

/// A volume name with placeholders.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeTemplate {
    /// The template as the operator wrote it.
    pub written: String,
    /// The parsed template. The service's name and labels are already expanded, so they are part of the revision.
    pub parts: Vec<Part>,
}

/// A piece of a volume name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    Text(String),
    /// The slot number. Only for replicated services and jobs.
    Slot,
    /// The id of the task's node. Only for global services and jobs.
    NodeId,
    /// The name of the task's node. Only for global services and jobs.
    NodeHostname,
}

/// The values of the placeholders for one task.
#[derive(Clone, Copy, Debug)]
pub struct TemplateValues<'a> {
    pub slot: u32,
    pub node: NodeId,
    pub hostname: &'a str,
}

impl VolumeTemplate {
    /// Creates the template `PREFIX{{.Task.Slot}}`.
    pub fn per_slot(prefix: &str) -> Self {
        let written = format!("{prefix}{{{{.Task.Slot}}}}");
        Self { written, parts: [Part::Text(prefix.to_string()), Part::Slot].into() }
    }

    /// Returns the name that stands for this template in a spec. If the template gives the same name for every task,
    /// that name is used.
    pub fn stand_in(&self) -> Result<VolumeName, VolumeNameError> {
        let suffix = if self.varies() { ".template" } else { "" };
        VolumeName::new(&(self.render("SLOT", "NODE", "HOSTNAME") + suffix))
    }

    /// Returns `true` if tasks get different names from this template.
    pub fn varies(&self) -> bool {
        self.parts.iter().any(|part| !matches!(part, Part::Text(_)))
    }

    /// Returns `true` if some task could get this name, in any slot and on any node.
    pub fn matches(&self, name: &VolumeName) -> bool {
        if self.is_per_slot() {
            return self.slot_of(name).is_some();
        }

        // Node names are not known here, so a placeholder matches any text.
        let mut rest = name.as_str();
        let mut after_placeholder = false;
        for (index, part) in self.parts.iter().enumerate() {
            let Part::Text(text) = part else {
                after_placeholder = true;
                continue;
            };
            let is_last = index + 1 == self.parts.len();
            let remainder = match (after_placeholder, is_last) {
                (false, _) => rest.strip_prefix(text.as_str()),
                (true, true) => rest.ends_with(text.as_str()).then_some(""),
                (true, false) => rest.split_once(text.as_str()).map(|(_, remainder)| remainder),
            };
            let Some(remainder) = remainder else { return false };
            rest = remainder;
            after_placeholder = false;
        }

        after_placeholder || rest.is_empty()
    }

    fn is_per_slot(&self) -> bool {
        self.parts.contains(&Part::Slot)
    }

    /// Returns the name of a slot's volume, or `None` if the template does not contain the slot.
    pub(super) fn of_slot(&self, slot: u32) -> Option<VolumeName> {
        self.is_per_slot().then(|| VolumeName::new(&self.render(&slot.to_string(), "", "")).ok())?
    }

    /// Returns the slot whose volume has this name.
    fn slot_of(&self, name: &VolumeName) -> Option<u32> {
        let mut rest = name.as_str();
        for part in &self.parts {
            let Part::Text(text) = part else { break };
            rest = rest.strip_prefix(text.as_str())?;
        }

        // The text after the slot number may start with a digit too.
        let mut candidates = (1..=rest.len()).map_while(|digits| rest[..digits].parse::<u32>().ok());
        candidates.find(|slot| self.of_slot(*slot).as_ref() == Some(name))
    }

    fn render(&self, slot: &str, node: &str, hostname: &str) -> String {
        let pieces = self.parts.iter().map(|part| match part {
            Part::Text(text) => text.as_str(),
            Part::Slot => slot,
            Part::NodeId => node,
            Part::NodeHostname => hostname,
        });
        pieces.collect()
    }

    /// Checks that the template suits the service's mode, and that it gives a valid name for every task.
    pub fn check(&self, mode: Mode) -> Result<(), SpecError> {
        let shortest = self.render("1", &"x".repeat(NODE_ID_BYTES), "x");
        let longest =
            self.render(&REPLICAS_MAX.to_string(), &"x".repeat(NODE_ID_BYTES), &"x".repeat(HOSTNAME_BYTES_MAX));
        let names_node = self.parts.iter().any(|part| matches!(part, Part::NodeId | Part::NodeHostname));

        let reason = if names_node && !mode.is_global() {
            "a task that moves to another node would start with an empty volume; use {{.Task.Slot}}, or a global \
             service"
                .to_string()
        } else if self.is_per_slot() && mode.is_global() {
            "a global service has no slot numbers; use {{.Node.ID}}".to_string()
        } else if VolumeName::new(&shortest).is_err() || VolumeName::new(&longest).is_err() || self.stand_in().is_err()
        {
            format!(
                "every expanded name must have 2 to {VOLUME_NAME_BYTES_MAX} letters, digits, \"_\", \".\" and \"-\", \
                 and start with a letter or digit; shorten or change the text around the placeholders"
            )
        } else {
            return Ok(());
        };

        Err(self.invalid(&reason))
    }

    fn invalid(&self, reason: &str) -> SpecError {
        let written: String = self.written.chars().take(2 * VOLUME_NAME_BYTES_MAX).collect();
        SpecError::Option { what: "volume name", reason: format!("{written}: {reason}") }
    }

    /// Returns an upper bound on the size of the template and its stand-in name, in bytes.
    pub(super) fn weight(&self) -> usize {
        2 * self.render("SLOT", "NODE", "HOSTNAME").len() + self.written.len() + 4 * self.parts.len() + 32
    }
}

impl ContainerOptions {
    /// Returns the template for which a mount's volume name stands, if tasks get different volumes from it.
    pub fn varying_template(&self, name: &VolumeName) -> Option<&VolumeTemplate> {
        self.volume_templates.get(name).filter(|template| template.varies())
    }

    /// Returns `true` if each slot has its own volumes on a node.
    pub fn has_slot_volumes(&self) -> bool {
        self.local_templates().any(VolumeTemplate::is_per_slot)
    }

    /// Returns the volumes that belong to one slot, without the volumes that all slots mount.
    pub fn slot_volumes(&self, slot: u32) -> impl Iterator<Item = VolumeName> {
        self.local_templates().filter_map(move |template| template.of_slot(slot))
    }

    /// Returns all volumes that must be on the node of a slot: first the volumes that all slots mount, then its own.
    pub fn volumes_of_slot(&self, slot: u32) -> impl Iterator<Item = VolumeName> {
        self.volumes().cloned().chain(self.slot_volumes(slot))
    }

    fn local_templates(&self) -> impl Iterator<Item = &VolumeTemplate> {
        self.local_volumes().filter_map(|name| self.varying_template(name))
    }

    /// Replaces the stand-in names with the names of one task's volumes.
    pub fn expand_volumes(&mut self, values: TemplateValues<'_>) {
        let templates = core::mem::take(&mut self.volume_templates);
        if templates.is_empty() {
            return;
        }

        let slot = values.slot.to_string();
        let node = values.node.to_string();
        let expand = |name: &VolumeName| {
            let text = templates.get(name).map(|template| template.render(&slot, &node, values.hostname));
            text.and_then(|text| VolumeName::new(&text).ok()).unwrap_or_else(|| name.clone())
        };

        for mount in &mut self.mounts {
            if let MountSource::Volume { name: Some(name), .. } = &mut mount.source {
                *name = expand(name);
            }
        }
        let shares = core::mem::take(&mut self.volume_options);
        self.volume_options = shares.into_iter().map(|(name, options)| (expand(&name), options)).collect();
    }

    pub(super) fn check_volume_templates(&self, mode: Mode) -> Result<(), SpecError> {
        for (name, template) in &self.volume_templates {
            template.check(mode)?;
            if template.stand_in().as_ref() != Ok(name) || !self.named_volumes().any(|mounted| mounted == name) {
                return Err(template.invalid("the template does not belong to any mount"));
            }
        }
        Ok(())
    }
}

impl ServiceSpec {
    /// Returns the named volumes that the current slots mount and that are stored on a node, with templates expanded.
    /// Names that depend on the node of a global service's task are left out.
    pub fn volumes(&self) -> BTreeSet<VolumeName> {
        let container = &self.task.container;
        let mut volumes: BTreeSet<VolumeName> = container.volumes().cloned().collect();
        if container.has_slot_volumes() {
            volumes.extend(self.slot_numbers().flat_map(|slot| container.slot_volumes(slot)));
        }
        volumes
    }

    /// Returns `true` if a current slot mounts this volume.
    pub fn mounts_volume(&self, name: &VolumeName) -> bool {
        let container = &self.task.container;
        let gives_name = |template: &VolumeTemplate| {
            if template.is_per_slot() {
                template.slot_of(name).is_some_and(|slot| self.has_slot(slot))
            } else {
                template.matches(name)
            }
        };
        container.volumes().any(|mounted| mounted == name) || container.local_templates().any(gives_name)
    }

    /// Returns `true` if a slot mounts this volume, or would mount it after the service is scaled up.
    pub fn may_mount_volume(&self, name: &VolumeName) -> bool {
        self.mounts_volume(name) || self.task.container.local_templates().any(|template| template.matches(name))
    }

    /// Returns the volumes that this service needs on the same node as `name`, including `name`. The result is empty
    /// if the service can never mount the volume. A volume that all slots mount ties all slots to one node.
    pub fn volumes_with(&self, name: &VolumeName) -> BTreeSet<VolumeName> {
        let container = &self.task.container;
        if !self.may_mount_volume(name) {
            return BTreeSet::new();
        }

        let mut volumes = if container.volumes().next().is_some() { self.volumes() } else { BTreeSet::new() };
        let slots = container.local_templates().filter_map(|template| template.slot_of(name));
        volumes.extend(slots.flat_map(|slot| container.slot_volumes(slot)));
        volumes.insert(name.clone());
        volumes
    }

    /// Returns the slot numbers of a replicated service or job. Global services have none.
    pub fn slot_numbers(&self) -> core::ops::Range<u32> {
        match self.mode {
            Mode::Replicated => 1..self.replicas.saturating_add(1),
            Mode::ReplicatedJob { .. } => 0..self.replicas,
            Mode::Global | Mode::GlobalJob => 0..0,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::intent::model::service::container::{Mount, VolumeOptions};
    use crate::plan::tests::{id, service};

    fn name(text: &str) -> VolumeName {
        VolumeName::new(text).unwrap()
    }

    fn names(volumes: BTreeSet<VolumeName>) -> Vec<String> {
        volumes.into_iter().map(String::from).collect()
    }

    /// Parses a short notation in which `#` is the slot and `@` is the node's name.
    fn template(text: &str) -> VolumeTemplate {
        let mut parts = Vec::new();
        for piece in text.split_inclusive(['#', '@']) {
            let plain = piece.trim_end_matches(['#', '@']);
            parts.extend((!plain.is_empty()).then(|| Part::Text(plain.to_string())));
            parts.extend(piece.ends_with('#').then_some(Part::Slot));
            parts.extend(piece.ends_with('@').then_some(Part::NodeHostname));
        }
        VolumeTemplate { written: text.to_string(), parts }
    }

    /// Mounts volumes whose names are in the notation of [`template`].
    pub(crate) fn mount(spec: &mut ServiceSpec, volumes: &[&str]) {
        let container = &mut spec.task.container;
        for template in volumes.iter().map(|text| template(text)) {
            let name = template.stand_in().unwrap();
            container.mounts.push(Mount::volume(name.clone()));
            if template.varies() {
                container.volume_templates.insert(name, template);
            }
        }
    }

    fn mounting(replicas: u32, volumes: &[&str]) -> ServiceSpec {
        let mut spec = service(1, "db", replicas, 1).spec;
        mount(&mut spec, volumes);
        spec
    }

    #[test]
    fn each_slot_has_its_own_volumes() {
        let mut spec = mounting(2, &["data-#", "wal-#"]);
        assert_eq!(spec.check(), Ok(()));
        assert_eq!(spec.task.container.volumes().count(), 0);
        assert_eq!(names(spec.volumes()), ["data-1", "data-2", "wal-1", "wal-2"]);
        assert_eq!(names(spec.volumes_with(&name("wal-2"))), ["data-2", "wal-2"]);
        assert!(spec.volumes_with(&name("other")).is_empty());

        spec.mode = Mode::ReplicatedJob { concurrent: 1 };
        assert_eq!(names(spec.volumes()), ["data-0", "data-1", "wal-0", "wal-1"]);
    }

    #[test]
    fn common_volume_ties_all_slots_together() {
        let spec = mounting(2, &["data-#", "common"]);
        assert_eq!(names(spec.volumes_with(&name("data-2"))), ["common", "data-1", "data-2"]);
    }

    #[test]
    fn scaled_down_slot_does_not_use_its_volume() {
        let spec = mounting(2, &["data-#"]);
        assert!(spec.mounts_volume(&name("data-2")) && !spec.mounts_volume(&name("data-3")));
        assert!(spec.may_mount_volume(&name("data-3")));
        for other in ["data-", "data-02", "data-2x", "xdata-2", "data-SLOT.template"] {
            assert!(!spec.may_mount_volume(&name(other)), "{other}");
        }
    }

    #[test]
    fn names_are_matched_with_their_template() {
        assert_eq!(template("v#0-#").slot_of(&name("v120-12")), Some(12));
        assert_eq!(template("v#0-#").slot_of(&name("v120-13")), None);

        let per_node = template("logs-@-old");
        assert!(per_node.matches(&name("logs-a-old-old")) && template("logs-@").matches(&name("logs-n1")));
        assert!(!per_node.matches(&name("logs-n1")) && !per_node.matches(&name("x-logs-n1-old")));
    }

    #[test]
    fn expansion_renames_mounts_and_shares() {
        let mut container = mounting(2, &["data-#", "common", "nfs-#"]).task.container;
        container.volume_options.insert(name("nfs-SLOT.template"), VolumeOptions::default());
        assert_eq!(names(container.slot_volumes(2).collect()), ["data-2"], "a share is not stored on a node");

        container.expand_volumes(TemplateValues { slot: 2, node: id(1), hostname: "n1" });
        assert_eq!(names(container.volumes().cloned().collect()), ["common", "data-2"]);
        assert_eq!(names(container.volume_options.into_keys().collect()), ["nfs-2"]);
        assert!(container.volume_templates.is_empty());
    }

    #[test]
    fn unsuitable_templates_are_rejected() {
        let too_long = format!("{}#", "x".repeat(VOLUME_NAME_BYTES_MAX - 2));
        for bad in ["#", "-#", "a/#", "data-@", &too_long] {
            assert!(template(bad).check(Mode::Replicated).is_err(), "{bad}");
        }
        assert_eq!(template("data-@").check(Mode::Global), Ok(()));
        assert!(template("data-#").check(Mode::Global).is_err());

        let mut unmounted = mounting(1, &["data-#"]);
        unmounted.task.container.mounts.clear();
        assert!(unmounted.check().is_err());
    }
}
