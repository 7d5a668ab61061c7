//! Packs and unpacks the directory of a group of hosts, and starts nodes in it.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::{find_libfaketime, skip, text};

/// The folder of the archives. Cargo runs these tests in `cli/`.
pub(super) const FOLDER: &str = "../tests/nodes/upgrade/stored";
/// The options of `tar` that keep owners, and the attributes of overlayfs.
const TAR_OPTIONS: [&str; 4] = ["--xz", "--numeric-owner", "--xattrs", "--xattrs-include=*"];
/// The files that only the recording needs.
const LEFT_OUT: [&str; 8] =
    ["image", "key", "bundle", "password", "stack.yml", "[123]/log", "[123]/input", "[123]/shoal.sock*"];
/// The files in which a node stores the kernel's boot ID.
const BOOT_IDS: [&str; 2] = ["data/images/layers.boot", "data/standalone/boot-id"];

/// The data directories of nodes that were killed, and the values that the checks compare with.
#[derive(Clone)]
pub(in crate::upgrade) struct Archive {
    /// The name of the file, without `.tar.xz`.
    pub(super) name: String,
    /// The format of the recorded cluster.
    pub(super) format: u64,
    /// The number of nodes.
    pub(super) nodes: usize,
}

/// The hosts on which an archive is recorded or unpacked.
pub(in crate::upgrade) struct Site {
    pub(in crate::upgrade) hosts: Hosts,
    archive: Archive,
    /// Cgroups are named after node IDs, which are the same in every run on this machine. The hosts are dropped first.
    _lock: File,
}

impl Archive {
    /// Creates hosts with the recorded directories, without starting nodes. The directories have moved since the
    /// release wrote them, so the absolute paths in them are wrong.
    pub(in crate::upgrade) fn unpack(&self, program: &Path) -> Result<Site> {
        let site = self.create_site(program)?;
        run(site.tar().arg("--extract").arg("--file").arg(self.path()))?;
        Ok(site)
    }

    /// Creates empty hosts for a recording.
    pub(super) fn begin_recording(&self, program: &Path) -> Result<Site> {
        if self.path().exists() {
            return skip(&format!("{}.tar.xz exists: delete it to record it again", self.name));
        }
        self.create_site(program)
    }

    fn create_site(&self, program: &Path) -> Result<Site> {
        if !cfg!(target_arch = "x86_64") {
            return skip("the recorded image is for x86_64");
        }

        let lock = File::create(format!("/run/lock/shoal-stored-{}", self.name))?;
        lock.lock()?;
        let site = Site { hosts: Hosts::with_count(self.nodes, program)?, archive: self.clone(), _lock: lock };

        // A test that was killed has left its link behind.
        if site.link().is_symlink() {
            fs::remove_file(site.link())?;
        }
        symlink(site.hosts.path(""), site.link())?;
        Ok(site)
    }

    fn path(&self) -> PathBuf {
        Path::new(FOLDER).join(format!("{}.tar.xz", self.name))
    }
}

impl Site {
    /// Returns a link to the directory of the hosts that has the same path in every run, for bind mounts.
    pub(super) fn link(&self) -> PathBuf {
        PathBuf::from(format!("/run/shoal-stored-{}", self.archive.name))
    }

    /// Starts the node of a host, without waiting.
    pub(in crate::upgrade) fn launch(&mut self, index: usize) -> Result<()> {
        let directory = self.hosts.path("");
        let host = &mut self.hosts.hosts[index];
        let mut command = host.up_command(&[]);

        // The backup targets refer to their repositories through the working directory.
        command.current_dir(&directory).env("SHOAL_CDI_SPEC_DIR", host.node.directory.join("cdi"));
        // By default, a node deletes the recorded logs 14 days after the recording.
        command.env("SHOAL_LOG_MAX_AGE", "36500d");
        // Tasks must not move to a node that has started later while a check reads their files.
        command.env("SHOAL_REBALANCE_DELAY", "1h");
        if self.archive.format == 1 {
            set_clock_to_recording(&mut command, &directory)?;
        }
        host.launch_command(command)
    }

    /// Restarts the daemon of a host with a binary, without waiting for the new daemon. The tasks keep running.
    pub(in crate::upgrade) fn relaunch(&mut self, index: usize, program: &Path) -> Result<()> {
        let host = &mut self.hosts.hosts[index];
        host.end()?;
        program.clone_into(&mut host.program);
        self.launch(index)
    }

    /// Kills all nodes, and writes the archive.
    pub(super) fn save(mut self) -> Result<()> {
        for host in &mut self.hosts.hosts {
            host.die();

            // The nodes must detect a reboot on every machine, including the machine that has recorded them.
            for name in BOOT_IDS {
                let path = host.node.directory.join(name);
                if path.exists() {
                    fs::write(path, "an earlier boot\n")?;
                }
            }
        }

        // The mounts of the killed tasks would not survive a reboot.
        let mut command = self.tar();
        command.args(["--create", "--one-file-system", "--sort=name", "--anchored"]);
        for name in LEFT_OUT {
            command.arg(format!("--exclude=./{name}"));
        }
        run(command.arg("--file").arg(self.archive.path()).arg("."))
    }

    /// Returns a `tar` command for the directory of the hosts.
    fn tar(&self) -> Command {
        let mut command = Command::new("tar");
        command.args(TAR_OPTIONS).arg("--directory").arg(self.hosts.path(""));
        command
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // If this fails, the next run replaces the link.
        let _ = fs::remove_file(self.link());
    }
}

pub(super) fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", text(&output));
    Ok(())
}

/// Starts the node's clock an hour after the recording. In format 1, nodes reject each other once their certificates
/// have expired, which takes ten years. Later formats accept the expired certificates of members.
fn set_clock_to_recording(command: &mut Command, directory: &Path) -> Result<()> {
    let recorded = fs::metadata(directory.join("1/data/identity/name"))?.mtime();
    command.env("LD_PRELOAD", find_libfaketime()?).env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
    command.env("FAKETIME_FMT", "%s").env("FAKETIME", format!("@{}", recorded + 3600));
    Ok(())
}
