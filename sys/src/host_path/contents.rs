//! Tells what is at a host path, and whether other hosts can have the same files.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use rustix::fs::{major, minor, statfs, statvfs};
use shoal_cluster::reports::host_paths::{PathFinding, PathState};

/// The values of `f_type` for network file systems. Any other file system is local, which can cost a failover but
/// never data.
const NETWORK_TYPES: [u32; 8] = [
    0x0000_6969, // NFS
    0x0000_517b, // SMB
    0xff53_4d42, // CIFS
    0xfe53_4d42, // SMB 2 and 3
    0x00c3_6400, // CephFS
    0x0116_1970, // GFS2
    0x7461_636f, // OCFS2
    0x0bd0_0bd0, // Lustre
];
const FUSE_TYPE: u32 = 0x6573_5546;
const NETWORK_FUSE_TYPES: [&str; 6] =
    ["fuse.glusterfs", "fuse.ceph", "fuse.ceph-fuse", "fuse.juicefs", "fuse.mfs", "fuse.moosefs"];
/// The entries that a directory without data can have.
const PLACEHOLDERS: [&str; 3] = ["lost+found", ".gitkeep", ".keep"];

/// Examines a path whose file system has just responded.
pub(super) fn examine(path: &Path) -> io::Result<PathFinding> {
    let metadata = fs::metadata(path)?;
    if metadata.file_type().is_block_device() {
        return Ok(PathFinding { state: PathState::Filled, file_system: None });
    }
    if !metadata.is_dir() && !metadata.is_file() {
        return Ok(PathFinding { state: PathState::Object, file_system: None });
    }

    let is_empty = || if metadata.is_dir() { is_empty_directory(path) } else { metadata.len() == 0 };
    let state = if is_shared(path, metadata.dev())? {
        PathState::Shared
    } else if is_empty() {
        PathState::Empty
    } else {
        PathState::Filled
    };

    let id = statvfs(path)?.f_fsid;
    Ok(PathFinding { state, file_system: (id != 0).then_some(id) })
}

/// A directory that cannot be read is not empty.
fn is_empty_directory(path: &Path) -> bool {
    let is_placeholder = |entry: fs::DirEntry| PLACEHOLDERS.iter().any(|name| entry.file_name() == *name);
    fs::read_dir(path).is_ok_and(|mut entries| entries.all(|entry| entry.is_ok_and(is_placeholder)))
}

fn is_shared(path: &Path, device: u64) -> io::Result<bool> {
    // The field's type depends on the platform, and is signed on some.
    let kind = statfs(path)?.f_type as u32;
    if kind != FUSE_TYPE {
        return Ok(NETWORK_TYPES.contains(&kind));
    }

    let mounts = fs::read("/proc/thread-self/mountinfo")?;
    Ok(is_network_fuse(&String::from_utf8_lossy(&mounts), &format!("{}:{}", major(device), minor(device))))
}

/// Looks up a device in the text of `mountinfo`. See proc(5).
fn is_network_fuse(mounts: &str, device: &str) -> bool {
    let line = mounts.lines().find(|line| line.split(' ').nth(2) == Some(device));
    let Some((_, file_system)) = line.and_then(|line| line.split_once(" - ")) else { return false };
    let Some((kind, source)) = file_system.split_once(' ') else { return false };

    // MooseFS sets a subtype only on request.
    NETWORK_FUSE_TYPES.contains(&kind) || source.starts_with("mfs#")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(path: &Path) -> PathState {
        examine(path).unwrap().state
    }

    #[test]
    fn placeholders_are_no_contents() {
        let top = tempfile::tempdir().unwrap();
        let keep = top.path().join(".keep");
        fs::create_dir(top.path().join("lost+found")).unwrap();
        fs::write(&keep, "").unwrap();
        assert_eq!([state(top.path()), state(&keep)], [PathState::Empty; 2]);

        let rows = top.path().join("rows");
        fs::write(&rows, "1").unwrap();
        assert_eq!([state(top.path()), state(&rows)], [PathState::Filled; 2]);
    }

    #[test]
    fn sockets_and_devices_are_objects() {
        let top = tempfile::tempdir().unwrap();
        let socket = top.path().join("socket");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert_eq!([state(&socket), state(Path::new("/dev/null"))], [PathState::Object; 2]);
    }

    #[test]
    fn only_known_fuse_types_are_shared() {
        let mounts = "40 1 0:50 / /var/data rw shared:1 - fuse.glusterfs one:/data rw\n\
                      41 1 0:51 / /mnt/pool rw - fuse.mergerfs 1:2 rw\n\
                      42 1 0:52 / /mnt/mfs rw - fuse mfs#master:9421 rw\n";
        let shared = ["0:50", "0:51", "0:52", "0:5"].map(|device| is_network_fuse(mounts, device));
        assert_eq!(shared, [true, false, true, false]);
    }
}
