//! `shoal upgrade --to` runs `replace.sh` on one machine after another.

use anyhow::{Context, anyhow, bail, ensure};

use super::UpgradeArgs;
use super::delay::RaisedDelay;
use super::requirement::{CannotRoll, Requirement};
use crate::commands::machines::discovery::{self, Machine};
use crate::commands::machines::health::{Cluster, Services};
use crate::commands::machines::package::{self, Package};
use crate::commands::machines::script;
use crate::commands::output::Output;
use crate::remote::ssh::RemoteCommand;

const TIMEOUT_SECONDS_MAX: u64 = 24 * 60 * 60;

/// The upgrade of one machine.
struct Upgrade<'a> {
    args: &'a UpgradeArgs,
    machine: &'a Machine,
    package: &'a Package,
    /// The machine's position in the run, from 1 to `total`.
    number: usize,
    total: usize,
}

enum Outcome {
    Unchanged,
    Upgraded { version: String, before: Services },
}

pub(super) async fn run(args: &UpgradeArgs, cluster: &mut Cluster<'_>, output: &mut Output) -> anyhow::Result<()> {
    ensure!((1..=TIMEOUT_SECONDS_MAX).contains(&args.timeout.as_secs()), "--timeout must be between 1s and 24h");
    let packages = package::read_all(&args.to)?;

    output.note("Checking the machines");
    cluster.check_ready(args.timeout, output).await?;
    let machines = discovery::find(&cluster.nodes().await?, &args.ssh, cluster.target, output).await?;

    let mut upgrades = Vec::new();
    for (number, machine) in (1..).zip(&machines) {
        let package = package_for(machine, &packages)
            .with_context(|| format!("cannot upgrade {}, so nothing was changed", machine.name))?;
        cluster.check_unlockable(&machine.id).await?;
        upgrades.push(Upgrade { args, machine, package, number, total: machines.len() });
    }

    let mut delay = RaisedDelay::new(&machines);
    let upgraded = run_all(&upgrades, cluster, &mut delay, output).await;
    delay.restore(output).await;
    upgraded?;
    conclude(args, &machines, cluster, output).await
}

async fn run_all(
    upgrades: &[Upgrade<'_>],
    cluster: &mut Cluster<'_>,
    delay: &mut RaisedDelay<'_>,
    output: &mut Output,
) -> anyhow::Result<()> {
    for upgrade in upgrades {
        upgrade.run(cluster, delay, output).await.map_err(|error| {
            // The check comes before the first restart, and running the command again would not help.
            if upgrade.number == 1 && error.is::<CannotRoll>() {
                return error.context("cannot upgrade one node at a time, so nothing was changed");
            }
            anyhow!(
                "the upgrade stopped at {}:\n{error:#}\n{} of {} nodes are done. Run the command again to continue.",
                upgrade.machine.name,
                upgrade.number - 1,
                upgrade.total
            )
        })?;
    }
    Ok(())
}

fn package_for<'a>(machine: &Machine, packages: &'a [Package]) -> anyhow::Result<&'a Package> {
    let facts = &machine.facts;
    ensure!(facts.is_service_active, "the node does not run as the systemd service shoal.service");

    let package = package::choose(packages, &facts.architecture)?
        .with_context(|| format!("it needs a build for {}: add it with another --to", facts.architecture))?;
    ensure!(
        package.debian.is_some() || !facts.is_packaged,
        "shoal was installed there from a Debian package: pass the new .deb file with --to"
    );
    Ok(package)
}

async fn conclude(
    args: &UpgradeArgs,
    machines: &[Machine],
    cluster: &mut Cluster<'_>,
    output: &mut Output,
) -> anyhow::Result<()> {
    cluster.check_ready(args.timeout, output).await?;
    let mut status = cluster.client.status().await?;
    for member in &status.members {
        let is_upgraded = machines.iter().any(|machine| machine.id == member.id);
        ensure!(is_upgraded, "{} has joined in the meantime: run the command again to upgrade it", member.name);
    }
    output.line("All nodes run the requested build.")?;

    if args.finish {
        super::finish(&cluster.client, output).await?;
        status = cluster.client.status().await?;
    }
    Ok(output.lines(&super::lines(&status.upgrade))?)
}

impl Upgrade<'_> {
    async fn run(
        &self,
        cluster: &mut Cluster<'_>,
        delay: &mut RaisedDelay<'_>,
        output: &mut Output,
    ) -> anyhow::Result<()> {
        let variables: [(&str, &str); 4] = [
            ("digest", &self.package.binary_digest().hex()),
            ("is_packaged", &self.machine.facts.is_packaged.to_string()),
            ("has_peers", &(self.total > 1).to_string()),
            ("seconds", &self.args.timeout.as_secs().to_string()),
        ];
        let mut command = script::start(&self.machine.host, include_str!("replace.sh"), &variables).await?;

        let name = &self.machine.name;
        match self.follow(&mut command, cluster, delay, output).await {
            Ok(Some(Outcome::Unchanged)) => output.line(&format!("{name} already runs this build."))?,
            Ok(Some(Outcome::Upgraded { version, before })) => {
                self.show("Waiting for the services", output);
                let recovered = cluster.wait(&before, self.args.timeout, output).await;
                recovered.context("the node runs the new build, but the cluster has not recovered")?;
                output.line(&format!("{name} now runs {version}."))?;
            }
            // The script has not failed. It only removes its copy of the build.
            Err(error) if error.is::<CannotRoll>() => {
                command.finish().await;
                return Err(error);
            }
            failed => return Err(script::failure(command, failed.err(), output).await),
        }
        Ok(())
    }

    /// Handles the script's messages. Returns `None` if the script has failed.
    async fn follow(
        &self,
        command: &mut RemoteCommand,
        cluster: &mut Cluster<'_>,
        delay: &mut RaisedDelay<'_>,
        output: &mut Output,
    ) -> anyhow::Result<Option<Outcome>> {
        let mut before = Services::default();
        while let Some(message) = command.message().await {
            match script::parse(&message) {
                ("step", step) => self.show(step, output),
                ("warning", text) => output.warning(format!("{}: {text}", self.machine.name)),
                ("send", _) => script::send(command, self.file(), output).await.context("cannot send the package")?,
                ("restart", requirement) => {
                    cluster.check_ready(self.args.timeout, output).await?;
                    if let Some(requirement) = Requirement::parse(requirement) {
                        self.check(&requirement, cluster, output).await?;
                    }

                    // The nodes agree only after all have received the hold and the delay.
                    cluster.client.hold_format(true).await?;
                    delay.renew(output).await;
                    before = cluster.check_ready(self.args.timeout, output).await?;
                    cluster.check_unlockable(&self.machine.id).await?;
                    script::confirm(command).await?;
                }
                ("unchanged", _) => return Ok(Some(Outcome::Unchanged)),
                ("upgraded", version) => return Ok(Some(Outcome::Upgraded { version: version.to_owned(), before })),
                _ => bail!("unexpected response from the host"),
            }
        }
        Ok(None)
    }

    /// Fails if the new build cannot run next to the other nodes. A single node has no such limit.
    async fn check(&self, requirement: &Requirement, cluster: &Cluster<'_>, output: &mut Output) -> anyhow::Result<()> {
        let upgrade = cluster.client.status().await?.upgrade;
        if self.total > 1 {
            requirement.check(&upgrade)?;
        } else if let Some(warning) = requirement.warning(&upgrade) {
            output.warning(warning);
        }
        Ok(())
    }

    fn file(&self) -> &[u8] {
        match &self.package.debian {
            Some(debian) if self.machine.facts.is_packaged => debian,
            _ => &self.package.binary,
        }
    }

    fn show(&self, step: &str, output: &mut Output) {
        output.note(&format!("[{}/{}] {}: {step}", self.number, self.total, self.machine.name));
    }
}
