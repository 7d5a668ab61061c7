//! Records the problems and the alerts of the cluster for the dashboard's history.
//!
//! Every manager records for itself, with or without a receiver of alerts.

use std::io;
use std::time::Duration;

use shoal_api::timestamp::now_ms;
use shoal_dashboard::history::History;
use shoal_dashboard::history::problems::Observation;
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::problems::{self, Findings};

use super::backend::NodeBackend;

const INTERVAL: Duration = Duration::from_secs(5);

/// Never returns.
pub(super) async fn run(backend: NodeBackend, history: History) {
    let mut has_failed = false;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(node) = backend.manager() else { continue };

        let history = history.clone();
        let recorded = tokio::task::spawn_blocking(move || record(&node.cluster, &history)).await;
        let recorded = recorded.unwrap_or_else(|error| Err(error.into()));
        if !has_failed && let Err(error) = &recorded {
            tracing::warn!(%error, "cannot store the history of problems; retrying");
        }
        has_failed = recorded.is_err();
    }
}

fn record(cluster: &ClusterAccess, history: &History) -> io::Result<()> {
    let views = cluster.views();
    // A node that is catching up would report the tasks of all other nodes as missing.
    if !views.settled {
        return Ok(());
    }

    let problems = problems::current(cluster, &views);
    let findings = Findings::new(&views, &problems, now_ms());
    history.record_problems(&Observation {
        now_ms: now_ms(),
        cluster: &shoal_mesh::identity::short(&cluster.about.shoal),
        problems: &problems,
        records: &views.monitoring,
        finding: &|code, subject| findings.of(code, subject),
        extent: &|problem| findings.extent(problem),
    })
}
