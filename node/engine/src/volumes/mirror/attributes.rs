//! Copies the owner, the mode, the modification time and the extended attributes of a file, which include its ACLs.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Stat, Timespec, Timestamps, utimensat};

use super::tree::path_of;

/// The prefixes of the attributes that a copy must have. The others, such as the compression of Btrfs or the label of
/// SELinux, belong to one file system or one directory.
const PORTABLE: [&str; 3] = ["user.", "system.posix_acl_", "security.capability"];

#[derive(Debug)]
pub(in crate::volumes) struct Attributes {
    user: u32,
    group: u32,
    /// Includes the type of the file.
    pub(super) mode: u32,
    modified: Timespec,
    extended: Vec<(OsString, Vec<u8>)>,
}

impl Attributes {
    pub(in crate::volumes) fn read(file: BorrowedFd<'_>, stat: &Stat) -> io::Result<Self> {
        let path = path_of(file);
        let names: Vec<OsString> = match xattr::list_deref(&path) {
            Ok(names) => names.collect(),
            Err(error) if error.kind() == io::ErrorKind::Unsupported => Vec::new(),
            Err(error) => return Err(error),
        };

        let mut extended = Vec::new();
        for name in names {
            extended.extend(xattr::get_deref(&path, &name)?.map(|value| (name, value)));
        }

        let modified = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec as _ };
        Ok(Self { user: stat.st_uid, group: stat.st_gid, mode: stat.st_mode, modified, extended })
    }

    /// Applies the attributes to a file of the same type.
    pub(in crate::volumes) fn apply(&self, path: &Path) -> io::Result<()> {
        // Changing the owner removes capabilities and the set-user-ID bit, so it comes first.
        lchown(path, Some(self.user), Some(self.group))?;
        for (name, value) in &self.extended {
            if let Err(error) = xattr::set(path, name, value)
                && PORTABLE.iter().any(|prefix| name.as_encoded_bytes().starts_with(prefix.as_bytes()))
            {
                return Err(io::Error::new(error.kind(), format!("cannot copy the attribute {name:?}: {error}")));
            }
        }
        if FileType::from_raw_mode(self.mode) != FileType::Symlink {
            fs::set_permissions(path, Permissions::from_mode(self.mode))?;
        }

        let times = Timestamps { last_access: self.modified, last_modification: self.modified };
        Ok(utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}
