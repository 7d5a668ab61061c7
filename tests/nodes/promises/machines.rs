//! The machines of a case, with everything that can go wrong with them: power, disks, links, clocks and daemons.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::{env, thread, time::Duration};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::application::{COMMON_DIRECTORY, OWN_DIRECTORY};
use super::history::{Event, History};
use super::{receiver, storage};
use crate::support::hosts::{Host, Hosts};
use crate::support::memory::Memory;
use crate::support::power::{self, Disk};
use crate::support::{IMAGE_HIGH_WATER, find_libfaketime, signal, text, until};

const DISK_MEGABYTES: usize = 128;
const SMALL_MEMORY_MEBIBYTES: u64 = 512;
/// libfaketime reads the offset of a clock again after this many seconds.
const CLOCK_CACHE_SECONDS: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Power {
    On,
    /// The daemon is stopped with `SIGSTOP`, and its tasks keep running.
    Hung,
    Off,
    /// The machine never returns.
    Retired,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Link {
    Connected,
    /// The machine keeps its carrier, as when a router or a VPN fails.
    Partitioned,
    Unplugged,
}

struct Machine {
    power: Power,
    link: Link,
    /// While the machine is cut off, the length of the history that it can know.
    cut_off_at: Option<usize>,
    /// The length of the history when the snapshot of the disk was taken.
    snapshot_at: usize,
    clock_offset: i64,
    disk: Disk,
    memory: Option<Memory>,
    /// The mount namespace of the current boot.
    mounts: Option<File>,
}

pub(super) struct Machines {
    machines: Vec<Machine>,
    hosts: Hosts,
    /// The addresses of two clients outside the cluster. The web service's allow list includes only the friend.
    pub(super) friend: String,
    pub(super) stranger: String,
    history: History,
    /// The path of libfaketime, if clocks can be set.
    clock_library: Option<PathBuf>,
    /// Whether the first two machines share a cable, so that each loses its carrier when the other is off.
    has_direct_cable: bool,
    /// Whether the machines that are added have little memory.
    pub(super) are_small: bool,
}

impl Machines {
    pub(super) fn new(history: History, has_adjustable_clocks: bool) -> Result<Self> {
        let hosts = Hosts::with_count(0, Path::new(""))?;
        let clock_library = if has_adjustable_clocks { Some(find_libfaketime()?) } else { None };
        Ok(Self {
            machines: Vec::new(),
            friend: hosts.add_client(100)?,
            stranger: hosts.add_client(200)?,
            hosts,
            history,
            clock_library,
            has_direct_cable: false,
            are_small: false,
        })
    }

    /// Returns `true` if a client outside the cluster gets a page from a port of a machine in time.
    pub(super) fn answers(&self, client: &str, index: usize, port: u16, seconds: f32) -> Result<bool> {
        self.hosts.answers_client(client, index, port, seconds)
    }

    /// Returns the directory that all machines and the operator share.
    pub(super) fn directory(&self) -> PathBuf {
        self.hosts.path("")
    }

    /// Returns the directory that a machine sees at `/srv`. Paths below `/tmp` are not data for shoal.
    pub(super) fn host_directory(&self, index: usize) -> PathBuf {
        self.host(index).node.directory.join("host")
    }

    pub(super) fn host(&self, index: usize) -> &Host {
        &self.hosts.hosts[index]
    }

    pub(super) fn name(&self, index: usize) -> String {
        self.host(index).node.name.clone()
    }

    pub(super) fn power(&self, index: usize) -> Power {
        self.machines[index].power
    }

    pub(super) fn is_isolated(&self, index: usize) -> bool {
        self.machines[index].link != Link::Connected
    }

    pub(super) fn cut_off_at(&self, index: usize) -> Option<usize> {
        self.machines[index].cut_off_at
    }

    pub(super) fn with_power(&self, power: Power) -> Vec<usize> {
        (0..self.machines.len()).filter(|index| self.power(*index) == power).collect()
    }

    /// Returns the machines that are on and that this machine reaches, including itself.
    pub(super) fn reachable_from(&self, index: usize) -> Vec<usize> {
        let mut reachable = self.with_power(Power::On);
        reachable.retain(|other| *other == index || !(self.is_isolated(index) || self.is_isolated(*other)));
        reachable
    }

    pub(super) fn names_reachable_from(&self, index: usize) -> Vec<String> {
        self.reachable_from(index).into_iter().map(|other| self.name(other)).collect()
    }

    /// Returns the number of machines that are not retired.
    pub(super) fn members(&self) -> usize {
        self.machines.len() - self.with_power(Power::Retired).len()
    }

    pub(super) fn are_all_well(&self) -> bool {
        let mut members = self.machines.iter().filter(|machine| machine.power != Power::Retired);
        members
            .all(|machine| machine.power == Power::On && machine.link == Link::Connected && machine.clock_offset == 0)
    }

    /// Adds a machine and boots it. Returns its index.
    pub(super) fn add(&mut self, name: &str, program: &Path, arguments: &[&str]) -> Result<usize> {
        let index = self.machines.len();
        self.hosts.add(program)?;
        let host = &mut self.hosts.hosts[index];
        name.clone_into(&mut host.node.name);
        // Lookups of images without a registry end at a closed port on the host itself.
        host.environment = vec![
            ("HTTPS_PROXY", "http://127.0.0.1:9"),
            ("NO_PROXY", "127.0.0.1"),
            ("SHOAL_IMAGE_HIGH_WATER", IMAGE_HIGH_WATER),
        ];

        let directory = &host.node.directory;
        for name in [COMMON_DIRECTORY, OWN_DIRECTORY] {
            fs::create_dir_all(directory.join("host").join(name))?;
        }
        fs::write(directory.join("clock"), "+0")?;
        storage::install_restic(&directory.join("bin"))?;
        receiver::listen(&host.node.namespace, self.history.clone())?;

        let disk = Disk::of(host, DISK_MEGABYTES)?;
        let memory = if self.are_small { Some(Memory::of(host, SMALL_MEMORY_MEBIBYTES)?) } else { None };
        self.machines.push(Machine {
            power: Power::Off,
            link: Link::Connected,
            cut_off_at: None,
            snapshot_at: 0,
            clock_offset: 0,
            disk,
            memory,
            mounts: None,
        });
        self.boot_with(index, arguments)?;
        Ok(index)
    }

    /// Treats the link between the first two machines as one cable, and gives both another link for their clients.
    pub(super) fn use_direct_cable(&mut self) -> Result<()> {
        self.has_direct_cable = true;
        for index in 0..2 {
            self.host(index).shell(&format!(
                "ip link add eth1 type veth peer name router && ip link set router up && ip link set eth1 up && \
                 ip address add 192.0.2.{}/24 dev eth1 && ip route add default via 192.0.2.200",
                index + 1
            ))?;
        }
        Ok(())
    }

    pub(super) fn boot(&mut self, index: usize) -> Result<()> {
        self.boot_with(index, &[])
    }

    fn boot_with(&mut self, index: usize, arguments: &[&str]) -> Result<()> {
        self.history.note(format!("{} boots", self.name(index)));
        self.machines[index].power = Power::On;
        self.update_links()?;
        self.host(index).shell("nft flush ruleset")?;

        let mut wrapper = power::new_boot(self.host(index))?;
        wrapper.args(["sh", "-c", r#"mount --bind "$0" "$1" && shift && exec "$@""#]);
        wrapper.arg(self.host_directory(index)).arg("/srv");
        self.start_daemon(index, wrapper, arguments)?;

        self.machines[index].mounts = Some(File::open(format!("/proc/{}/ns/mnt", self.host(index).pid()?))?);
        if self.with_power(Power::On) == [index] {
            self.history.record(Event::FirstMachineBooted);
        }
        Ok(())
    }

    fn start_daemon(&mut self, index: usize, mut wrapper: Command, arguments: &[&str]) -> Result<()> {
        if let Some(memory) = &self.machines[index].memory {
            memory.enter(&mut wrapper);
        }

        let host = &mut self.hosts.hosts[index];
        let directory = host.node.directory.display();
        wrapper.arg("env").arg(format!("PATH={directory}/bin:{}", env::var("PATH")?));
        if let Some(library) = &self.clock_library {
            wrapper.arg(format!("LD_PRELOAD={}", library.display())).arg("FAKETIME_DONT_FAKE_MONOTONIC=1");
            wrapper.arg(format!("FAKETIME_TIMESTAMP_FILE={directory}/clock"));
            wrapper.arg(format!("FAKETIME_CACHE_DURATION={CLOCK_CACHE_SECONDS}"));
        }
        host.up_through(wrapper, arguments)
    }

    /// Replaces the daemon with this program, as a package upgrade does.
    pub(super) fn upgrade(&mut self, index: usize, program: &Path) -> Result<()> {
        let host = &mut self.hosts.hosts[index];
        host.end()?;
        program.clone_into(&mut host.program);
        self.restart_daemon(index)
    }

    pub(super) fn kill_and_restart_daemon(&mut self, index: usize) -> Result<()> {
        self.history.note(format!("the daemon of {} is killed, and starts again", self.name(index)));
        self.host(index).signal(Signal::SIGKILL)?;
        self.hosts.hosts[index].ended()?;
        self.restart_daemon(index)
    }

    fn restart_daemon(&mut self, index: usize) -> Result<()> {
        let mounts = self.machines[index].mounts.as_ref().context("the machine is off")?;
        let mut wrapper = Command::new("nsenter");
        wrapper.arg(format!("--mount=/proc/{}/fd/{}", process::id(), mounts.as_raw_fd()));
        self.start_daemon(index, wrapper, &[])
    }

    pub(super) fn hang(&mut self, index: usize) -> Result<()> {
        self.history.note(format!("the daemon of {} hangs", self.name(index)));
        self.machines[index].power = Power::Hung;
        self.record_connected();
        self.host(index).signal(Signal::SIGSTOP)
    }

    pub(super) fn resume(&mut self, index: usize) -> Result<()> {
        self.history.note(format!("the daemon of {} continues", self.name(index)));
        self.machines[index].power = Power::On;
        self.record_connected();
        self.host(index).signal(Signal::SIGCONT)
    }

    /// Stops a machine with its link and all its processes for some time, as a hypervisor does.
    pub(super) fn pause(&mut self, index: usize, time: Duration) -> Result<()> {
        self.history.note(format!("{} is paused for {} s", self.name(index), time.as_secs()));
        self.hosts.set_link(index, "nomaster")?;
        let listed = Command::new("ip").args(["netns", "pids", &self.host(index).node.namespace]).output()?;
        let mut processes: Vec<i32> = text(&listed).lines().filter_map(|pid| pid.parse().ok()).collect();
        for shim in processes.clone() {
            let children = fs::read_to_string(format!("/proc/{shim}/task/{shim}/children")).unwrap_or_default();
            processes.extend(children.split_whitespace().filter_map(|pid| pid.parse::<i32>().ok()));
        }
        processes.retain(|pid| pid.unsigned_abs() != process::id());

        // Some of the processes may have exited.
        for pid in &processes {
            let _ = signal(*pid, Signal::SIGSTOP);
        }
        thread::sleep(time);
        for pid in &processes {
            let _ = signal(*pid, Signal::SIGCONT);
        }
        self.update_links()
    }

    /// Cuts the power of these machines at the same time. Their disks lose everything that was not synced.
    pub(super) fn cut_power(&mut self, indexes: &[usize]) -> Result<()> {
        for &index in indexes {
            self.history.note(format!("{} loses its power", self.name(index)));
            self.machines[index].power = Power::Off;
        }

        // The links go first, so that no kernel tells the other nodes.
        self.update_links()?;
        for &index in indexes {
            self.host(index).signal(Signal::SIGSTOP)?;
        }
        for &index in indexes {
            self.machines[index].disk.power_off()?;
            self.end_processes(index);
            self.machines[index].disk.power_on()?;
        }
        Ok(())
    }

    /// Stops the daemon as systemd does, and switches the machine off.
    pub(super) fn shut_down(&mut self, index: usize) -> Result<()> {
        self.history.note(format!("{} shuts down", self.name(index)));
        if !self.hosts.hosts[index].has_exited()? {
            self.host(index).signal(Signal::SIGTERM)?;
        }
        if until("the daemon has exited", || self.hosts.hosts[index].exit_status()).is_err() {
            self.history.record(Event::Outage(format!("the daemon of {} does not stop", self.name(index))));
        }

        self.end_processes(index);
        self.machines[index].power = Power::Off;
        self.machines[index].disk.sync()?;
        self.update_links()
    }

    fn end_processes(&mut self, index: usize) {
        self.hosts.hosts[index].die();
        self.machines[index].mounts = None;
    }

    /// Switches a machine off for good.
    pub(super) fn retire(&mut self, index: usize) -> Result<()> {
        self.machines[index].power = Power::Retired;
        self.update_links()?;
        self.end_processes(index);
        Ok(())
    }

    pub(super) fn disk(&self, index: usize) -> &Disk {
        &self.machines[index].disk
    }

    pub(super) fn take_snapshot(&mut self, index: usize) -> Result<()> {
        self.machines[index].snapshot_at = self.history.events().len();
        self.disk(index).take_snapshot()
    }

    pub(super) fn revert_to_snapshot(&mut self, index: usize) -> Result<()> {
        let machine = &mut self.machines[index];
        if machine.cut_off_at.is_some() {
            machine.cut_off_at = Some(machine.snapshot_at);
        }
        machine.disk.revert_to_snapshot()
    }

    pub(super) fn set_link(&mut self, index: usize, link: Link) -> Result<()> {
        self.history.note(format!("{} is {}", self.name(index), format!("{link:?}").to_lowercase()));
        let machine = &mut self.machines[index];
        machine.link = link;
        machine.cut_off_at = match link {
            Link::Connected => None,
            Link::Partitioned | Link::Unplugged => machine.cut_off_at.or(Some(self.history.events().len())),
        };
        self.update_links()
    }

    fn record_connected(&self) {
        let connected = self.with_power(Power::On).into_iter().filter(|index| !self.is_isolated(*index));
        self.history.record(Event::Connected(connected.map(|index| self.name(index)).collect()));
    }

    fn update_links(&self) -> Result<()> {
        self.record_connected();
        let has_signal =
            |machine: &Machine| matches!(machine.power, Power::On | Power::Hung) && machine.link != Link::Unplugged;
        // A machine that joins needs a switch.
        let is_cable_dead = self.has_direct_cable && self.machines.len() == 2 && !self.machines.iter().all(has_signal);

        for (index, machine) in self.machines.iter().enumerate() {
            let bridge = if machine.link == Link::Partitioned { "nomaster" } else { "master switch" };
            let carrier = if has_signal(machine) && !is_cable_dead { "up" } else { "down" };
            self.hosts.set_link(index, &format!("{bridge} {carrier}"))?;
        }
        Ok(())
    }

    /// Makes a machine drop this percentage of its incoming packets.
    pub(super) fn set_packet_loss(&self, index: usize, percent: u8) -> Result<()> {
        self.history.note(format!("{} loses {percent}% of its packets", self.name(index)));
        let rule =
            format!("type filter hook input priority -300; iifname eth0 numgen random mod 100 < {percent} drop;");
        let line = match percent {
            0 => "nft delete table inet loss".to_owned(),
            _ => format!("nft 'table inet loss {{ chain input {{ {rule} }}; }}'"),
        };
        self.host(index).shell(&line).map(drop)
    }

    /// Steps the wall clock of a machine to this many seconds from the true time.
    pub(super) fn set_clock(&mut self, index: usize, offset: i64) -> Result<()> {
        ensure!(self.clock_library.is_some(), "this fault must set `sets_clocks`");
        self.history.note(format!("the clock of {} steps to {offset:+} s", self.name(index)));
        self.machines[index].clock_offset = offset;

        let directory = &self.host(index).node.directory;
        fs::write(directory.join("clock.new"), format!("{offset:+}"))?;
        fs::rename(directory.join("clock.new"), directory.join("clock"))?;
        // libfaketime compares whole seconds, and cannot be asked whether it has read the file.
        thread::sleep(Duration::from_secs(CLOCK_CACHE_SECONDS + 1));
        Ok(())
    }

    /// Returns the first panic in the log of each machine.
    pub(super) fn panics(&self) -> Vec<String> {
        let logs = self.hosts.hosts.iter().map(Host::log);
        logs.filter_map(|log| log.lines().find(|line| line.contains("panicked")).map(str::to_owned)).collect()
    }

    /// Copies the logs of all daemons to a directory.
    pub(super) fn save_logs(&self, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory)?;
        for (number, host) in (1..).zip(&self.hosts.hosts) {
            fs::write(directory.join(format!("machine{number}.log")), host.log())?;
        }
        Ok(())
    }
}
