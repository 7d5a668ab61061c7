//! The backup storage: two targets with restic repositories, which all machines reach.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::application::VOLUME;
use crate::support::{skip, text};

pub(super) const PASSWORD_FILE: &str = "backup-password";
const PASSWORD: &str = "password";
/// A fault of the storage strikes the first target.
pub(super) const TARGETS: [&str; 2] = ["near", "far"];

pub(super) struct Storage {
    directory: PathBuf,
    /// The file that cannot be read, with its real contents.
    unreadable: Option<(PathBuf, Vec<u8>)>,
}

impl Storage {
    /// Creates the empty repositories, and the password file in `directory`.
    pub(super) fn create(directory: &Path) -> Result<Self> {
        if Command::new("restic").arg("version").output().is_err() {
            return skip("restic is not installed");
        }

        let storage = Self { directory: directory.join("storage"), unreadable: None };
        fs::write(directory.join(PASSWORD_FILE), PASSWORD)?;

        for target in TARGETS {
            let empty = empty_repository(target)?;
            fs::create_dir_all(storage.location(target))?;
            for repository in [storage.volume_repository(target), storage.location(target).join("cluster")] {
                run(Command::new("cp").arg("--recursive").arg(&empty).arg(repository))?;
            }
        }
        Ok(storage)
    }

    pub(super) fn location(&self, target: &str) -> PathBuf {
        self.directory.join(target)
    }

    pub(super) fn volume_repository(&self, target: &str) -> PathBuf {
        self.location(target).join(format!("volume-{VOLUME}"))
    }

    pub(super) fn is_readable(&self) -> bool {
        self.unreadable.is_none()
    }

    /// Returns nothing for the newest snapshot file of the volume, as a network file system can.
    pub(super) fn fail_read(&mut self) -> Result<()> {
        let mut files = Vec::new();
        for entry in fs::read_dir(self.volume_repository(TARGETS[0]).join("snapshots"))? {
            let entry = entry?;
            files.push((entry.metadata()?.modified()?, entry.path()));
        }

        let (_, newest) = files.into_iter().max().context("the repository has no snapshot")?;
        self.unreadable = Some((newest.clone(), fs::read(&newest)?));
        Ok(fs::write(newest, "")?)
    }

    pub(super) fn repair(&mut self) -> Result<()> {
        match self.unreadable.take() {
            Some((path, contents)) if path.exists() => Ok(fs::write(path, contents)?),
            _ => Ok(()),
        }
    }
}

/// Writes the program that a machine runs as `restic` to a directory. See `restic.sh`.
pub(super) fn install_restic(directory: &Path) -> Result<()> {
    fs::create_dir(directory)?;
    fs::write(directory.join("cheapen_key.py"), include_str!("cheapen_key.py"))?;
    fs::write(directory.join("restic.sh"), include_str!("restic.sh"))?;
    // Another thread may fork while this process writes a file, which could then not be executed.
    run(Command::new("install").args(["restic.sh", "restic"]).current_dir(directory))
}

/// Returns a repository that all cases copy, because `restic init` needs more than a second of processor time.
/// Each target has its own, because the ID of a repository identifies its storage.
fn empty_repository(target: &str) -> Result<PathBuf> {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let repository = cache.join(format!("empty-restic-repository-{target}"));
    if repository.exists() {
        return Ok(repository);
    }

    let scratch = tempfile::tempdir_in(cache)?;
    let new = scratch.path().join("repository");
    let programs = scratch.path().join("bin");
    install_restic(&programs)?;

    let mut init = Command::new(programs.join("restic"));
    init.env("PATH", format!("{}:{}", programs.display(), std::env::var("PATH")?));
    run(init.arg("init").env("RESTIC_REPOSITORY", &new).env("RESTIC_PASSWORD", PASSWORD))?;

    // The rename fails if another case was quicker.
    let renamed = fs::rename(new, &repository);
    ensure!(repository.exists(), "cannot keep the repository: {renamed:?}");
    Ok(repository)
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", text(&output));
    Ok(())
}
