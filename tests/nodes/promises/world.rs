//! A cluster with the application, and the steps from which states, commands, faults and probes are made.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;

use super::application::{Application, REPLICAS, Release, VOLUME};
use super::history::{Event, History, Number, Request, Role};
use super::machines::{Link, Machines, Power};
use super::operator::{IMPATIENT_SECONDS, PATIENT_SECONDS, Running, Terminal};
use super::storage::{PASSWORD_FILE, Storage, TARGETS};
use super::tasks::{Behaviour, Tasks, parse_rows};
use crate::support::registry::Registry;

/// A part of a case. An error means that the test itself cannot go on. Faults of shoal go into the history.
pub(super) type Step = fn(&mut World) -> Result<()>;

/// The manager that the operator normally uses. It is never lost.
pub(super) const FIRST: usize = 0;

/// The longest wait that the manual allows is 35 s. The rest is for a busy machine.
pub(super) const RECOVERY_TIME: Duration = Duration::from_mins(1);

pub(super) struct World {
    pub(super) registry: Option<Registry>,
    pub(super) machines: Machines,
    pub(super) history: History,
    pub(super) tasks: Tasks,
    pub(super) application: Application,
    pub(super) storage: Storage,
    /// The binary under test.
    pub(super) program: PathBuf,
    /// The machine on which the operator runs commands.
    pub(super) operator: usize,
    /// The node that has the database and the writer on the share. It is the node that is stale, lost or old.
    pub(super) last: usize,
    /// Whether the writers without a backup have their data on the last node, and no constraint.
    pub(super) has_writers_on_last: bool,
    pub(super) managers: Vec<usize>,
    /// The machine that the fault strikes.
    pub(super) target: usize,
    /// The step that ends the fault, while the fault lasts.
    pub(super) fault_end: Option<Step>,
    /// The deployment of the state `updating`.
    pub(super) deployment: Option<Running>,
    /// Whether an update is running, paused or waiting at its canary when the command starts.
    pub(super) has_unfinished_update: bool,
    /// Whether the machine with the database is gone, so that the operator must restore the volume.
    pub(super) has_lost_database: bool,
    /// A command that was refused during the fault, and that the operator repeats afterwards.
    pub(super) postponed: Option<String>,
    /// The number of web tasks that the operator's side must run while the fault lasts.
    pub(super) tasks_during_fault: usize,
    /// The ID of each release's image.
    pub(super) images: BTreeMap<Number, String>,
    last_number: Number,
}

impl World {
    /// Creates a world without machines.
    pub(super) fn new(program: PathBuf, history: History, has_adjustable_clocks: bool) -> Result<Self> {
        let machines = Machines::new(history.clone(), has_adjustable_clocks)?;
        let application = Application::build(&machines.directory())?;
        let tasks = Tasks::listen(&application.socket(), history.clone())?;
        let storage = Storage::create(&machines.directory())?;

        Ok(Self {
            registry: None,
            machines,
            history,
            tasks,
            application,
            storage,
            program,
            operator: FIRST,
            last: FIRST,
            has_writers_on_last: false,
            managers: vec![FIRST],
            target: FIRST,
            fault_end: None,
            deployment: None,
            has_unfinished_update: false,
            has_lost_database: false,
            postponed: None,
            tasks_during_fault: REPLICAS as usize,
            images: BTreeMap::new(),
            last_number: 0,
        })
    }

    pub(super) fn next_number(&mut self) -> Number {
        self.last_number += 1;
        self.last_number
    }

    /// Returns `true` if nothing is broken, so that commands which need several nodes or the storage must work.
    pub(super) fn is_well(&self) -> bool {
        self.machines.are_all_well() && self.storage.is_readable()
    }

    /// Returns the last node, or the first node if the last node is a worker.
    pub(super) fn last_manager(&self) -> usize {
        if self.managers.contains(&self.last) { self.last } else { FIRST }
    }

    pub(super) fn terminal_of(&self, machine: usize) -> Terminal {
        let host = self.machines.host(machine);
        Terminal {
            node: host.node.clone(),
            cut_off_at: self.machines.cut_off_at(machine),
            program: host.program.clone(),
            directory: self.machines.directory(),
            history: self.history.clone(),
        }
    }

    /// Returns the operator's terminal. If the fault has taken out that machine, the operator repairs it first.
    pub(super) fn terminal(&mut self) -> Result<Terminal> {
        if self.machines.power(self.operator) != Power::On {
            self.end_fault()?;
        }
        Ok(self.terminal_of(self.operator))
    }

    pub(super) fn end_fault(&mut self) -> Result<()> {
        self.fault_end.take().map_or(Ok(()), |end| end(self))
    }

    /// Runs a command that must succeed. Returns `true` if it has.
    pub(super) fn require(&mut self, line: &str, request: Request) -> Result<bool> {
        self.require_if(true, line, request)
    }

    /// Runs a command that must succeed under a condition, and may otherwise fail or wait. Returns `true` on success.
    pub(super) fn require_if(&mut self, is_required: bool, line: &str, request: Request) -> Result<bool> {
        let seconds = if is_required { PATIENT_SECONDS } else { IMPATIENT_SECONDS };
        self.terminal()?.start(line, request, is_required, seconds).wait()
    }

    /// Starts a machine that joins the cluster. Returns its index.
    pub(super) fn join(&mut self, role: &str, program: PathBuf) -> Result<usize> {
        let token = self.terminal_of(FIRST).ask(&format!("shoal join-token {role} --quiet"))?;
        let seed = format!("{}:7946", self.machines.host(FIRST).node.address);
        let name = format!("node{}", self.machines.members() + 1);
        let machine = self.machines.add(&name, &program, &["--seed", &seed, "--token", token.trim()])?;
        if role == "manager" {
            self.managers.push(machine);
        }
        Ok(machine)
    }

    /// Builds a release, and loads its image on the operator's node, or pushes it if there is a registry.
    pub(super) fn release(&mut self, behaviour: Behaviour) -> Result<Release> {
        self.release_with(behaviour, false)
    }

    /// Like [`Self::release`], but the image can declare `VOLUME /data`.
    pub(super) fn release_with(&mut self, behaviour: Behaviour, has_volume: bool) -> Result<Release> {
        let number = self.next_number();
        let image = self.application.image(number, has_volume)?;
        self.tasks.set_behaviour(number, behaviour);
        self.images.insert(number, image.id);

        let mut name = format!("app:{number}");
        if let Some(registry) = &self.registry {
            registry.push(&image.archive, &name)?;
            name = format!("{}/{name}", crate::support::registry::HOST);
        } else {
            let archive = image.archive.strip_prefix(self.machines.directory())?;
            self.require(&format!("shoal image load {}", archive.display()), Request::Other)?;
        }
        Ok(Release { number, image: name, behaviour, is_canary: false })
    }

    pub(super) fn deploy_line(&self, release: &Release) -> Result<String> {
        Ok(format!("shoal stack deploy -c {} shop", self.application.web_stack(release)?))
    }

    /// Deploys a release that works.
    pub(super) fn deploy(&mut self) -> Result<()> {
        let release = self.release(Behaviour::Works)?;
        self.require(&self.deploy_line(&release)?, Request::Deploy(release.number)).map(drop)
    }

    /// Deploys a release that never serves. The deployment must fail, but only after it has tried the release.
    pub(super) fn deploy_broken(&mut self, behaviour: Behaviour, request: fn(Number) -> Request) -> Result<()> {
        let release = self.release(behaviour)?;
        let line = self.deploy_line(&release)?;
        self.terminal()?.start(&line, request(release.number), false, PATIENT_SECONDS).wait()?;
        self.expect("a task of the broken release has started", |world| world.tasks.was_tried(release.number));
        Ok(())
    }

    /// Deploys a release as a canary, and waits until the canary runs.
    pub(super) fn deploy_canary(&mut self) -> Result<()> {
        let release = Release { is_canary: true, ..self.release(Behaviour::Works)? };
        self.require(&format!("{} --detach", self.deploy_line(&release)?), Request::Canary(release.number))?;
        self.expect("the canary runs", |world| {
            world.tasks.serving().iter().any(|task| task.version.image == release.number)
        });
        Ok(())
    }

    pub(super) fn write_row(&mut self) -> Result<()> {
        let row = self.next_number();
        self.tasks.write(row)
    }

    pub(super) fn add_backup_targets(&mut self) -> Result<()> {
        for target in TARGETS {
            let location = self.storage.location(target);
            let line =
                format!("shoal backup target add --password-file {PASSWORD_FILE} {target} {}", location.display());
            self.require(&line, Request::Other)?;
        }
        Ok(())
    }

    pub(super) fn back_up_rows(&mut self) -> Result<()> {
        self.require_if(self.is_well(), &format!("shoal backup run {VOLUME}"), Request::BackUpRows).map(drop)
    }

    pub(super) fn back_up_cluster(&mut self) -> Result<()> {
        let line = self.line_to_back_up_state()?;
        self.require_if(self.is_well(), line, Request::BackUpCluster).map(drop)
    }

    /// The previous release has no option for this, because it never includes the volumes.
    pub(super) fn line_to_back_up_state(&mut self) -> Result<&'static str> {
        let is_current = self.terminal()?.program == self.program;
        Ok(if is_current { "shoal backup run --cluster --state-only" } else { "shoal backup run --cluster" })
    }

    /// Records the rows in each listed backup. It reads them with restic, as the guide describes.
    pub(super) fn record_backups(&mut self) -> Result<()> {
        let terminal = self.terminal()?;
        for target in TARGETS {
            let mut backups = BTreeMap::new();
            let repository = self.storage.volume_repository(target);
            let restic = format!("restic --no-cache --no-lock -p {PASSWORD_FILE} -r {}", repository.display());

            for id in terminal.ask(&format!("shoal backup snapshots --quiet --target {target} {VOLUME}"))?.lines() {
                // A backup that is still running may remove a listed backup.
                let Ok(archive) = terminal.ask(&format!("{restic} dump {id} /archive.tar")) else { continue };
                // In a tar archive, the contents of a file are surrounded by zeros.
                let contents = archive.split('\0').filter(|part| part.ends_with('\n') && !part.contains('='));
                backups.insert(id.to_owned(), contents.flat_map(parse_rows).collect());
            }
            self.history.record(Event::Backups(target, backups));
        }
        Ok(())
    }

    pub(super) fn set_link(&mut self, machine: usize, link: Link) -> Result<()> {
        self.tasks.set_network(&self.machines.name(machine), link == Link::Connected);
        self.machines.set_link(machine, link)
    }

    /// Reconnects a machine, but not before the others have had the time to replace its writer on the share.
    pub(super) fn reconnect(&mut self, machine: usize) -> Result<()> {
        let name = self.machines.name(machine);
        let has_writer = self.tasks.running(Role::Share).iter().any(|task| task.node == name);
        let mut others = self.machines.with_power(Power::On);
        others.retain(|other| !self.machines.is_isolated(*other));

        if has_writer && 2 * others.len() > self.machines.members() {
            self.wait(|world| world.tasks.running(Role::Share).iter().any(|task| task.node != name));
        }
        self.set_link(machine, Link::Connected)
    }

    pub(super) fn status_of(&self, machine: usize) -> Result<Value> {
        serde_json::from_str(&self.terminal_of(machine).ask("shoal status --json")?).context("invalid status")
    }

    /// Waits until a node has noticed which of the others it reaches.
    pub(super) fn wait_for_membership(&self, machine: usize) {
        if self.machines.power(machine) != Power::On {
            return;
        }

        let reachable = self.machines.reachable_from(machine).len();
        self.expect(&format!("{} sees {reachable} nodes", self.machines.name(machine)), |world| {
            let listing = world.terminal_of(machine).ask("shoal node ls --format {{.Status}}");
            listing.is_ok_and(|listing| listing.lines().filter(|status| *status == "Ready").count() == reachable)
        });
    }

    /// Waits until the nodes that a manager reaches say that they agree.
    pub(super) fn wait_for_agreement(&self, manager: usize) {
        for machine in self.machines.reachable_from(manager) {
            self.wait_for_membership(machine);
        }
        self.expect("the nodes agree", |world| world.status_of(manager).is_ok_and(|status| status["agreed"] == true));
    }

    /// Waits until the nodes that the operator reaches run this many web tasks.
    pub(super) fn expect_web_tasks(&self, count: usize) {
        let nodes = self.machines.names_reachable_from(self.operator);
        self.expect(&format!("{count} web tasks run on {}", nodes.join(" and ")), |world| {
            world.tasks.running(Role::Web).iter().filter(|task| nodes.contains(&task.node)).count() >= count
        });
    }

    /// Waits for something that the manual promises, and records an outage if it does not happen.
    pub(super) fn expect(&self, what: &str, condition: impl Fn(&Self) -> bool) {
        if !self.wait(condition) {
            self.history
                .record(Event::Outage(format!("timed out after {} s waiting until {what}", RECOVERY_TIME.as_secs())));
        }
    }

    /// Returns `false` if the condition does not hold within [`RECOVERY_TIME`].
    pub(super) fn wait(&self, condition: impl Fn(&Self) -> bool) -> bool {
        let began = Instant::now();
        while !condition(self) {
            if began.elapsed() > RECOVERY_TIME {
                return false;
            }
            // A long wait must leave processor time for the nodes.
            thread::sleep((began.elapsed() / 4).clamp(Duration::from_millis(100), Duration::from_secs(1)));
        }
        true
    }
}
