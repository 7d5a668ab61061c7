//! Computes a container's Linux capabilities from Docker's default set, `--cap-add` and `--cap-drop`.
//!
//! The default set is Docker's without `CAP_MKNOD`. Containers rarely need that capability.

use caps::Capability;

use super::Privileges;

const DEFAULT: [Capability; 13] = [
    Capability::CAP_CHOWN,
    Capability::CAP_DAC_OVERRIDE,
    Capability::CAP_FOWNER,
    Capability::CAP_FSETID,
    Capability::CAP_KILL,
    Capability::CAP_SETGID,
    Capability::CAP_SETUID,
    Capability::CAP_SETPCAP,
    Capability::CAP_NET_BIND_SERVICE,
    Capability::CAP_NET_RAW,
    Capability::CAP_SYS_CHROOT,
    Capability::CAP_AUDIT_WRITE,
    Capability::CAP_SETFCAP,
];

/// One argument of `--cap-add` or `--cap-drop`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selector {
    All,
    One(Capability),
}

/// Parses `ALL` or a capability name, in any letter case and with or without the prefix `CAP_`.
pub(super) fn parse(name: &str) -> Option<Selector> {
    let upper = name.to_ascii_uppercase();
    match upper.trim_prefix("CAP_") {
        "ALL" => Some(Selector::All),
        bare => format!("CAP_{bare}").parse().ok().map(Selector::One),
    }
}

/// Completes Docker's default set, unless the container drops that set.
pub(super) fn add_mknod(privileges: &mut Privileges) {
    if !privileges.cap_drop.iter().any(|name| parse(name) == Some(Selector::All)) {
        privileges.cap_add.push("MKNOD".to_owned());
    }
}

/// Returns the container's bounding set as `CAP_…` names, ordered by capability number.
///
/// `host` is the bit mask of the shim's own capabilities. A container never gets a capability that the shim lacks.
pub(super) fn bounding(privileges: &Privileges, host: u64) -> Vec<String> {
    let parse_all = |names: &[String]| names.iter().filter_map(|name| parse(name)).collect::<Vec<_>>();
    let added = parse_all(&privileges.cap_add);
    let dropped = parse_all(&privileges.cap_drop);

    let is_wanted = |capability: Capability| {
        let selector = Selector::One(capability);
        if dropped.contains(&Selector::All) {
            return added.contains(&selector);
        }
        let is_granted = DEFAULT.contains(&capability) || added.contains(&Selector::All) || added.contains(&selector);
        is_granted && !dropped.contains(&selector)
    };

    let mut capabilities = Vec::from_iter(caps::all());
    capabilities.retain(|capability| host & capability.bitmask() != 0 && is_wanted(*capability));
    capabilities.sort_by_key(Capability::index);
    capabilities.iter().map(Capability::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(add: &[&str], drop: &[&str]) -> Vec<String> {
        let owned = |list: &[&str]| list.iter().map(|name| (*name).to_owned()).collect();
        let privileges = Privileges { cap_add: owned(add), cap_drop: owned(drop), ..Privileges::default() };
        bounding(&privileges, u64::MAX)
    }

    #[test]
    fn adding_and_dropping_follow_docker() {
        assert_eq!(set(&[], &[]).len(), DEFAULT.len());
        assert!(set(&["net_admin"], &[]).contains(&"CAP_NET_ADMIN".to_owned()));
        assert!(!set(&[], &["CAP_CHOWN"]).contains(&"CAP_CHOWN".to_owned()));
        assert_eq!(set(&["SYS_TIME"], &["ALL"]), ["CAP_SYS_TIME"]);
        assert_eq!(set(&["ALL"], &[]).len(), caps::all().len());
        assert_eq!(set(&["ALL"], &["MKNOD"]).len(), caps::all().len() - 1);
        assert_eq!(set(&[], &["ALL"]), Vec::<String>::new());
    }

    #[test]
    fn names_ignore_case_and_prefix() {
        assert_eq!(parse("cap_all"), Some(Selector::All));
        assert_eq!(parse("Checkpoint_Restore"), Some(Selector::One(Capability::CAP_CHECKPOINT_RESTORE)));

        for name in ["", "CAP_", "CAP_CAP_CHOWN", "NO_SUCH"] {
            assert_eq!(parse(name), None, "{name}");
        }
    }

    #[test]
    fn host_mask_uses_kernel_numbers() {
        let all = Privileges { cap_add: vec!["ALL".to_owned()], ..Privileges::default() };
        for (name, number) in [("CHOWN", 0), ("NET_RAW", 13), ("SYS_ADMIN", 21), ("SETFCAP", 31), ("BPF", 39)] {
            assert_eq!(bounding(&all, 1 << number), [format!("CAP_{name}")]);
        }

        assert_eq!(bounding(&Privileges::default(), 0b11), ["CAP_CHOWN", "CAP_DAC_OVERRIDE"]);
    }
}
