//! `shoal node reboot` reboots one machine at a time. It stores nothing in the cluster, so it can end at any point.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use shoal_api::storage::DrainStatus;
use shoal_api::units::parse_duration;
use shoal_client::Client;
use tokio::time::sleep;

use super::jobs::{Jobs, UNREPORTED};
use crate::commands::input::ask;
use crate::commands::machines::discovery::{self, Machine};
use crate::commands::machines::health::{self, Cluster, PATIENCE, POLL_INTERVAL, Services};
use crate::commands::machines::script;
use crate::commands::output::Output;
use crate::remote::host::SshHost;
use crate::remote::target::Target;

/// Time between two logins to a rebooting machine. `ufw limit` blocks a client after six connections in 30 s.
const LOGIN_INTERVAL: Duration = Duration::from_secs(8);

#[derive(Debug, Args)]
pub struct RebootArgs {
    /// Reboot all nodes, starting with the workers.
    #[arg(short, long, conflicts_with = "nodes")]
    all: bool,
    /// Skip the machines whose package manager has not asked for a reboot.
    #[arg(long)]
    if_required: bool,
    /// Do not prompt, and reboot even if jobs are running, or if services stop or already lack tasks.
    #[arg(short, long)]
    force: bool,
    /// SSH address of a machine that the command does not find by itself (repeatable).
    #[arg(long, value_name = "USER@HOST")]
    ssh: Vec<SshHost>,
    /// Time that each machine gets to shut down, boot and run its tasks again.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, default_value = "20m")]
    timeout: Duration,
    /// Node names or IDs.
    #[arg(value_name = "NODE", required_unless_present = "all")]
    nodes: Vec<String>,
}

struct Reboots<'a> {
    args: &'a RebootArgs,
    cluster: Cluster<'a>,
    output: &'a mut Output,
    /// The services whose downtime the user has accepted.
    may_stop: BTreeSet<String>,
    /// The services that lack tasks, and that the user does not want to wait for.
    may_be_incomplete: BTreeSet<String>,
    jobs: Jobs,
}

pub(super) async fn run(
    args: &RebootArgs,
    target: &Target,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    let cluster = Cluster::new(target, client).await?;
    let mut reboots = Reboots {
        args,
        cluster,
        output,
        may_stop: BTreeSet::new(),
        may_be_incomplete: BTreeSet::new(),
        jobs: Jobs::new("Reboot", args.force),
    };
    let machines = reboots.select().await?;

    // Ask all questions first, so that the user need not watch the run.
    for machine in &machines {
        let approved = reboots.approve(machine).await;
        approved.with_context(|| format!("cannot reboot {}, so nothing was changed", machine.name))?;
    }

    for (index, machine) in machines.iter().enumerate() {
        let title = format!("[{}/{}] {}", index + 1, machines.len(), machine.name);
        reboots.reboot(machine, &title).await.map_err(|error| {
            let rest: Vec<&str> = machines[index..].iter().map(|machine| machine.name.as_str()).collect();
            anyhow!("stopped at {}: {error:#}\nThese nodes are not done: {}", machine.name, rest.join(" "))
        })?;
    }
    Ok(ExitCode::SUCCESS)
}

impl Reboots<'_> {
    /// Returns the machines to reboot.
    async fn select(&mut self) -> anyhow::Result<Vec<Machine>> {
        let mut nodes = if self.args.all { self.cluster.nodes().await? } else { Vec::new() };
        for name in &self.args.nodes {
            let node = self.cluster.client.node(name).await?;
            if nodes.iter().all(|other| other.id != node.id) {
                nodes.push(node);
            }
        }

        self.output.note("Checking the machines");
        self.cluster.check_ready(self.args.timeout, self.output).await?;

        let mut machines = Vec::new();
        for machine in discovery::find(&nodes, &self.args.ssh, self.cluster.target, self.output).await? {
            if machine.facts.needs_reboot || !self.args.if_required {
                machines.push(machine);
            } else {
                self.output.line(&format!("{} needs no reboot.", machine.name))?;
            }
        }
        Ok(machines)
    }

    /// Checks that a machine can reboot now, and gets the user's consent to any downtime.
    async fn approve(&mut self, machine: &Machine) -> anyhow::Result<Services> {
        let name = &machine.name;
        let own_boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
        ensure!(own_boot.trim() != machine.facts.boot_id, "this command runs on {name}: run it on another machine");
        ensure!(machine.facts.is_service_enabled, "shoal would not start again: run `systemctl enable shoal` there");

        // All jobs share one deadline, so that a series of short jobs cannot delay the question forever.
        let patience = self.args.timeout.min(PATIENCE);
        let mut jobs_deadline = None;

        loop {
            let services = self.complete_services().await?;
            self.cluster.check_unlockable(&machine.id).await?;

            let drain = self.cluster.client.drain_status(&machine.id).await?;
            ensure!(drain.jobs.is_some() || self.args.force, "{UNREPORTED}");

            let mut stopping = stopping(&drain, &services);
            stopping.retain(|service, _| !self.may_stop.contains(service));
            if stopping.is_empty() {
                // Jobs are checked last, because a scheduled job can start at any time.
                if self.jobs.unaccepted(&drain).is_empty() {
                    return Ok(services);
                }
                let deadline = *jobs_deadline.get_or_insert(Instant::now() + patience);
                self.jobs.clear(&machine.id, deadline, &self.cluster.client, self.output).await?;
                continue;
            }

            for (service, reason) in &stopping {
                self.output.note(&format!("While {name} reboots, service {service} cannot move and stops: {reason}"));
            }
            let names: Vec<String> = stopping.into_keys().collect();
            let listed = names.join(", ");
            ensure!(
                self.args.force || ask(&format!("Reboot {name} anyway, and stop {listed}?"))?,
                "{listed} would stop. Use --force to accept the downtime"
            );
            // The answer may have taken long, so the loop checks everything again.
            self.may_stop.extend(names);
        }
    }

    /// Waits until all services have their tasks. They may still be recovering from a run that was interrupted.
    async fn complete_services(&mut self) -> anyhow::Result<Services> {
        let started = Instant::now();
        loop {
            let services = self.cluster.check_ready(self.args.timeout, self.output).await?;
            let mut incomplete = services.incomplete();
            incomplete.retain(|service| !self.may_be_incomplete.contains(*service));
            if incomplete.is_empty() {
                return Ok(services);
            }

            let problem = format!("tasks of {} are not running", incomplete.join(", "));
            if started.elapsed() < self.args.timeout.min(PATIENCE) {
                self.output.progress(&format!("waiting: {problem}"));
                sleep(POLL_INTERVAL).await;
                continue;
            }

            self.output.warning(&problem);
            ensure!(self.args.force || ask("Reboot anyway?")?, "{problem}. Use --force to reboot anyway");
            self.may_be_incomplete.extend(incomplete.into_iter().map(str::to_owned));
        }
    }

    async fn reboot(&mut self, machine: &Machine, title: &str) -> anyhow::Result<()> {
        let before = self.approve(machine).await?;

        self.output.note(&format!("{title}: Rebooting"));
        let variables = [("boot_id", machine.facts.boot_id.as_str())];
        let exit = script::start(&machine.host, include_str!("reboot/reboot.sh"), &variables).await?.finish().await;
        ensure!(!exit.is_from_command(), exit);

        let started = Instant::now();
        loop {
            sleep(LOGIN_INTERVAL).await;
            let Err(reason) = check_returned(machine, self.output).await else { break };
            self.output.clear_progress();
            ensure!(started.elapsed() < self.args.timeout, "the node has not come back: {reason:#}");
            self.output.progress(&format!("waiting for {}: {reason}", machine.name));
        }

        self.output.note(&format!("{title}: Waiting for the services"));
        let recovered = self.cluster.wait(&before, self.args.timeout.saturating_sub(started.elapsed()), self.output);
        recovered.await.context("the machine has rebooted, but the cluster has not recovered")?;
        Ok(self.output.line(&format!("{} has rebooted.", machine.name))?)
    }
}

async fn check_returned(machine: &Machine, output: &mut Output) -> anyhow::Result<()> {
    let (current, client) = discovery::describe(&machine.host, output).await?;
    ensure!(current.id == machine.id, "{} now leads to another node", machine.host);
    ensure!(current.facts.boot_id != machine.facts.boot_id, "the machine has not shut down yet");
    health::check_members(&health::status(&client).await?)
}

/// Returns the services that have no task while a node is away, each with the reason.
fn stopping(drain: &DrainStatus, services: &Services) -> BTreeMap<String, String> {
    let mut stopping = BTreeMap::new();
    for blocked in &drain.blocked {
        if blocked.remaining == 0 && services.running(&blocked.service) > 0 {
            stopping.insert(blocked.service.clone(), blocked.reason.clone());
        }
    }

    for service in &drain.needed_by {
        stopping.insert(service.clone(), "the other nodes have no majority without this node".to_owned());
    }
    stopping
}
