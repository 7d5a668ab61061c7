//! Sends the alerts that the schedule assigns to this node, and records the results in intent.
//!
//! See `docs/internals/operations.md`.

mod chat;
pub mod receivers;
mod schedule;
mod webhook;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use shoal_api::problems::{Extent, Finding};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::monitoring::SentAlert;
use shoal_cluster::membership::member::Role;
use shoal_cluster::{Command, MonitoringCommand, NodeId, ObjectId, Views};
use shoal_engine::clock::prefer_right_clocks;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tracing::Instrument;

use crate::cluster::ClusterAccess;
use crate::problems::{self, Findings};
use schedule::{Observation, Schedule};
use webhook::{Message, Webhook};

pub use webhook::{DeliveryError, UrlError};

/// The time between two checks. A receiver gets at most one message for each check, which is also Slack's limit.
const INTERVAL: Duration = Duration::from_secs(1);

/// Sends alerts for as long as the daemon runs.
pub async fn send(cluster: ClusterAccess) {
    let mut schedule = Schedule::new(cluster.about.id, Instant::now());
    let mut requests: BTreeMap<ObjectId, JoinHandle<()>> = BTreeMap::new();

    loop {
        sleep(INTERVAL).await;
        // A request ends after its result is in the views, so read the views afterwards.
        requests.retain(|_, request| !request.is_finished());
        let views = cluster.views();

        let managers = managers(&views, &cluster.about.stalled_disks.nodes());
        let is_active = views.settled && managers.contains(&cluster.about.id) && !views.monitoring.receivers.is_empty();
        let problems = if is_active { problems::current(&cluster, &views) } else { Vec::new() };
        let findings = Findings::new(&views, &problems, now_ms());
        let observed = Observation {
            now: Instant::now(),
            now_ms: now_ms(),
            managers,
            problems: &problems,
            records: &views.monitoring,
            finding: &|alert| if is_active { findings.of(&alert.kind, &alert.subject) } else { Finding::Unknown },
            is_outage: &|problem| findings.extent(problem) == Extent::Whole,
        };
        schedule.observe(&observed);

        for receiver in views.monitoring.receivers.iter() {
            if requests.contains_key(&receiver.id) {
                continue;
            }

            if let Some(due) = schedule.due(&observed, receiver) {
                let message = Message::new(&cluster, &due.alert, due.problem);
                let webhook = Webhook::of(&cluster, &views, receiver);
                let span = tracing::debug_span!(
                    "alert",
                    receiver = %receiver.name,
                    kind = due.alert.kind,
                    subject = due.alert.subject
                );
                let request = deliver(cluster.clone(), receiver.name.to_string(), webhook, message, due.alert);
                requests.insert(receiver.id, tokio::spawn(request.instrument(span)));
            } else if let Some(alert) = schedule.without_ended_effects(&observed, receiver) {
                requests
                    .insert(receiver.id, tokio::spawn(record(cluster.clone(), MonitoringCommand::RecordAlert(alert))));
            }
        }
    }
}

fn managers(views: &Views, stalled_disks: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let up = views.members.iter().filter(|member| member.state.is_up());
    let managers = up.filter(|member| member.meta.role == Role::Manager && !views.removed.contains_key(&member.id));
    // A manager whose disk hangs has outdated views, and cannot record what it has sent.
    let (stalled, working): (Vec<_>, Vec<_>) =
        managers.map(|member| member.id).partition(|id| stalled_disks.contains(id));
    // By a wrong clock, certificates have expired and backups are overdue.
    prefer_right_clocks(views, if working.is_empty() { stalled } else { working }.into_iter())
}

async fn deliver(
    cluster: ClusterAccess,
    name: String,
    webhook: Result<Webhook, DeliveryError>,
    message: Message,
    alert: SentAlert,
) {
    let command = match async { webhook?.send(&message).await }.await {
        Ok(()) => {
            tracing::info!(receiver = name, alert.summary, resolved = alert.is_resolved, "sent an alert");
            MonitoringCommand::RecordAlert(alert)
        }
        Err(error) => {
            tracing::warn!(receiver = name, alert.summary, %error, "cannot send an alert; retrying later");
            MonitoringCommand::RecordDelivery {
                receiver: alert.receiver,
                error: Some(error.to_string()),
                retry_after_ms: error.retry_after().as_millis() as u64,
            }
        }
    };
    record(cluster, command).await;
}

async fn record(cluster: ClusterAccess, command: MonitoringCommand) {
    // This fails if the receiver was removed or this node was demoted in the meantime.
    if let Err(error) = cluster.apply(Command::Monitoring(command)).await {
        tracing::debug!(%error, "cannot record an alert");
    }
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing::cluster::node;

    use super::*;

    #[test]
    fn manager_with_a_hung_disk_sends_only_if_no_other_can() {
        let views = shoal_engine::testing::views();
        assert_eq!(managers(&views, &[node(1)].into()), [node(2)].into());
        assert_eq!(managers(&views, &[node(1), node(2)].into()), [node(1), node(2)].into());
    }
}
