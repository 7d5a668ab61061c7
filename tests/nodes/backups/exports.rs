//! Tests consistent volume exports and node backups next to a task that writes all the time.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;

use crate::support::hosts::{Host, Hosts};
use crate::support::shell::{IDLE, shell, wait_for_output};
use crate::support::{PROGRAM, signal, skip, traces, until};

/// Appends a byte to `a` and then to `z`, so at any instant `a` is as long as `z` or one byte longer.
const WRITER: &str =
    "cd /ledger; busybox truncate -s 0 a z; while :; do echo >> a; echo >> z; busybox usleep 500; done";

/// Creates the volume `ledger` on a host, and the service `writer` that writes to it.
fn start_writer(host: &Host, options: &str) -> Result<()> {
    host.ok("volume create ledger")?;
    shell(host, "head -c 8000000 /dev/urandom > data/volumes/ledger/_data/middle")?;
    let create =
        "shoal service create --name writer --init --update-monitor 100ms --mount source=ledger,target=/ledger";
    shell(host, &format!("{create} {options} box:1 sh -c '{WRITER}'"))?;
    wait_for_writes(host)
}

fn remove_writer(host: &Host) -> Result<()> {
    host.ok("service rm writer")?;
    until("the volume is no longer in use", || host.ok("volume rm ledger")).map(drop)
}

fn written(host: &Host) -> Result<u64> {
    Ok(fs::metadata(host.node.directory.join("data/volumes/ledger/_data/z"))?.len())
}

fn wait_for_writes(host: &Host) -> Result<()> {
    let before = until("the writer has started", || written(host))?;
    until("the writer is running", || {
        let now = written(host)?;
        ensure!(now != before && now > 0, "the file still has {now} bytes");
        Ok(())
    })
}

fn wait_for_cleanup(host: &Host) -> Result<()> {
    wait_for_output(host, "echo \"<$(ls -A data/volumes/.incoming 2>/dev/null)>\"", &["<>"]).map(drop)
}

/// Checks that an archive in the host's directory shows the writer's files at one instant.
fn check_consistent(host: &Host, archive: &str, folder: &str) -> Result<()> {
    let size = |name: &str| -> Result<u64> {
        Ok(shell(host, &format!("tar -xOf {archive} {folder}/{name} | wc -c"))?.trim().parse()?)
    };
    let first = size("a")?;
    let last = size("z")?;
    ensure!(last > 0 && (first == last || first == last + 1), "a has {first} bytes, and z has {last}");
    ensure!(size("middle")? == 8_000_000);
    Ok(())
}

/// A lease on a file of the volume. The copy waits to open that file, which keeps a pause open.
///
/// The volume must be on a tmpfs, whose files are copied only during the pause.
struct Lease {
    holder: Child,
    /// Exists once a process waits for the lease.
    waits: PathBuf,
}

impl Lease {
    fn on(host: &Host) -> Result<Self> {
        // 1024 is F_SETLEASE, and 1 is F_WRLCK.
        let script = r#"open my $file, "<", "data/volumes/ledger/_data/middle" or die $!;
            $SIG{IO} = sub { open my $mark, ">", "waits" };
            select undef, undef, undef, 0.05 until fcntl $file, 1024, 1;
            open my $mark, ">", "leased"; sleep 1 while 1"#;
        shell(host, "rm -f leased waits")?;
        let holder = Command::new("perl").args(["-e", script]).current_dir(&host.node.directory).spawn()?;
        let lease = Self { holder, waits: host.node.directory.join("waits") };
        until("the file is leased", || Ok(fs::metadata(host.node.directory.join("leased"))?))?;
        Ok(lease)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

/// Starts an export through `host`, and returns once the copy is waiting, with the writer paused.
fn start_held_export(host: &Host, lease: &Lease) -> Result<Child> {
    // A test run in the background of a script inherits an ignored SIGINT.
    let mut export = Command::new("env");
    export.args(["--default-signal=INT", PROGRAM]);
    export.arg("--socket").arg(host.node.socket()).args(["volume", "export", "--pause", "ledger", "--output"]);
    let export = export.arg(host.node.directory.join("held.tar")).stderr(Stdio::null()).spawn()?;
    until("the copy has started", || Ok(fs::metadata(&lease.waits)?))?;
    Ok(export)
}

/// Kills the process that keeps the host's container frozen.
fn kill_freezer(host: &Host) -> Result<()> {
    let is_freezer = |pid: &i32| {
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.contains("\0freeze\0") && line.contains(&format!("{}/", host.node.directory.display()))
    };
    signal(traces::pids().into_iter().find(is_freezer).context("no container is frozen")?, Signal::SIGKILL)
}

pub(crate) fn paused_export_is_consistent(hosts: &mut Hosts) -> Result<()> {
    let [first, _, third] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    start_writer(third, "--health-cmd : --health-interval 200ms --health-timeout 2s --health-retries 1")?;
    let tasks = hosts.settle("writer", 1)?;

    let printed = shell(first, "shoal volume export -o ledger.tar ledger")?;
    ensure!(printed.contains("Paused 1 task for") && printed.contains("to copy"), "{printed}");
    check_consistent(first, "ledger.tar", ".")?;

    // The pause outlasts the timeout of the health check, and a second writer tries to start.
    let lease = Lease::on(third)?;
    let mut export = start_held_export(first, &lease)?;
    let frozen_at = written(third)?;
    let late = "--name late --init --mount source=ledger,target=/ledger box:1 sh -c 'touch /ledger/late; sleep 1000'";
    shell(first, &format!("shoal service create --detach {late}"))?;
    wait_for_output(first, "shoal service ps late", &["Starting"])?;
    std::thread::sleep(std::time::Duration::from_secs(3));
    ensure!(written(third)? == frozen_at, "the writer was not paused");

    drop(lease);
    ensure!(export.wait()?.success());
    check_consistent(first, "held.tar", ".")?;
    ensure!(!shell(first, "tar -tf held.tar")?.contains("late"), "a task started during the snapshot");
    wait_for_output(third, "ls data/volumes/ledger/_data", &["late"])?;
    wait_for_writes(third)?;
    ensure!(hosts.settle("writer", 1)? == tasks, "the paused task was replaced");
    first.ok("service rm late")?;
    wait_for_cleanup(third)?;

    remove_writer(third)
}

pub(crate) fn paused_tasks_always_resume(hosts: &mut Hosts) -> Result<()> {
    start_writer(&hosts.hosts[2], "")?;
    let tasks = hosts.settle("writer", 1)?;
    let [first, _, third] = &mut hosts.hosts[..] else { unreachable!("the cluster has three hosts") };

    // The client is interrupted, on another node and on the volume's node.
    for client in [&*first, &*third] {
        let lease = Lease::on(third)?;
        let mut export = start_held_export(client, &lease)?;
        signal(i32::try_from(export.id())?, Signal::SIGINT)?;
        export.wait()?;
        wait_for_writes(third)?;
        drop(lease);
        wait_for_cleanup(third)?;
    }

    let lease = Lease::on(third)?;
    let limited = "echo earlier > held.tar; shoal volume export -o held.tar ledger || cat held.tar";
    wait_for_output(first, limited, &["took longer than 5s", "--pause-timeout", "earlier"])?;
    wait_for_writes(third)?;
    drop(lease);
    wait_for_cleanup(third)?;

    // The daemon is killed, and the task resumes before the next daemon starts.
    let lease = Lease::on(third)?;
    let mut export = start_held_export(third, &lease)?;
    third.signal(Signal::SIGKILL)?;
    third.ended()?;
    wait_for_writes(third)?;
    ensure!(!export.wait()?.success());
    drop(lease);
    shell(third, "ls data/volumes/.incoming/*")?;
    third.up(&[])?;
    wait_for_cleanup(third)?;

    // The daemon is killed together with the process that would resume the task.
    let lease = Lease::on(third)?;
    let mut export = start_held_export(third, &lease)?;
    third.signal(Signal::SIGSTOP)?;
    kill_freezer(third)?;
    third.signal(Signal::SIGKILL)?;
    third.ended()?;
    ensure!(!export.wait()?.success());
    drop(lease);
    third.up(&[])?;
    wait_for_writes(third)?;

    hosts.ready()?;
    ensure!(hosts.settle("writer", 1)? == tasks, "the paused task was replaced");
    remove_writer(&hosts.hosts[2])
}

pub(crate) fn export_on_a_full_disk(hosts: &mut Hosts) -> Result<()> {
    let third = &hosts.hosts[2];
    third.ok("volume create large")?;
    shell(third, "fallocate -l 130M data/volumes/large/_data/file")?;

    let printed = shell(third, "shoal volume export large | tar -xO ./file | wc -c")?;
    ensure!(printed.trim() == (130 << 20).to_string(), "an idle volume needs no copy: {printed}");

    third.ok(&format!("service create --name user --mount source=large,target=/large {IDLE}"))?;
    wait_for_output(third, "shoal volume export -o large.tar large", &["temporary copy needs", "status 1"])?;
    third.ok("service rm user")?;
    until("the volume is no longer in use", || third.ok("volume rm large")).map(drop)
}

/// Unmounts a file system when it is dropped.
struct Mounted(PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = umount2(&self.0, MntFlags::MNT_DETACH);
    }
}

pub(crate) fn reflink_export_needs_no_flag(hosts: &mut Hosts) -> Result<()> {
    let [first, second, _] = &hosts.hosts[..] else { unreachable!("the cluster has three hosts") };
    let mount = "truncate -s 320M xfs && mkfs.xfs -q -m reflink=1 xfs && mount -o loop xfs data/volumes";
    let mounted = Command::new("sh").args(["-c", mount]).current_dir(&second.node.directory).output()?;
    if !mounted.status.success() {
        return skip(&format!("cannot mount an XFS image: {}", String::from_utf8_lossy(&mounted.stderr)));
    }
    let _mounted = Mounted(second.node.directory.join("data/volumes"));

    start_writer(second, "")?;
    // There is no room for a second copy of this file.
    shell(second, "fallocate -l 150M data/volumes/ledger/_data/large")?;
    hosts.settle("writer", 1)?;
    wait_for_output(first, "shoal volume export -o cloned.tar ledger", &["Paused 1 task", "to clone", "status 0"])?;
    check_consistent(first, "cloned.tar", ".")?;

    wait_for_writes(second)?;
    wait_for_cleanup(second)?;
    remove_writer(second)
}

pub(crate) fn node_is_restored_from_its_backup(hosts: &mut Hosts) -> Result<()> {
    let third = &hosts.hosts[2];
    start_writer(third, "")?;
    let id = third.get("/info")?["Swarm"]["NodeID"].clone();
    let files = "cd data/volumes/ledger; stat -c '%u %g %a' _data/middle; md5sum _data/middle volume.json";
    shell(third, "chown 70:71 data/volumes/ledger/_data/middle")?;
    let before = shell(third, files)?;

    // Root in a container that has the socket must not get the keys.
    let contained = "unshare --pid --fork shoal node backup -o node.tar";
    wait_for_output(third, contained, &["only root on the node's own host", "status 1"])?;

    shell(third, "umask 022; shoal node backup --images -o node.tar")?;
    shell(third, "umask 022; { shoal node backup 2> /dev/null; } > redirected.tar")?;
    ensure!(shell(third, "stat -c %a node.tar redirected.tar")? == "600\n600\n");
    check_consistent(third, "node.tar", "volumes/ledger/_data")?;

    // Without a network, everything that the node knows comes from the backup.
    hosts.hosts[2].die();
    hosts.set_link(2, "down")?;
    let third = &mut hosts.hosts[2];
    shell(
        third,
        "find data -mindepth 1 -delete; tar --numeric-owner --acls --xattrs-include='*' -C data -xpf node.tar",
    )?;
    third.up(&[])?;
    ensure!(third.get("/info")?["Swarm"]["NodeID"] == id);
    wait_for_output(third, "shoal service ls; shoal image ls", &["writer", "box"])?;
    ensure!(shell(third, files)? == before, "{before}");

    hosts.set_link(2, "up")?;
    hosts.ready()?;
    hosts.settle("writer", 1)?;
    wait_for_writes(&hosts.hosts[2])?;
    remove_writer(&hosts.hosts[2])
}
