//! Copies volumes into a temporary directory on the same file system.
//!
//! The host's `cp` does the work, which preserves owners, links, sparse files and extended attributes.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use anyhow::{Context, ensure};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_containers::remove_tree;
use tokio::process::Command;

use super::{DATA, Volumes};

/// A copy leaves a twentieth of the file system free for running tasks, but no more than this.
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// The error output of `cp` is truncated to this many characters.
const ERROR_CHARS_MAX: usize = 1_000;

/// A temporary directory that holds copies in `volumes/NAME`, like a data directory. It is removed when it is dropped,
/// or else when the next daemon starts.
#[derive(Debug)]
pub struct Staging {
    directory: PathBuf,
    /// The file system's device number, if it supports reflinks.
    reflink_device: Option<u64>,
}

impl Staging {
    pub async fn create(volumes: &Volumes) -> io::Result<Self> {
        let mut staging = Self { directory: volumes.incoming()?, reflink_device: None };
        fs::set_permissions(&staging.directory, fs::Permissions::from_mode(0o700))?;
        fs::create_dir(staging.directory.join("volumes"))?;

        let probe = staging.directory.join("probe");
        let mut clone = Command::new("cp");
        clone.arg("--reflink=always").arg(&probe).arg(probe.with_extension("clone"));
        if fs::write(&probe, "probe").is_ok() && run(&mut clone).await.is_ok_and(|output| output.status.success()) {
            staging.reflink_device = Some(fs::metadata(&probe)?.dev());
        }
        Ok(staging)
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the path of the copy of a volume's contents.
    pub fn path(&self, name: &VolumeName) -> PathBuf {
        self.top(name).join(DATA)
    }

    /// Returns `true` if the files in `data` can be cloned, which takes almost no time and space.
    pub fn can_clone(&self, data: &Path) -> bool {
        fs::metadata(data).is_ok_and(|metadata| Some(metadata.dev()) == self.reflink_device)
    }

    /// Returns an error unless the disk has room for copies of these directories.
    pub async fn check_space(&self, directories: &[PathBuf]) -> anyhow::Result<()> {
        let mut needed = 0;
        for data in directories.iter().filter(|data| !self.can_clone(data)) {
            needed += size(data).await?;
        }

        let disk = rustix::fs::statvfs(&self.directory)?;
        let reserve = (disk.f_blocks * disk.f_frsize / 20).min(RESERVE_BYTES_MAX);
        let available = (disk.f_bavail * disk.f_frsize).saturating_sub(reserve);
        ensure!(
            needed <= available,
            "a temporary copy needs {}, but the disk can spare only {}: free some space, or scale the services that \
             write to the volume to 0",
            shoal_api::units::size(needed),
            shoal_api::units::size(available)
        );
        Ok(())
    }

    /// Copies or clones a volume. Nothing may write to the volume meanwhile.
    pub async fn copy(&self, volumes: &Volumes, name: &VolumeName) -> anyhow::Result<()> {
        let data = volumes.path(name.as_str());
        let inode = || fs::metadata(&data).map(|metadata| metadata.ino()).ok();
        let before = inode();

        fs::create_dir_all(self.path(name))?;
        copy_metadata(shoal_sys::file::parent(&data), &self.top(name))?;

        let mut cp = Command::new("cp");
        if self.can_clone(&data) {
            // Btrfs cannot clone files that have copy-on-write disabled, so `cp` must be allowed to copy them.
            cp.arg("--reflink=auto");
        }
        cp.arg("-a").arg(data.join(".")).arg(self.path(name));
        let output = run(&mut cp).await.context("cannot run `cp`")?;

        let errors: String = String::from_utf8_lossy(&output.stderr).chars().take(ERROR_CHARS_MAX).collect();
        ensure!(output.status.success(), "cannot copy volume {name}: {}", errors.trim().replace('\n', "; "));
        ensure!(inode() == before, "volume {name} was removed or replaced while it was being copied");
        Ok(())
    }

    /// Removes a partial copy.
    pub async fn discard(&self, name: &VolumeName) -> io::Result<()> {
        let top = self.top(name);
        tokio::task::spawn_blocking(move || remove_copies(&top)).await?
    }

    fn top(&self, name: &VolumeName) -> PathBuf {
        self.directory.join("volumes").join(name.as_str())
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let directory = std::mem::take(&mut self.directory);
        tokio::task::spawn_blocking(move || {
            if let Err(error) = remove_copies(&directory) {
                tracing::warn!(path = %directory.display(), %error, "cannot remove a temporary snapshot");
            }
        });
    }
}

/// Copies the files that are stored next to a volume's contents.
fn copy_metadata(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let path = entry?.path();
        if path.is_file()
            && let Some(name) = path.file_name()
            && let Err(error) = fs::copy(&path, to.join(name))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
    }
    Ok(())
}

/// Removes a directory tree. Retries, because an interrupted `cp` may still be creating files in it.
pub(super) fn remove_copies(directory: &Path) -> io::Result<()> {
    (0..10).fold(remove_tree(directory), |result, _| result.or_else(|_| remove_tree(directory)))
}

/// Returns the disk space that a directory tree uses.
async fn size(directory: &Path) -> anyhow::Result<u64> {
    let output = run(Command::new("du").arg("-sk").arg(directory.join("."))).await.context("cannot run `du`")?;
    // `du` fails if a task removes a file meanwhile, but it still prints the total.
    let text = String::from_utf8_lossy(&output.stdout);
    let kibibytes = text.split_whitespace().next().and_then(|word| word.parse::<u64>().ok());
    Ok(kibibytes.with_context(|| format!("cannot measure the size of {}", directory.display()))? << 10)
}

async fn run(command: &mut Command) -> io::Result<Output> {
    command.stdin(Stdio::null()).kill_on_drop(true).output().await
}
