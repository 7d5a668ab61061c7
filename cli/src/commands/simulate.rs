//! `shoal simulate`: loses nodes of a simulated shoal that runs the operator's own services on their own nodes. Asks
//! no node and changes nothing.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_node::accept_outline;
use shoal_simulations::what_if::{self, Fault, NodeSelector, Services};

use super::{input, stack};
use crate::compose::FILE_BYTES_MAX;

/// What to simulate.
#[derive(Debug, Args)]
pub struct SimulateArgs {
    /// The services: a Compose file (.yml, .yaml), or TOML: `[[service]]` with name, replicas and placement.
    #[arg(long, value_name = "FILE", alias = "services")]
    stack: PathBuf,
    /// The nodes, in TOML: `[[node]]` with name, cpus, memory_mib and labels.
    #[arg(long, value_name = "FILE")]
    nodes: PathBuf,
    /// Nodes to lose: any:2 for every pair of nodes, each:zone for all nodes that share a value of the label `zone`,
    /// or names separated by commas [default: any:1].
    #[arg(long, value_name = "WHOM")]
    kill: Option<NodeSelector>,
    /// Nodes to separate from the others by a network partition.
    #[arg(long, value_name = "WHOM", conflicts_with = "kill")]
    cut: Option<NodeSelector>,
    /// Nodes to drain, as before maintenance.
    #[arg(long, value_name = "WHOM", conflicts_with_all = ["kill", "cut"])]
    drain: Option<NodeSelector>,
    /// Fail if a service is without any replica for longer than this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 15)]
    down_max: u64,
    /// Seed of the random numbers.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl SimulateArgs {
    /// Returns what happens, and to whom.
    fn fault(&self) -> (Fault, NodeSelector) {
        let chosen = [(Fault::Kill, &self.kill), (Fault::Cut, &self.cut), (Fault::Drain, &self.drain)];
        let chosen = chosen.into_iter().find_map(|(fault, whom)| Some((fault, whom.clone()?)));
        chosen.unwrap_or((Fault::Kill, NodeSelector::Any(1)))
    }
}

/// Simulates each loss; fails if a service stays below its replicas or is gone for too long.
#[expect(clippy::print_stdout, reason = "the command's output")]
pub fn run(args: &SimulateArgs) -> anyhow::Result<ExitCode> {
    let (services, nodes) = (services(&args.stack)?, declared(&args.nodes)?);
    let (fault, whom) = args.fault();
    let what_if = what_if::what_if(&services, &nodes, (fault, &whom), args.seed)?;
    print!("{what_if}");
    let holds = what_if.holds(Duration::from_secs(args.down_max));
    println!("{}", if holds { "every service holds" } else { "some services do not hold" });
    Ok(if holds { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn declared<T: serde::de::DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let text = input::text(path, FILE_BYTES_MAX)?;
    what_if::parse(path, &text).map_err(|said| anyhow::anyhow!(shoal_api::text::with_cause(&text, &said.to_string())))
}

/// Reads the services, from a Compose file if it is called like one. Only how many they are, what they reserve, where
/// they may run and with which volumes is of account.
fn services(path: &Path) -> anyhow::Result<Vec<ServiceSpec>> {
    let is_compose =
        path.extension().is_some_and(|extension| ["yml", "yaml"].iter().any(|one| extension.eq_ignore_ascii_case(one)));
    if !is_compose {
        return Ok(declared::<Services>(path)?.specs()?);
    }
    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let stack = stack::read_with(&[path.to_owned()], &name, &|_| Ok(()))?;
    let services = stack.services.iter().map(accept_outline).collect::<Result<Vec<ServiceSpec>, _>>()?;
    if let Some(job) = services.iter().find(|service| service.mode.is_job()) {
        anyhow::bail!("{} is a job (replicated-job or global-job), and jobs are not simulated: remove it", job.name);
    }
    Ok(services)
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::Mode;

    use super::*;

    #[test]
    fn a_compose_file_says_what_is_simulated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("shop.yml");
        let text = "services: { db: { image: db, deploy: { mode: global } }, web: { image: web:1, deploy: { replicas: 4, \
                    resources: { reservations: { cpus: '1.5' } }, placement: { constraints: [node.labels.disk==ssd] } } } }";
        std::fs::write(&path, text).unwrap();
        let services = services(&path).unwrap();
        assert_eq!((services[0].name.folded(), services[0].mode), ("shop_db", Mode::Global));
        assert_eq!((services[1].name.folded(), services[1].replicas), ("shop_web", 4));
        assert_eq!(services[1].reserved.nano_cpus, 1_500_000_000);
        assert_eq!(services[1].placement.constraints[0].to_string(), "node.labels.disk==ssd");
        std::fs::write(&path, "services: { web: { image: web, deploy: { mode: replicated-job } } }").unwrap();
        assert!(super::services(&path).unwrap_err().to_string().contains("replicated-job"));
    }
}
