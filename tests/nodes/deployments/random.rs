//! Makes random deployments of one stack, and compares what its tasks report with the exit status of each command.
//!
//! `SHOAL_DEPLOYMENTS` sets the number of deployments and `SHOAL_DEPLOYMENTS_SEED` the seed. A seed reproduces the
//! steps, but not the timing of the nodes.

use std::collections::BTreeMap;
use std::{env, fs, thread};

use anyhow::{Context, Result, ensure};
use nix::sys::statvfs::statvfs;
use serde_json::json;

use super::site::Site;
use crate::support::registry::HOST;
use crate::support::{text, until};

const SERVICE: &str = "shop_web";
const REPLICAS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Deploy,
    DeployBroken,
    PruneAndRollBack,
    TwoPipelines,
    RegistryOutage,
    Reboot,
}

/// Each round takes these steps in a random order, so even the shortest run has all of them.
const ROUND: [Step; 7] = [
    Step::Deploy,
    Step::DeployBroken,
    Step::DeployBroken,
    Step::PruneAndRollBack,
    Step::TwoPipelines,
    Step::RegistryOutage,
    Step::Reboot,
];

#[derive(Clone, Debug, Default)]
struct Release {
    /// The name of the image in the Compose file.
    name: String,
    image: String,
    config: String,
    secret: String,
    setting: String,
}

impl Release {
    fn report(&self) -> String {
        format!("{} {} {} {}", self.image, self.config, self.secret, self.setting)
    }

    /// After a reboot, a slot can have two tasks while it moves back to its node.
    fn matches(&self, reports: &[String]) -> bool {
        (REPLICAS..=REPLICAS + 1).contains(&reports.len()) && reports.iter().all(|report| *report == self.report())
    }

    fn is_in_registry(&self) -> bool {
        self.name.starts_with(HOST)
    }
}

struct Run<'a> {
    site: &'a mut Site,
    seed: u64,
    drawn: u64,
    deployments: u64,
    /// The release that must be running between two steps.
    running: Release,
}

pub(super) fn reports_match_exit_statuses(site: &mut Site) -> Result<()> {
    let seed = number("SHOAL_DEPLOYMENTS_SEED", 1)?;
    let count = number("SHOAL_DEPLOYMENTS", 8)?;
    let mut run = Run { site, seed, drawn: 0, deployments: 0, running: Release::default() };
    let first = run.release(0b1111, "v")?;
    run.deploy(first)?;

    let mut taken: BTreeMap<Step, u32> = BTreeMap::new();
    let mut fullest = 0;
    while run.deployments < count {
        let mut round = ROUND.to_vec();
        while !round.is_empty() {
            let step = round.swap_remove(run.draw(round.len()));
            run.take(step).with_context(|| run.describe(step))?;
            *taken.entry(step).or_default() += 1;
            fullest = fullest.max(run.disk_percent());
        }
    }

    println!("     seed {seed}: {} deployments, {taken:?}, fullest disk {fullest}%", run.deployments);
    run.site.ok(0, "stack rm shop").map(drop)
}

fn number(variable: &str, default: u64) -> Result<u64> {
    env::var(variable).map_or(Ok(default), |text| text.parse().with_context(|| format!("{variable} is not a number")))
}

impl Run<'_> {
    /// Returns a pseudorandom number below `bound`.
    fn draw(&mut self, bound: usize) -> usize {
        self.drawn += 1;
        shoal_cluster::hash::rank64("deploy", &[&self.seed.to_be_bytes(), &self.drawn.to_be_bytes()]) as usize % bound
    }

    fn choose(&mut self, choices: &[&'static str]) -> &'static str {
        choices[self.draw(choices.len())]
    }

    fn take(&mut self, step: Step) -> Result<()> {
        match step {
            Step::Deploy => self.deploy_changes()?,
            Step::DeployBroken => self.deploy_broken()?,
            Step::PruneAndRollBack => self.prune_and_roll_back()?,
            Step::TwoPipelines => self.two_pipelines()?,
            Step::RegistryOutage => self.registry_outage()?,
            Step::Reboot => self.reboot()?,
        }
        self.site.cluster.agree()
    }

    /// Returns the running release with new values. The bits of `parts` select the image, config, secret and setting.
    fn release(&mut self, parts: usize, prefix: &str) -> Result<Release> {
        let mut release = self.running.clone();
        let value = format!("{prefix}{}", self.deployments + 1);
        let fields = [&mut release.image, &mut release.config, &mut release.secret, &mut release.setting];
        for (bit, field) in fields.into_iter().enumerate() {
            if parts & (1 << bit) != 0 {
                field.clone_from(&value);
            }
        }

        if release.image == value {
            release.name = match self.draw(3) {
                0 => "app:latest".to_owned(),
                1 => format!("app:{value}"),
                _ => {
                    self.site.push(&format!("app:{value}"), &value)?;
                    format!("{HOST}/app:{value}")
                }
            };
        }
        Ok(release)
    }

    /// Does the work of a pipeline up to the deployment. Returns the manager to use, and the command.
    fn pipeline(&mut self, release: &Release, failure_action: &str) -> Result<(usize, String)> {
        let host = if release.is_in_registry() && release.name != self.running.name { 0 } else { self.draw(2) };
        if !release.is_in_registry() {
            self.site.load(host, &release.name, &release.image)?;
        }

        let order = self.choose(&["stop-first", "start-first"]);
        let parallelism = self.draw(2);
        let stack = json!({
            "services": { "web": {
                "image": release.name,
                "environment": { "SETTING": release.setting },
                "configs": ["config"],
                "secrets": ["secret"],
                "healthcheck": {
                    "test": ["CMD", "cat", "/tmp/report"], "start_period": "60s", "start_interval": "100ms",
                },
                "deploy": {
                    "replicas": REPLICAS,
                    "labels": { "shoal.stop-delay": "0s" },
                    "update_config": {
                        "monitor": "100ms", "order": order, "parallelism": parallelism,
                        "failure_action": failure_action,
                    },
                    "rollback_config": { "monitor": "100ms", "order": order, "parallelism": 0 },
                },
            } },
            "configs": { "config": { "file": "config" } },
            "secrets": { "secret": { "file": "secret" } },
        });

        self.deployments += 1;
        let project = self.site.cluster.path(&format!("pipeline-{}", self.deployments));
        fs::create_dir(&project)?;
        fs::write(project.join("stack.yml"), stack.to_string())?;
        fs::write(project.join("config"), format!("{}\n", release.config))?;
        fs::write(project.join("secret"), format!("{}\n", release.secret))?;
        Ok((host, format!("stack deploy --timeout 90s -c {}/stack.yml shop", project.display())))
    }

    fn deploy(&mut self, release: Release) -> Result<()> {
        let (host, command) = self.pipeline(&release, "rollback")?;
        self.running = release;
        self.succeed(host, &command)
    }

    fn deploy_changes(&mut self) -> Result<()> {
        let parts = 1 + self.draw(0b1111);
        let release = self.release(parts, "v")?;
        self.deploy(release)
    }

    fn deploy_broken(&mut self) -> Result<()> {
        let parts = (1 << self.draw(4)) | (1 << self.draw(4));
        let release = self.release(parts, "broken")?;
        let pauses = self.draw(2) == 0;
        let (host, command) = self.pipeline(&release, if pauses { "pause" } else { "rollback" })?;

        let printed = self.site.fails(host, &command)?;
        if pauses { self.roll_back() } else { self.await_running() }.context(printed)
    }

    fn prune_and_roll_back(&mut self) -> Result<()> {
        let previous = self.running.clone();
        let parts = 1 | self.draw(0b10000);
        let release = self.release(parts, "v")?;
        self.deploy(release)?;

        // Pruning everything in each round would hide a retention rule that does not work.
        let prune =
            if self.deployments < 50 { self.choose(&["image prune -f", "image prune -af"]) } else { "image prune -f" };
        for host in 0..3 {
            self.site.ok(host, prune)?;
        }
        self.check(0)?;

        self.site.registry = None;
        self.running = previous;
        self.roll_back()
    }

    fn roll_back(&mut self) -> Result<()> {
        self.site.cluster.agree()?;
        let command = self.choose(&["stack rollback --timeout 90s shop", "service rollback --timeout 90s shop_web"]);
        let host = self.draw(2);
        self.succeed(host, command)
    }

    /// Either pipeline may fail. If any succeeds, the tasks must run a release whose pipeline has succeeded.
    fn two_pipelines(&mut self) -> Result<()> {
        let mut pipelines = Vec::new();
        for _ in 0..2 {
            // Two pipelines that move one tag cannot expect to get their own image.
            let parts = 2 * (1 + self.draw(0b111));
            let release = self.release(parts, "v")?;
            pipelines.push((self.pipeline(&release, "rollback")?, release));
        }

        let site = &*self.site;
        let outputs: Vec<_> = thread::scope(|scope| {
            let threads: Vec<_> =
                pipelines.iter().map(|((host, line), _)| scope.spawn(move || site.run(*host, line))).collect();
            threads.into_iter().map(thread::ScopedJoinHandle::join).collect()
        });

        let mut printed = String::new();
        let mut winners = Vec::new();
        for (output, ((host, _), release)) in outputs.into_iter().zip(pipelines) {
            let output = output.ok().context("a pipeline panicked")??;
            printed += &format!("{} on host {host}, {}:\n{}", release.report(), output.status, text(&output));
            if output.status.success() {
                winners.push(release);
            }
        }
        self.site.cluster.agree()?;
        if winners.is_empty() {
            return self.deploy_changes().context(printed);
        }

        let reports = self.site.reports(0, SERVICE)?;
        let winner = winners.into_iter().find(|release| release.matches(&reports));
        self.running = winner.with_context(|| format!("the tasks report {reports:?} after\n{printed}"))?;
        Ok(())
    }

    /// A release whose image is out of reach must change nothing, and other changes must still work.
    fn registry_outage(&mut self) -> Result<()> {
        self.site.registry = None;
        let release = Release { name: format!("{HOST}/app:unreachable"), ..self.release(0b1110, "v")? };
        let (host, command) = self.pipeline(&release, "pause")?;
        self.site.fails(host, &command)?;
        self.check(host)?;

        let parts = 2 << self.draw(3);
        let release = self.release(parts, "v")?;
        self.deploy(release)
    }

    /// Cuts the power of one host or of all hosts.
    fn reboot(&mut self) -> Result<()> {
        let hosts = match self.draw(5) {
            host @ 0..3 => host..host + 1,
            _ => 0..3,
        };
        self.site.registry = None;
        for host in &mut self.site.cluster.hosts[hosts.clone()] {
            host.die();
        }
        for host in &mut self.site.cluster.hosts[hosts] {
            host.up(&[])?;
        }

        self.site.cluster.ready()?;
        self.await_running()
    }

    /// Runs a command, which must not exit before the expected release runs.
    fn succeed(&self, host: usize, command: &str) -> Result<()> {
        let printed = self.site.ok(host, command)?;
        self.check(host).with_context(|| format!("shoal {command} exited with 0:\n{printed}"))
    }

    fn await_running(&self) -> Result<()> {
        until("the last good release runs", || self.check(0))
    }

    fn check(&self, host: usize) -> Result<()> {
        let reports = self.site.reports(host, SERVICE)?;
        let expected = self.running.report();
        ensure!(self.running.matches(&reports), "the tasks report {reports:?} instead of {expected:?}");
        Ok(())
    }

    fn disk_percent(&self) -> u64 {
        let disks = self.site.cluster.hosts.iter().filter_map(|host| statvfs(&host.node.directory.join("data")).ok());
        disks.map(|disk| 100 - 100 * disk.blocks_free() / disk.blocks()).max().unwrap_or_default()
    }

    fn describe(&self, step: Step) -> String {
        let [tasks, history] = ["ps --no-trunc", "history"]
            .map(|what| self.site.ok(0, &format!("service {what} {SERVICE}")).unwrap_or_default());
        format!("SHOAL_DEPLOYMENTS_SEED={}, {step:?} at deployment {}\n{tasks}{history}", self.seed, self.deployments)
    }
}
