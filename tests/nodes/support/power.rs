//! Cuts the power of a disk, so that it loses everything that has not been synced.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};

use super::hosts::Host;
use super::{skip, text};

/// Calls `EXT4_IOC_SHUTDOWN` with `EXT4_GOING_FLAGS_NOLOGFLUSH`, which writes neither data nor the journal.
const SHUT_DOWN: &str = "open my $f, '<', shift or die $!; my $how = pack 'L', 2; ioctl $f, 0x8004587d, $how or die $!";
/// These options keep ext4 from writing anything earlier than it must.
const OPTIONS: &str = "loop,noauto_da_alloc,commit=600";

/// An ext4 file system on a loop device. Dropping it unmounts it.
pub(crate) struct Disk {
    image: PathBuf,
    point: PathBuf,
}

impl Disk {
    /// Mounts an empty disk at `point`. Its sparse image is stored next to that directory.
    pub(crate) fn mount(point: &Path, megabytes: usize) -> Result<Self> {
        if !Path::new("/dev/loop-control").exists() {
            return skip("this machine has no loop devices");
        }

        let disk = Self { image: point.with_extension("ext4"), point: point.to_owned() };
        fs::create_dir_all(point)?;
        run(Command::new("mkfs.ext4").arg("-q").arg(&disk.image).arg(format!("{megabytes}M")))?;
        disk.attach()?;
        Ok(disk)
    }

    /// Gives a host a disk for its data directory. Call this before the node first starts.
    pub(crate) fn of(host: &Host, megabytes: usize) -> Result<Self> {
        Self::mount(&host.node.directory.join("data"), megabytes)
    }

    /// Stops all writing. Every access fails until [`Self::power_on`].
    pub(crate) fn power_off(&self) -> Result<()> {
        self.ensure_mounted()?;
        run(Command::new("perl").args(["-e", SHUT_DOWN]).arg(&self.point))
    }

    /// Mounts what had reached the disk before [`Self::power_off`].
    pub(crate) fn power_on(&self) -> Result<()> {
        self.mount_copy_of(&self.image)
    }

    /// Writes everything to the disk, as a shutdown does.
    pub(crate) fn sync(&self) -> Result<()> {
        run(Command::new("sync").arg("--file-system").arg(&self.point))
    }

    /// Saves the contents of the disk while it is in use, as a hypervisor does.
    pub(crate) fn take_snapshot(&self) -> Result<()> {
        let _frozen = self.freeze()?;
        copy_image(&self.image, &self.image.with_extension("snapshot"))
    }

    /// Blocks all writes until the result is dropped. SIGKILL cannot end a process that waits for such a write.
    pub(crate) fn freeze(&self) -> Result<Frozen<'_>> {
        self.ensure_mounted()?;
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.point))?;
        Ok(Frozen(self))
    }

    /// Without the mount, a test would harm the machine's own file system.
    fn ensure_mounted(&self) -> Result<()> {
        let is_mounted = fs::metadata(&self.point)?.dev() != fs::metadata(&self.image)?.dev();
        ensure!(is_mounted, "{} is not on its own disk", self.point.display());
        Ok(())
    }

    /// Mounts the contents that [`Self::take_snapshot`] has saved. The host must be off.
    pub(crate) fn revert_to_snapshot(&self) -> Result<()> {
        self.mount_copy_of(&self.image.with_extension("snapshot"))
    }

    fn mount_copy_of(&self, image: &Path) -> Result<()> {
        umount2(&self.point, MntFlags::MNT_DETACH)?;

        // Other mount namespaces can still hold the old file system, so the new one needs its own device.
        let copy = self.image.with_extension("copy");
        copy_image(image, &copy)?;
        fs::rename(copy, &self.image)?;
        self.attach()
    }

    /// Cuts the power of a host whose data directory is on this disk, and starts its node with a new boot ID.
    pub(crate) fn power_cycle(&self, host: &mut Host, arguments: &[&str]) -> Result<()> {
        self.power_off()?;
        host.die();
        self.power_on()?;
        host.up_through(new_boot(host)?, arguments)
    }

    fn attach(&self) -> Result<()> {
        run(Command::new("mount").args(["-o", OPTIONS]).arg(&self.image).arg(&self.point))
    }
}

/// A disk whose file system is frozen.
pub(crate) struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.point)) {
            println!("     a disk stays frozen: {error:#}");
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // The removal of the hosts may already have unmounted the disk.
        let _ = umount2(&self.point, MntFlags::MNT_DETACH);
    }
}

/// Returns a command that runs its arguments with a new boot ID, in a new mount namespace.
pub(crate) fn new_boot(host: &Host) -> Result<Command> {
    let boot_id = host.node.directory.join("boot-id");
    std::io::copy(&mut File::open("/proc/sys/kernel/random/uuid")?, &mut File::create(&boot_id)?)?;

    let script = r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script]).arg(boot_id);
    Ok(command)
}

fn copy_image(from: &Path, to: &Path) -> Result<()> {
    run(Command::new("cp").arg("--sparse=always").arg(from).arg(to))
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", text(&output));
    Ok(())
}
