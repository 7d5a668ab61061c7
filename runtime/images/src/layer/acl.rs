//! Restores the POSIX access control lists (ACLs) of a layer's files.
//!
//! Archives store an ACL either as an extended attribute in the kernel's format, or as text (`tar --acls`). Text is
//! converted if it identifies users and groups by number, because names cannot be looked up while unpacking.

use std::os::fd::AsFd;

use rustix::{
    fs::{XattrFlags, fsetxattr},
    io::Errno,
};

use crate::tar_stream::{AclKind, Entry};

/// The version of the kernel's format.
const VERSION: u32 = 2;
/// The ID in the entries that do not name a user or group.
const NO_ID: u32 = u32::MAX;

/// An ACL that cannot be restored. The file then has only its mode.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Unsupported;

/// Returns the name of the extended attribute that contains an ACL.
pub(super) const fn attribute(kind: AclKind) -> &'static [u8] {
    match kind {
        AclKind::Access => b"system.posix_acl_access",
        AclKind::Default => b"system.posix_acl_default",
    }
}

/// Returns an entry's ACL in the kernel's format, or `None` if it has no such ACL.
pub(super) fn of(entry: &Entry, kind: AclKind) -> Option<Result<Vec<u8>, Unsupported>> {
    if let Some((_, value)) = entry.xattrs.iter().find(|(name, _)| name == attribute(kind)) {
        return Some(Ok(value.clone()));
    }

    let (_, text) = entry.text_acls.iter().find(|(found, text)| *found == kind && !text.is_empty())?;
    Some(from_text(text).ok_or(Unsupported))
}

/// Sets an ACL. The inner error means that the ACL is invalid or that the file system does not support it.
pub(super) fn set(file: impl AsFd, kind: AclKind, value: &[u8]) -> Result<Result<(), Unsupported>, Errno> {
    match fsetxattr(file, attribute(kind), value, XattrFlags::empty()) {
        Err(Errno::NOTSUP | Errno::INVAL | Errno::TOOBIG | Errno::PERM) => Ok(Err(Unsupported)),
        result => result.map(Ok),
    }
}

/// Converts text such as `user::rw-,user:1000:r--,group::r--,mask::r--,other::---` to the kernel's format.
fn from_text(text: &[u8]) -> Option<Vec<u8>> {
    let lines = str::from_utf8(text).ok()?.lines().filter_map(|line| line.split('#').next());
    let rules = lines.flat_map(|line| line.split(',')).map(str::trim).filter(|rule| !rule.is_empty());
    let mut rules = rules.map(parse_rule).collect::<Option<Vec<_>>>()?;
    // The kernel requires this order.
    rules.sort_unstable();

    let mut value = VERSION.to_le_bytes().to_vec();
    for rule in rules {
        value.extend(rule.tag.to_le_bytes());
        value.extend(rule.permissions.to_le_bytes());
        value.extend(rule.id.to_le_bytes());
    }
    Some(value)
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rule {
    tag: u16,
    id: u32,
    permissions: u16,
}

/// Parses `KIND:NAME:PERMISSIONS`. Some tools append `:ID` if the name is not a number.
fn parse_rule(text: &str) -> Option<Rule> {
    let mut fields = text.split(':');
    let kind = fields.next()?;
    let name = fields.next()?;
    let letters = fields.next()?;
    let id = if name.is_empty() { NO_ID } else { fields.next().unwrap_or(name).parse().ok()? };

    let tag = match (kind, name) {
        ("user", "") => 0x01,
        ("user", _) => 0x02,
        ("group", "") => 0x04,
        ("group", _) => 0x08,
        ("mask", "") => 0x10,
        ("other", "") => 0x20,
        _ => return None,
    };

    let mut permissions = 0;
    for letter in letters.chars() {
        permissions |= match letter {
            'r' => 4,
            'w' => 2,
            'x' => 1,
            '-' => 0,
            _ => return None,
        };
    }
    Some(Rule { tag, id, permissions })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_needs_numeric_ids() {
        let numeric = from_text(b"user::rw-\nuser:7:r--\t#effective:r--\ngroup::---\nmask::r--\nother::---\n").unwrap();
        assert_eq!(numeric[12..20], [2, 0, 4, 0, 7, 0, 0, 0]);
        assert_eq!(from_text(b"user::rw-,group::---,other::---,user:anna:r--:7,mask::r--"), Some(numeric));
        assert_eq!(from_text(b"user::rw-,user:anna:r--,group::---,mask::r--,other::---"), None);
    }
}
