//! Sets up logging, and logs the core's events.

mod output;

use std::io::IsTerminal;
use std::sync::Arc;

use clap::ValueEnum;
use shoal_cluster::{Cluster, CommandError, Event, NodeId, ServiceId, TaskId};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::MakeWriterExt;

/// Default levels for libraries that would otherwise log every query or packet.
const QUIET: &str = "hickory_server=warn,hickory_proto=error,libp2p_swarm=warn,libp2p_core=warn,libp2p_tcp=warn,netlink_proto=warn,netlink_packet_route=error,yamux=warn,multistream_select=warn";

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

/// Starts logging to standard error. `level` is a filter such as `info` or `info,shoal_mesh::transport=debug`.
pub fn start(format: LogFormat, level: &str) -> anyhow::Result<()> {
    let filter = EnvFilter::try_new(format!("{QUIET},{level}"))?;
    // An error can be the daemon's last line, so it must not wait in a queue.
    let queue = Arc::new(output::Output::start(std::io::stderr())?);
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr.with_max_level(tracing::Level::ERROR).or_else(queue))
        .with_ansi(std::io::stderr().is_terminal());

    let started = match format {
        LogFormat::Human => builder.with_target(false).try_init(),
        LogFormat::Json => builder.json().try_init(),
    };
    started.map_err(|error| anyhow::anyhow!("cannot start logging: {error}"))
}

/// Logs one event from the core.
pub fn notify(event: &Event, core: &Cluster) {
    let name = |node: &NodeId| {
        let member = core.membership().members().get(node);
        member.map_or_default(|member| member.meta.name.to_string())
    };

    match event {
        Event::NodeUp(node) => tracing::info!(name = name(node), %node, "node is up"),
        Event::NodeSuspect(node) => tracing::info!(name = name(node), %node, "node is suspected: it missed probes"),
        Event::NodeDown(node) => tracing::warn!(name = name(node), %node, "node is down"),
        Event::NodeLeft(node) => tracing::info!(name = name(node), %node, "node has left"),
        Event::NodeRemoved { node, by } => {
            tracing::info!(name = name(node), %node, by = name(by), "node was removed from the cluster");
        }
        Event::Removed(by) => tracing::error!(by = name(by), "{}", CommandError::Removed),
        Event::Revoked(node) => tracing::info!(name = name(node), %node, "node is no longer a manager"),
        Event::WritesRevoked(node) => tracing::warn!(
            name = name(node),
            %node,
            "discarded changes that this node made as a manager after its demotion or removal: `shoal conflicts` \
             lists any that affected services or other objects, but not the CA"
        ),
        Event::RootRotated => {
            tracing::info!("every node has a certificate from the new root CA; the old root is no longer trusted")
        }
        Event::Refuted(incarnation) => tracing::info!(incarnation, "refuted a suspicion against this node"),
        Event::MessageDropped { from, reason } => tracing::warn!(name = name(from), %from, reason, "dropped a message"),
        Event::ClockAhead { node, ahead_ms } => tracing::warn!(
            name = name(node),
            %node,
            ahead_ms,
            "that node's clock is far ahead of the local clock, so concurrent writes may be ordered incorrectly: set the correct time"
        ),
        Event::BlockLost { to } => {
            tracing::warn!(%to, "another node has claimed this node's IPv4 block; allocating a new block")
        }
        Event::TaskFailed { id, retry_ms } => {
            let (slot, reason) = failure(core, id).unwrap_or_default();
            tracing::warn!(slot, reason, task = %id, retry_ms, "task failed");
        }
        Event::RunStarted { service, missed: 0 } => tracing::info!(job = job_name(core, service), "started a run"),
        Event::RunStarted { service, missed } => {
            tracing::warn!(job = job_name(core, service), missed, "started a run after missing scheduled runs");
        }
        Event::TicksSkipped { service, count } => {
            tracing::warn!(job = job_name(core, service), count, "skipped a run: the previous run has not ended");
        }
        Event::Settled => tracing::info!("settled: this node now acts on the cluster state"),
        Event::FormatRaised(format) => {
            tracing::info!(
                format,
                "this format is now in use; nodes can no longer be downgraded to a release that lacks it"
            );
        }
    }
}

fn job_name(core: &Cluster, id: &ServiceId) -> String {
    core.intent().service(id).map_or_else(|| id.to_string(), |job| job.spec.name.to_string())
}

/// Returns the slot (`SERVICE.SLOT`) and the error of a failed task on this node.
fn failure(core: &Cluster, task: &TaskId) -> Option<(String, String)> {
    let report = core.reports().of(&core.intent().actor().node)?.tasks.get(task)?;
    let service = core.intent().service(&report.service);
    let service = service.map_or_else(|| report.service.to_string(), |service| service.spec.name.to_string());
    Some((format!("{service}.{}", report.slot), report.error.clone()))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
    use shoal_cluster::membership::member::{NodeMeta, Role};
    use shoal_cluster::name::Name;
    use shoal_cluster::signer::HashSigner;
    use shoal_cluster::{Action, Command, Config, Input, Instant, Now, TaskCommand, TaskEvent};

    use super::*;

    #[test]
    fn failure_names_the_slot_and_reason() {
        let now = Now { mono: Instant::from_micros(1), wall_ms: 1_700_000_000_000 };
        let name = |text| Name::new(text).unwrap();
        let meta = NodeMeta::new(name("one"), ([192, 0, 2, 1], 7946).into(), Role::Manager);
        let config = Config::new([3; 32], 1, meta, Vec::new(), HashSigner::manager());
        let mut core = Cluster::restore(NodeId([1; 32]), config, [1; 32], now, std::iter::empty()).unwrap();
        core.handle(now, Input::Task(TaskEvent::Recovered(Vec::new())));

        let image = ImageRef { reference: "web".to_owned(), digest: None };
        let spec = ServiceSpec::new(name("web"), 1, TaskSpec::new(image));
        core.apply(now, Command::CreateService(spec)).unwrap();

        let id = loop {
            if let Action::Task(TaskCommand::Start(order)) = core.poll().expect("a task is started") {
                break order.id;
            }
        };
        let error = "no such image".to_owned();
        core.handle(now, Input::Task(TaskEvent::Ended { id, exit_code: None, error: error.clone() }));

        assert_eq!(failure(&core, &id), Some(("web.1".to_owned(), error)));
    }
}
