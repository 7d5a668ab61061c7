//! The temporary directory for copies of volumes, which is on the same file system as the volumes.

use std::fs::{self, File};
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
/// The directory that holds the files of a volume while they are being copied.
const POOL: &str = "pool";

/// A temporary directory that holds copies in `volumes/NAME`, like a data directory. It is removed when it is dropped,
/// or else when the next daemon starts.
#[derive(Debug)]
pub struct Staging {
    directory: PathBuf,
    /// The file system's device number, if it supports reflinks.
    reflink_device: Option<u64>,
}

impl Staging {
    pub fn create(volumes: &Volumes) -> io::Result<Self> {
        let mut staging = Self { directory: volumes.incoming()?, reflink_device: None };
        fs::set_permissions(&staging.directory, fs::Permissions::from_mode(0o700))?;
        // The copies must not inherit an ACL. This fails if the directory has none.
        let _ = xattr::remove(&staging.directory, "system.posix_acl_default");
        fs::create_dir(staging.directory.join("volumes"))?;

        let probe = staging.directory.join("probe");
        let clone = || -> io::Result<u64> {
            fs::write(&probe, "probe")?;
            rustix::fs::ioctl_ficlone(File::create(probe.with_extension("clone"))?, File::open(&probe)?)?;
            Ok(fs::metadata(&probe)?.dev())
        };
        staging.reflink_device = clone().ok();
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

    pub(super) fn pool(&self, name: &VolumeName) -> PathBuf {
        self.top(name).join(POOL)
    }

    /// Copies the metadata of a volume, and returns the empty directory for its contents. A home has no metadata.
    pub(super) fn add(&self, volumes: &Volumes, name: &VolumeName) -> io::Result<PathBuf> {
        fs::create_dir_all(self.path(name))?;
        if let Some(volume) = volumes.find(name) {
            copy_metadata(shoal_sys::file::parent(&volume.data), &self.top(name))?;
        }
        Ok(self.path(name))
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
