//! A manager, a worker whose disk can lose power, a spare host, and a small file system for the repositories.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::monitoring::receiver::Receiver;
use crate::support::hosts::{Host, Hosts};
use crate::support::office::IDLE;
use crate::support::power::Disk;
use crate::support::{PROGRAM, skip, tools, until};

pub(super) const MANAGER: usize = 0;
pub(super) const WORKER: usize = 1;
pub(super) const SPARE: usize = 2;

/// Links all programs into `bin`, which is the daemon's search path. restic gets another name there.
const LINK_PROGRAMS: &str = "mkdir bin; ln -s /usr/bin/* /usr/sbin/* bin || true; rm -f bin/restic
    ln -s \"$(command -v restic)\" bin/real-restic";

pub(super) struct Site {
    pub(super) alerts: Receiver,
    pub(super) hosts: Hosts,
    pub(super) disk: Disk,
}

impl Site {
    /// The service `db` mounts the volume `data` on the worker, which has no restic yet.
    pub(super) fn create() -> Result<Self> {
        Self::on_hosts(Hosts::create(Path::new(PROGRAM))?)
    }

    /// Like [`Self::create`], but each host has its own `/srv`.
    pub(super) fn with_host_paths() -> Result<Self> {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.separate_disks()?;
        Self::on_hosts(hosts)
    }

    fn on_hosts(mut hosts: Hosts) -> Result<Self> {
        if hosts.hosts[MANAGER].shell("restic version").is_err() {
            return skip("restic is not installed");
        }
        for host in &mut hosts.hosts {
            shell(host, LINK_PROGRAMS)?;
            host.environment.push(("PATH", host.node.directory.join("bin").display().to_string().leak()));
        }
        fs::create_dir(hosts.path("storage"))?;
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("shoal"), &hosts.path("storage"), Some("tmpfs"), flags, Some("size=64m"))?;

        let disk = Disk::of(&hosts.hosts[WORKER], 256)?;
        hosts.hosts[MANAGER].up(&[])?;
        let token = hosts.hosts[MANAGER].ok("join-token worker --quiet")?;
        let seed = format!("{}:7946", hosts.hosts[MANAGER].node.address);
        hosts.hosts[WORKER].up(&["--seed", &seed, "--token", token.trim()])?;

        let alerts = Receiver::start_at(&hosts.hosts[MANAGER].node.namespace, "127.0.0.1", &[])?;
        let site = Self { alerts, hosts, disk };
        site.install_restic(MANAGER)?;
        site.install_restic(SPARE)?;
        site.deploy()?;
        Ok(site)
    }

    fn deploy(&self) -> Result<()> {
        let image =
            tools::archive(&self.hosts.path(""), "127.0.0.1:9/box:1", &json!({ "Cmd": ["/bin/sh", "-c", IDLE] }))?;
        self.wait_for_worker()?;
        self.on(WORKER, "shoal volume create --label kind=ledger data")?;
        self.write(WORKER, "first")?;
        until("the manager knows the volume", || self.run("shoal backup ls 2>&1 | grep -w data"))?;

        self.run(&format!("shoal image load {}; shoal alert add --delay 1s {}", image.display(), self.alerts.url))?;
        self.run(
            "echo good | shoal secret create key -
            shoal network create --driver overlay back
            shoal service create --name db --update-monitor 100ms --secret key --network back \
                --mount source=data,target=/data 127.0.0.1:9/box:1",
        )
        .map(drop)
    }

    pub(super) fn install_restic(&self, host: usize) -> Result<()> {
        fs::write(self.path(host, "restic.sh"), include_str!("restic.sh"))?;
        self.on(host, "install restic.sh bin/restic").map(drop)
    }

    /// Runs a script on a host. `$STORAGE` is the location of the repositories.
    pub(super) fn on(&self, host: usize, script: &str) -> Result<String> {
        shell(&self.hosts.hosts[host], script)
    }

    pub(super) fn run(&self, script: &str) -> Result<String> {
        self.on(MANAGER, script)
    }

    /// Runs a command that must fail with this text.
    pub(super) fn fails(&self, host: usize, command: &str, text: &str) -> Result<()> {
        let printed = self.on(host, &format!("! {command}"))?;
        ensure!(printed.contains(text), "{command}: {printed}");
        Ok(())
    }

    /// Waits until a command on the manager prints this text.
    pub(super) fn shows(&self, command: &str, text: &str) -> Result<()> {
        until(&format!("`{command}` prints {text:?}"), || {
            let printed = self.run(command)?;
            ensure!(printed.contains(text), "{printed}");
            Ok(())
        })
    }

    /// Returns the IDs of the stored backups of the volume `data`.
    pub(super) fn snapshots(&self) -> Result<Vec<String>> {
        let listed = self.run("shoal backup snapshots --quiet data 2> /dev/null")?;
        Ok(listed.lines().map(str::to_owned).collect())
    }

    pub(super) fn dashboard_shows(&self, page: &str, text: &str) -> Result<String> {
        self.hosts.hosts[MANAGER].dashboard_shows(page, &[text])
    }

    pub(super) fn wait_for_worker(&self) -> Result<()> {
        self.shows("shoal node ls --format '{{.Hostname}} {{.Status}}'", "node2 Ready")?;
        until("the worker responds", || self.run("shoal status --json | grep '\"agreed\": *true'")).map(drop)
    }

    /// Replaces the data of the volume, and syncs it.
    pub(super) fn write(&self, host: usize, version: &str) -> Result<()> {
        let script = format!(
            "cd data/volumes/data/_data; head -c 4000000 /dev/urandom > bulk; sha256sum bulk > sum
            echo {version} > version; sync bulk sum version ."
        );
        self.on(host, &script).map(drop)
    }

    /// Checks that a volume on a host has exactly the data of one call of [`Self::write`].
    pub(super) fn has(&self, host: usize, volume: &str, version: &str) -> Result<()> {
        let found = self.on(host, &format!("cd data/volumes/{volume}/_data; sha256sum --quiet -c sum; cat version"))?;
        ensure!(found.trim() == version, "expected {version}, found {found}");
        Ok(())
    }

    /// Sets the fault of a host's restic. An empty text ends the fault.
    pub(super) fn set_fault(&self, host: usize, fault: &str) -> Result<()> {
        Ok(fs::write(self.path(host, "bin/fault"), fault)?)
    }

    pub(super) fn wait_for_stall(&self, host: usize) -> Result<()> {
        until("a part of the archive has been sent", || Ok(fs::remove_file(self.path(host, "bin/stalled"))?))
    }

    fn path(&self, host: usize, name: &str) -> PathBuf {
        self.hosts.hosts[host].node.directory.join(name)
    }
}

fn shell(host: &Host, script: &str) -> Result<String> {
    let programs = Path::new(PROGRAM).parent().context("expected a folder")?.display();
    let socket = host.node.socket();
    let directory = host.node.directory.display();
    host.shell(&format!(
        "set -e; exec 2>&1; cd {directory}
        export PATH={programs}:$PATH SHOAL_SOCKET={} STORAGE=$(realpath ../storage)
        {script}",
        socket.display()
    ))
}
