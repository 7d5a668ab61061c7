//! Names the anonymous volumes of slots.
//!
//! The name, such as `shop_db.1.k3v9x0qa.var.lib.mysql`, consists of the service, the slot, the start of the service's
//! id and the mount's target. Every task of the slot therefore mounts the same volume, and a new service with the same
//! name starts empty. Names are stored on disk and in intent, so their form must never change.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use core::fmt::Write;

use super::container::{MountSource, VolumeName};
use super::mounts::{components, normalised};
use super::{Service, TaskSpec};
use crate::hash;
use crate::id::ServiceId;
use crate::limits::VOLUME_NAME_BYTES_MAX;
use crate::name::Name;

/// How much of a service's id is part of a name.
const ID_CHARS: usize = 8;

/// Returns the name of the anonymous volume that a slot mounts at `target`.
pub fn volume_name(service: &Name, id: &ServiceId, slot: u32, target: &str) -> VolumeName {
    name_with_path(prefix(service, id, slot), target)
}

/// Returns the name of the service and the slot that a volume's name begins with, if it has the form of an anonymous
/// volume. [`Service::anonymous_slot`] tells whether the volume belongs to the service that has this name now.
pub fn owner(volume: &VolumeName) -> Option<(Name, u32)> {
    let mut parts = volume.as_str().split('.');
    let (service, slot, id) = (parts.next()?, parts.next()?, parts.next()?);
    parts.next()?;
    if id.len() != ID_CHARS {
        return None;
    }
    Some((Name::new(service).ok()?, slot.parse().ok()?))
}

/// Returns the target at which an anonymous volume is mounted, or `None` if the name was too long to keep it.
pub fn target(volume: &VolumeName) -> Option<String> {
    let mut path = Vec::new();
    for component in volume.as_str().split('.').skip(3) {
        let mut pieces = component.split('_');
        path.push(b'/');
        path.extend(pieces.next()?.bytes());
        for piece in pieces {
            let (byte, rest) = piece.split_at_checked(2)?;
            path.push(u8::from_str_radix(byte, 16).ok()?);
            path.extend(rest.bytes());
        }
    }
    String::from_utf8(path).ok()
}

/// Returns an id that starts like the id in a volume's name and ends like `new`. A restored service thereby mounts its
/// earlier volumes, but is not mistaken for the earlier service, whose tasks and records may still exist.
pub(crate) fn id_with_volume(volume: &VolumeName, new: &ServiceId) -> Option<ServiceId> {
    let start = volume.as_str().split('.').nth(2)?;
    let with_end = |end: &str| crate::id::parse(&format!("{start}{end}"));

    // Not every number with that many digits fits into an id.
    let new = new.to_string();
    with_end(&new[ID_CHARS..]).or_else(|| with_end(&"0".repeat(new.len() - ID_CHARS))).map(ServiceId)
}

fn prefix(service: &Name, id: &ServiceId, slot: u32) -> String {
    format!("{}.{slot}.{}", service.folded(), &id.to_string()[..ID_CHARS])
}

/// Appends a path to the start of a name. Different paths give different names.
pub(crate) fn name_with_path(mut name: String, path: &str) -> VolumeName {
    for component in components(path) {
        name.push('.');
        for byte in component.bytes() {
            if byte.is_ascii_alphanumeric() || byte == b'-' {
                name.push(char::from(byte));
            } else {
                write!(name, "_{byte:02x}").expect("a string accepts any text");
            }
        }
    }

    if name.len() > VOLUME_NAME_BYTES_MAX {
        let suffix = format!("__{:016x}", hash::rank64("volume-path", &[normalised(path).as_bytes()]));
        name.truncate(VOLUME_NAME_BYTES_MAX - suffix.len());
        name.push_str(&suffix);
    }
    VolumeName::new(&name).expect("the name has only valid characters")
}

impl Service {
    /// Returns the slot to which an anonymous volume belongs, or `None` if it is no anonymous volume of this service.
    pub fn anonymous_slot(&self, volume: &VolumeName) -> Option<u32> {
        let (name, slot) = owner(volume)?;
        (name == self.spec.name && is_below(volume, &prefix(&name, &self.id, slot))).then_some(slot)
    }

    /// Returns `true` if a slot's task with this spec uses an anonymous volume.
    ///
    /// That is not the case if another mount hides the volume's path, unless that mount is a new named volume, which
    /// gets the contents of the anonymous volume. `is_new` tells whether a named volume has yet to be created.
    pub(crate) fn uses_anonymous(
        &self,
        task: &TaskSpec,
        slot: u32,
        volume: &VolumeName,
        is_new: impl Fn(&VolumeName) -> bool,
    ) -> bool {
        if self.anonymous_slot(volume) != Some(slot) {
            return false;
        }

        let container = &task.container;
        container.mounts.iter().all(|mount| {
            let at_target = volume_name(&self.spec.name, &self.id, slot, &mount.target);
            match &mount.source {
                MountSource::Volume { name: None, .. } => true,
                _ if at_target != *volume && !is_below(volume, at_target.as_str()) => true,
                MountSource::Volume { name: Some(name), .. } => {
                    let of_slot = container.varying_template(name).and_then(|template| template.of_slot(slot));
                    container.local_volumes().any(|local| local == name) && is_new(of_slot.as_ref().unwrap_or(name))
                }
                MountSource::Bind(_) | MountSource::BindSlave(_) | MountSource::Tmpfs { .. } => false,
            }
        })
    }

    /// Returns the first name that an anonymous volume of a slot can have.
    pub(crate) fn first_anonymous_name(&self, slot: u32) -> VolumeName {
        name_with_path(prefix(&self.spec.name, &self.id, slot) + ".", "")
    }
}

fn is_below(volume: &VolumeName, start: &str) -> bool {
    volume.as_str().strip_prefix(start).is_some_and(|rest| rest.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;

    use super::*;

    fn name(target: &str) -> VolumeName {
        volume_name(&Name::new("Shop_db").unwrap(), &ServiceId([7; 16]), 1, target)
    }

    #[test]
    fn name_never_changes() {
        let id = ServiceId([7; 16]).to_string();
        assert_eq!(name("/var/lib/my.sql/").as_str(), format!("shop_db.1.{}.var.lib.my_2esql", &id[..8]));
        assert_eq!(owner(&name("/data")), Some((Name::new("shop_db").unwrap(), 1)));
        assert_eq!(owner(&VolumeName::new("data.1").unwrap()), None);
    }

    #[test]
    fn name_shows_the_target_unless_it_is_too_long() {
        for path in ["/data", "/var/lib/my.sql", "/a__b/é c"] {
            assert_eq!(target(&name(path)).as_deref(), Some(path));
        }
        assert_eq!(target(&name(&"/long".repeat(60))), None);
    }

    #[test]
    fn restored_service_has_a_new_id_and_the_same_volumes() {
        let id = id_with_volume(&name("/data"), &ServiceId([9; 16])).unwrap();
        assert_ne!(id, ServiceId([7; 16]));
        assert_eq!(volume_name(&Name::new("shop_db").unwrap(), &id, 1, "/data"), name("/data"));
    }

    #[test]
    fn different_targets_have_different_names() {
        let long = "/long".repeat(40);
        let targets = ["/a/b", "/a.b", "/a_2eb", "/a-b", "/a b", &format!("{long}/1"), &format!("{long}/2")];
        assert_eq!(targets.iter().map(|target| name(target)).collect::<BTreeSet<_>>().len(), targets.len());
    }
}
