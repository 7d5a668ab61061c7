//! Injects random faults and writes into five real nodes, including one worker, and checks that the cluster recovers.
//!
//! Run it as root with `SHOAL_CHAOS="SEED SECONDS" scripts/test --test chaos`, as the nightly checks do. A
//! seed reproduces the faults, but not the timing of the nodes.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::support::harness::{self, named_by_function};
use crate::support::hosts::Hosts;
use crate::support::{PROGRAM, dns, tools, until};

const HOSTS: usize = 5;
const WORKER: usize = 2;
/// The services and their options. The test updates only the first service.
const SERVICES: [(&str, &str); 3] = [
    ("web", "--replicas 5 --update-monitor 200ms --update-failure-action continue"),
    ("still", "--replicas 3 --rebalance off"),
    ("db", "--mount source=rows,target=/rows"),
];

/// A fault on one host.
#[derive(Clone, Copy, Debug)]
enum Fault {
    Killed,
    Dead,
    Paused,
    Unplugged,
    /// The host drops this percentage of incoming packets.
    Loses(u8),
}

struct World {
    cluster: Hosts,
    seed: u64,
    drawn: u64,
    end: Instant,
    /// The configs whose creation was acknowledged.
    written: BTreeSet<String>,
}

pub(crate) fn tests() -> Vec<harness::Trial> {
    // This is a nightly test. It exists only if `SHOAL_CHAOS="SEED SECONDS"` is set.
    if std::env::var_os("SHOAL_CHAOS").is_none() {
        return Vec::new();
    }
    harness::sharing(named_by_function![cluster_recovers_from_random_faults], || {
        World::create(&std::env::var("SHOAL_CHAOS")?)
    })
}

fn cluster_recovers_from_random_faults(world: &mut World) -> Result<()> {
    while Instant::now() < world.end {
        world.storm()?;
        let healed = Instant::now();
        until("the cluster has recovered", || world.check_recovered())?;
        println!(
            "     recovered {:.1} s after healing; {} writes kept",
            healed.elapsed().as_secs_f64(),
            world.written.len()
        );
    }

    world.cluster.hosts[0].ok("service rm web still db")?;
    until("no container is left", || world.has_links(0))
}

impl World {
    fn create(run: &str) -> Result<Self> {
        let (seed, seconds) = run.split_once(' ').context("SHOAL_CHAOS is \"SEED SECONDS\"")?;
        let mut cluster = Hosts::create(Path::new(PROGRAM))?;
        cluster.create_cluster_with(["manager", "worker"])?;
        let first = format!("{}:7946", cluster.hosts[0].node.address);
        let token = cluster.hosts[0].ok("join-token -q")?;

        for number in 3..HOSTS {
            cluster.add(Path::new(PROGRAM))?;
            cluster.hosts[number].up(&["--seed", &first, "--token", token.trim()])?;
        }

        let archive = tools::archive_with(&cluster.path("image"), "web:1", &json!({}), &["busybox"], |_| Ok(()))?;
        cluster.hosts[0].ok(&format!("image load {}", archive.display()))?;
        for (name, options) in SERVICES {
            let container = "--stop-signal KILL web:1 busybox httpd -f -h /data";
            cluster.hosts[0].ok(&format!("service create --name {name} {options} {container}"))?;
        }

        cluster.hosts[0].ok("exec db.1 busybox touch /rows/kept")?;
        let end = Instant::now() + Duration::from_secs(seconds.parse()?);
        Ok(Self { cluster, seed: seed.parse()?, drawn: 0, end, written: BTreeSet::new() })
    }

    /// Returns a pseudorandom number below `bound`.
    fn draw(&mut self, bound: usize) -> usize {
        self.drawn += 1;
        shoal_cluster::hash::rank64("chaos", &[&self.seed.to_be_bytes(), &self.drawn.to_be_bytes()]) as usize % bound
    }

    /// Injects and heals faults on any number of hosts at once, while managers on all sides accept writes.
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
                    self.inject(host, fault)?;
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

    fn inject(&mut self, number: usize, fault: Fault) -> Result<()> {
        let host = &mut self.cluster.hosts[number];
        match fault {
            Fault::Killed => {
                host.signal(Signal::SIGKILL)?;
                host.ended()?;
            }
            Fault::Dead => host.die(),
            Fault::Paused => host.signal(Signal::SIGSTOP)?,
            Fault::Unplugged => self.cluster.set_link(number, "down")?,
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
        let host = &mut self.cluster.hosts[number];
        match fault {
            Fault::Killed | Fault::Dead => host.up(&[]),
            Fault::Paused => host.signal(Signal::SIGCONT),
            Fault::Unplugged => self.cluster.set_link(number, "up"),
            Fault::Loses(_) => host.shell("nft delete table inet loss").map(drop),
        }
    }

    /// Writes through one manager. Every running manager must accept every command.
    fn write(&mut self, host: usize) -> Result<()> {
        let replicas = 1 + self.draw(8);
        let colour = self.draw(2);
        let name = format!("note{}", self.drawn);
        let host = &self.cluster.hosts[host];
        host.ok(&format!("service update --detach --replicas {replicas} --env-add COLOUR={colour} web"))?;
        host.run_with(Path::new(PROGRAM), &format!("config create {name} -"), "written")?;
        self.written.insert(name);
        Ok(())
    }

    fn check_recovered(&self) -> Result<()> {
        self.cluster.agree()?;
        let mut all = 0;
        for (name, _) in SERVICES {
            let service = self.cluster.hosts[0].get(&format!("/services/{name}"))?;
            let replicas = service["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().context("replicas")? as usize;
            all += self.cluster.settle(name, replicas)?.len();
            for host in &self.cluster.hosts {
                let named = dns::ask(&host.node, &format!("{name}.shoal.internal"))?.addresses;
                ensure!(named.len() == replicas, "{name} is {named:?} on {}", host.node.name);
                for address in named {
                    host.shell(&format!("curl --fail --silent --noproxy '*' --max-time 2 http://{address}/seed"))?;
                }
            }
        }

        for host in &self.cluster.hosts {
            let configs = host.get("/configs")?;
            let known = configs.as_array().into_iter().flatten().filter_map(|config| config["Spec"]["Name"].as_str());
            ensure!(known.eq(&self.written), "{} has other configs than {:?}", host.node.name, self.written);
            ensure!(!host.log().contains("panicked"), "{}", host.log());
        }

        self.cluster.hosts[0].ok("exec db.1 busybox cat /rows/kept")?;
        self.has_links(all)
    }

    /// Counts containers by their network interfaces, independently of what the nodes report.
    fn has_links(&self, expected: usize) -> Result<()> {
        let links =
            self.cluster.hosts.iter().map(|host| Ok(host.shell("ip link")?.matches("alias shoal task").count()));
        let links = links.sum::<Result<usize>>()?;
        ensure!(links == expected, "{links} containers have links, expected {expected}");
        Ok(())
    }
}
