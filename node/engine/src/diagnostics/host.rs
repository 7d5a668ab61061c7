//! Finds the features that this host lacks although it can run a node. Each finding includes the remedy.

use std::path::Path;
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use shoal_containers::HostFeatures;
use shoal_sys::random::random;

/// Returns the findings. `directory` is on the file system of the volumes. This call blocks.
pub fn limitations(directory: &Path, limits_where_possible: bool) -> Vec<String> {
    let memory = memory_finding(HostFeatures::get(), limits_where_possible);
    memory.into_iter().chain(exchange_finding(directory, try_exchange(directory))).collect()
}

fn memory_finding(features: HostFeatures, limits_where_possible: bool) -> Option<String> {
    // With that flag, the operator has accepted that limits are not enforced.
    if features.limits_memory || limits_where_possible {
        return None;
    }
    Some(
        "this host has no memory cgroup controller, so containers with a memory limit cannot start, and `shoal stats` \
         shows no memory usage: add `cgroup_enable=memory` to the kernel's command line \
         (/boot/firmware/cmdline.txt on Raspberry Pi OS) and reboot, or start the node with --limits-where-possible \
         to ignore the limits"
            .to_owned(),
    )
}

fn exchange_finding(directory: &Path, exchanged: io::Result<()>) -> Option<String> {
    // Other errors, such as a full disk, say nothing about the features of the file system.
    let errno = Errno::from_io_error(&exchanged.err()?)?;
    if ![Errno::INVAL, Errno::NOSYS, Errno::OPNOTSUPP].contains(&errno) {
        return None;
    }
    Some(format!(
        "the file system of {} cannot exchange two directories atomically, so volumes cannot be imported, restored or \
         moved to this node: put the data directory on ext4, XFS, Btrfs, or ZFS 2.2 or newer",
        directory.display()
    ))
}

/// Exchanges two temporary directories inside `directory`.
fn try_exchange(directory: &Path) -> io::Result<()> {
    let trial = directory.join(format!(".shoal-trial-{:016x}", u64::from_ne_bytes(random())));
    let first = trial.join("first");
    let second = trial.join("second");

    let created = fs::create_dir_all(&first).and_then(|()| fs::create_dir(&second));
    let exchanged = created.and_then(|()| Ok(renameat_with(CWD, &first, CWD, &second, RenameFlags::EXCHANGE)?));

    // The directory is missing if its creation has failed, which the caller reports.
    if let Err(error) = fs::remove_dir_all(&trial)
        && trial.exists()
    {
        tracing::warn!(directory = %trial.display(), %error, "cannot remove a temporary directory");
    }
    exchanged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_memory_controller_is_reported_unless_accepted() {
        let without = HostFeatures::default();
        assert!(memory_finding(without, false).unwrap().contains("cgroup_enable=memory"));
        assert_eq!(memory_finding(without, true), None);
        assert_eq!(memory_finding(HostFeatures { limits_memory: true, ..without }, false), None);
    }

    #[test]
    fn exchange_is_tested_without_traces() {
        let directory = tempfile::tempdir().unwrap();
        try_exchange(directory.path()).unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn only_a_rejected_exchange_blames_the_file_system() {
        let finding = |exchanged| exchange_finding(Path::new("/data"), exchanged);
        assert!(finding(Err(Errno::INVAL.into())).unwrap().contains("ZFS 2.2"));
        assert_eq!(finding(Err(Errno::NOSPC.into())), None);
        assert_eq!(finding(Ok(())), None);
    }
}
