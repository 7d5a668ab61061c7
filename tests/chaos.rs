//! Disasters on five real nodes, one of them a worker: faults and writes drawn from a seed, then healing and judging.
//!
//! `SHOAL_CHAOS="SEED SECONDS" cargo test --workspace --test chaos`, as root; the nightly checks run it. A seed
//! repeats the faults, not the timing of the nodes.

#![expect(clippy::print_stdout, reason = "these tests are their own harness")]

#[allow(dead_code, reason = "other tests use the rest of it")]
#[path = "support/hosts.rs"]
mod hosts;
#[allow(dead_code, reason = "other tests use the rest of it")]
mod support;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use hosts::Hosts;
use support::harness::{self, named_by_function};
use support::{PROGRAM, dns, tools, until};

const HOSTS: usize = 5;
const WORKER: usize = 2;
/// The services and their options; operators change the first.
const SERVICES: [(&str, &str); 3] = [
    ("web", "--replicas 5 --update-monitor 200ms --update-failure-action continue"),
    ("still", "--replicas 3 --rebalance off"),
    ("db", "--mount source=rows,target=/rows"),
];

/// What befalls one host.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Dead,
    Paused,
    Unplugged,
    /// It loses so many of a hundred packets that come to it.
    Loses(u8),
}

struct World {
    shoal: Hosts,
    seed: u64,
    drawn: u64,
    end: Instant,
    /// The configs whose creation was acknowledged.
    written: BTreeSet<String>,
}

fn main() -> ExitCode {
    // This is a nightly test. It exists only if `SHOAL_CHAOS="SEED SECONDS"` is set.
    if std::env::var_os("SHOAL_CHAOS").is_none() {
        return harness::run_trials(Vec::new());
    }
    harness::run(named_by_function![after_every_storm_all_is_as_wanted], || World::make(&std::env::var("SHOAL_CHAOS")?))
}

fn after_every_storm_all_is_as_wanted(world: &mut World) -> Result<()> {
    while Instant::now() < world.end {
        world.storm()?;
        let healed = Instant::now();
        until("all is as wanted", || world.judge())?;
        println!(
            "     right {:.1} s after healing; {} writes kept",
            healed.elapsed().as_secs_f64(),
            world.written.len()
        );
    }
    world.shoal.hosts[0].ok("service rm web still db")?;
    until("nothing is left", || world.has_links(0))
}

impl World {
    fn make(run: &str) -> Result<Self> {
        let (seed, seconds) = run.split_once(' ').context("SHOAL_CHAOS is \"SEED SECONDS\"")?;
        let mut shoal = Hosts::make(Path::new(PROGRAM))?;
        shoal.found_with(["manager", "worker"])?;
        let (first, token) = (format!("{}:7946", shoal.hosts[0].node.address), shoal.hosts[0].ok("join-token -q")?);
        for number in 3..HOSTS {
            shoal.add(Path::new(PROGRAM))?;
            shoal.hosts[number].up(&["--seed", &first, "--token", token.trim()])?;
        }
        let archive = tools::archive_with(&shoal.path("image"), "web:1", &json!({}), &["busybox"], |_| Ok(()))?;
        shoal.hosts[0].ok(&format!("image load {}", archive.display()))?;
        for (name, options) in SERVICES {
            let container = "--stop-signal KILL web:1 busybox httpd -f -h /data";
            shoal.hosts[0].ok(&format!("service create --name {name} {options} {container}"))?;
        }
        shoal.hosts[0].ok("exec db.1 busybox touch /rows/kept")?;
        let end = Instant::now() + Duration::from_secs(seconds.parse()?);
        Ok(Self { shoal, seed: seed.parse()?, drawn: 0, end, written: BTreeSet::new() })
    }

    /// Draws a number below `bound`.
    fn draw(&mut self, bound: usize) -> usize {
        self.drawn += 1;
        shoal_cluster::hash::rank64("chaos", &[&self.seed.to_be_bytes(), &self.drawn.to_be_bytes()]) as usize % bound
    }

    /// Faults come and go, on any number of hosts at once, while managers on all sides take writes.
    fn storm(&mut self) -> Result<()> {
        let kinds = [Fault::Killed, Fault::Dead, Fault::Paused, Fault::Unplugged, Fault::Loses(30), Fault::Loses(100)];
        let mut faults = [None; HOSTS];
        for _ in 0..10 {
            let host = self.draw(HOSTS);
            match faults[host].take() {
                Some(fault) => self.heal(host, fault)?,
                None => {
                    let fault = *faults[host].insert(kinds[self.draw(kinds.len())]);
                    println!("     seed {}: node{} {fault:?}", self.seed, host + 1);
                    self.strike(host, fault)?;
                }
            }
            let writer = self.draw(HOSTS);
            if writer != WORKER && matches!(faults[writer], None | Some(Fault::Unplugged | Fault::Loses(_))) {
                self.write(writer)?;
            }
            std::thread::sleep(Duration::from_millis(self.draw(4_000) as u64));
        }
        (0..HOSTS).try_for_each(|host| faults[host].map_or(Ok(()), |fault| self.heal(host, fault)))
    }

    fn strike(&mut self, number: usize, fault: Fault) -> Result<()> {
        let host = &mut self.shoal.hosts[number];
        match fault {
            Fault::Killed => drop(host.signal(Signal::SIGKILL).and_then(|()| host.ended())?),
            Fault::Dead => host.die(),
            Fault::Paused => host.signal(Signal::SIGSTOP)?,
            Fault::Unplugged => self.shoal.cable(number, "down")?,
            Fault::Loses(share) => {
                let rule = format!(
                    "type filter hook input priority -300; iifname eth0 numgen random mod 100 <= {} drop;",
                    share - 1
                );
                host.shell(&format!("nft 'table inet loss {{ chain input {{ {rule} }}; }}'"))?;
            }
        }
        Ok(())
    }

    fn heal(&mut self, number: usize, fault: Fault) -> Result<()> {
        let host = &mut self.shoal.hosts[number];
        match fault {
            Fault::Killed | Fault::Dead => host.up(&[]),
            Fault::Paused => host.signal(Signal::SIGCONT),
            Fault::Unplugged => self.shoal.cable(number, "up"),
            Fault::Loses(_) => host.shell("nft delete table inet loss").map(drop),
        }
    }

    /// Any manager that runs takes every command.
    fn write(&mut self, host: usize) -> Result<()> {
        let (replicas, colour, name) = (1 + self.draw(8), self.draw(2), format!("note{}", self.drawn));
        let host = &self.shoal.hosts[host];
        host.ok(&format!("service update --detach --replicas {replicas} --env-add COLOUR={colour} web"))?;
        host.by(Path::new(PROGRAM), &format!("config create {name} -"), "written")?;
        self.written.insert(name);
        Ok(())
    }

    fn judge(&self) -> Result<()> {
        self.shoal.agree()?;
        let mut all = 0;
        for (name, _) in SERVICES {
            let service = self.shoal.hosts[0].get(&format!("/services/{name}"))?;
            let replicas = service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().context("replicas")? as usize;
            all += self.shoal.settle(name, replicas)?.len();
            for host in &self.shoal.hosts {
                let named = dns::ask(&host.node, &format!("{name}.shoal.internal"))?.addresses;
                ensure!(named.len() == replicas, "{name} is {named:?} on {}", host.node.name);
                for address in named {
                    host.shell(&format!("curl --fail --silent --noproxy '*' --max-time 2 http://{address}/seed"))?;
                }
            }
        }
        for host in &self.shoal.hosts {
            let configs = host.get("/configs")?;
            let known = configs.as_array().into_iter().flatten().filter_map(|config| config["Spec"]["Name"].as_str());
            ensure!(known.eq(&self.written), "{} has other configs than {:?}", host.node.name, self.written);
            ensure!(!host.said().contains("panicked"), "{}", host.said());
        }
        self.shoal.hosts[0].ok("exec db.1 busybox cat /rows/kept")?;
        self.has_links(all)
    }

    /// Counts containers by the kernel's word, not by that of the nodes.
    fn has_links(&self, expected: usize) -> Result<()> {
        let links = self.shoal.hosts.iter().map(|host| Ok(host.shell("ip link")?.matches("alias shoal task").count()));
        let links = links.sum::<Result<usize>>()?;
        ensure!(links == expected, "{links} containers have links, expected {expected}");
        Ok(())
    }
}
