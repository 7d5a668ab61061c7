//! `shoal simulate` runs the user's services on a simulated copy of their nodes and injects node failures. It does not
//! contact a node or change anything.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_compose::FILE_BYTES_MAX;
use shoal_node::accept_outline;
use shoal_simulations::what_if::{self, Fault, NodeSelector, Services};

use super::{input, stack};

#[derive(Debug, Args)]
pub struct SimulateArgs {
    /// Services to simulate: a Compose file (.yml or .yaml), or a TOML file of `[[service]]` tables with name,
    /// replicas and placement.
    #[arg(long, value_name = "FILE")]
    stack: PathBuf,
    /// Nodes to simulate: a TOML file of `[[node]]` tables with name, cpus, memory_mib and labels.
    #[arg(long, value_name = "FILE")]
    nodes: PathBuf,
    /// Nodes to fail: any:N tries combinations of N nodes, each:LABEL tries each group of nodes with the same value of
    /// a label, and NAME,NAME fails specific nodes [default: any:1].
    #[arg(long, value_name = "NODES")]
    kill: Option<NodeSelector>,
    /// Nodes to separate from the others with a network partition, in the syntax of --kill.
    #[arg(long, value_name = "NODES", conflicts_with = "kill")]
    cut: Option<NodeSelector>,
    /// Nodes to drain for maintenance, in the syntax of --kill.
    #[arg(long, value_name = "NODES", conflicts_with_all = ["kill", "cut"])]
    drain: Option<NodeSelector>,
    /// Fail if a service has no running replica for longer than this many seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 15)]
    down_max: u64,
    /// Seed for the random number generator.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl SimulateArgs {
    /// Returns the kind of fault to inject and the nodes that it affects.
    fn fault(&self) -> (Fault, NodeSelector) {
        let chosen = [(Fault::Kill, &self.kill), (Fault::Cut, &self.cut), (Fault::Drain, &self.drain)];
        let chosen = chosen.into_iter().find_map(|(fault, selector)| Some((fault, selector.clone()?)));
        chosen.unwrap_or((Fault::Kill, NodeSelector::Any(1)))
    }
}

/// Runs the simulation. Fails if a service stays below its replica count or is unavailable for too long.
#[expect(clippy::print_stdout, reason = "the command's output")]
pub fn run(args: &SimulateArgs) -> anyhow::Result<ExitCode> {
    let mut services = services(&args.stack)?;
    let jobs: Vec<ServiceSpec> = services.extract_if(.., |service| service.mode.is_job()).collect();
    let nodes = read_toml(&args.nodes)?;
    let (fault, selector) = args.fault();
    let what_if = what_if::what_if(&services, &nodes, fault, &selector, args.seed)?;

    for job in jobs {
        println!("{} is a job and is not simulated, because it has no replicas to keep running", job.name);
    }
    print!("{what_if}");
    let holds = what_if.holds(Duration::from_secs(args.down_max));
    println!("{}", if holds { "every service holds" } else { "some services do not hold" });
    Ok(if holds { ExitCode::SUCCESS } else { ExitCode::from(1) })
}

fn read_toml<T: serde::de::DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let text = input::text(path, FILE_BYTES_MAX)?;
    what_if::parse(path, &text).map_err(|error| anyhow::anyhow!(shoal_api::text::with_cause(&text, &error.to_string())))
}

/// Reads the services from a Compose file or a TOML file, depending on the extension. The simulation uses only their
/// replica counts, reservations, placement and volumes.
fn services(path: &Path) -> anyhow::Result<Vec<ServiceSpec>> {
    let is_compose =
        path.extension().is_some_and(|extension| ["yml", "yaml"].iter().any(|one| extension.eq_ignore_ascii_case(one)));
    if !is_compose {
        return Ok(read_toml::<Services>(path)?.specs()?);
    }

    let name = path.file_stem().unwrap_or_default().to_string_lossy();
    let sources = stack::SourceArgs { files: vec![path.to_owned()], ..Default::default() };
    let stack = stack::read_with(&sources, &name, false, &|_| Ok(()))?;
    Ok(stack.services.iter().map(accept_outline).collect::<Result<Vec<ServiceSpec>, _>>()?)
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::Mode;

    use super::*;

    #[test]
    fn services_are_read_from_a_compose_file() {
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
        assert!(super::services(&path).unwrap()[0].mode.is_job());
    }
}
