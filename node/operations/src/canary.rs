//! Collects the requests of canaries, for the core's decision and for operators.
//!
//! This module keeps no state. The counts are in the proxies and the phase is in intent, so any manager can continue.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_api::canary::{CanaryState, CanaryStatus};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::canary::{Canary, Comparison, Phase, Sample};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::plan::canary::Evidence;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{Command, NodeId, Views};
use shoal_engine::monitoring::queries::Queries;
use shoal_engine::monitoring::traffic::{self, CanaryPeriod, ClusterTraffic, Counts};

use crate::cluster::ClusterAccess;
use crate::describe::rollouts::canary_wait;

/// The pause between two decisions.
const INTERVAL: Duration = Duration::from_secs(1);

/// Passes the request counts of undecided canaries to the core. Only the live manager whose name sorts first does so.
pub async fn judge(mut cluster: ClusterAccess, queries: Queries) {
    let own = cluster.about.id;
    while cluster.views.wait_for(|views| has_work(views, own)).await.is_ok() {
        let views = cluster.views();
        let mut counts = ClusterTraffic::default();
        if undecided(&views).any(|(_, canary)| canary.policy.error_rate_max_ppm.is_some()) {
            counts = traffic::collect(&queries, None).await;
        }

        let services: Vec<&Service> = undecided(&views).map(|(service, _)| service).collect();
        for service in services {
            let Some(rollout) = service.rollout else { continue };
            let evidence = evidence(service, &counts);
            tracing::debug!(service = %service.spec.name, ?evidence, missing = ?counts.unanswered, "judging a canary");

            let command = Command::JudgeCanary { service: service.id, rollout: rollout.id, evidence };
            if let Err(error) = cluster.apply(command).await {
                tracing::warn!(service = %service.spec.name, %error, "cannot judge a canary");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

fn has_work(views: &Views, own: NodeId) -> bool {
    undecided(views).next().is_some() && is_judge(views, own)
}

/// Returns `true` for the one manager that judges the requests of the cluster.
pub(crate) fn is_judge(views: &Views, own: NodeId) -> bool {
    let managers = views.listed().filter(|member| member.state.is_up() && views.is_manager(&member.id));
    let first = managers.min_by_key(|member| member.meta.name.as_str());
    first.is_some_and(|first| first.id == own)
}

fn undecided(views: &Views) -> impl Iterator<Item = (&Service, Canary)> {
    let with_canary = views.rollouts.iter().filter(|(_, rollout)| rollout.canary.is_some());
    with_canary.filter_map(|(id, _)| Some((views.service(id)?, views.undecided_canary(id)?)))
}

/// Adds up the requests that all nodes and routes have counted for the current rollout of a service.
fn evidence(service: &Service, counts: &ClusterTraffic) -> Evidence {
    let rollout = service.rollout.map(|rollout| rollout.id.0);
    let mut periods: BTreeMap<CanaryPeriod, (Comparison, Comparison)> = BTreeMap::new();

    for series in counts.series() {
        let Some(period) = series.key.rollout.filter(|period| Some(period.id) == rollout) else { continue };
        let Some(revision) = series.key.revision else { continue };

        let (total, recent) = periods.entry(period).or_default();
        if revision == service.revision {
            total.new += sample(&series.total);
            recent.new += sample(&series.recent);
        } else if service.base().is_some_and(|base| base.revision == revision) {
            total.old += sample(&series.total);
            recent.old += sample(&series.recent);
        }
    }

    let (total, recent) = periods.into_values().unzip();
    Evidence { total, recent }
}

/// An attempt without a response is an error too. An old task can repeat it now, but not after the promotion.
fn sample(counts: &Counts) -> Sample {
    let mut sample = Sample { requests: counts.requests, errors: counts.errors };
    sample += Sample { requests: counts.unanswered, errors: counts.unanswered };
    sample
}

/// Returns the state and the current error rates of the canary that holds back a service's update.
pub async fn status(views: &Views, service: &Service, queries: &Queries) -> Option<CanaryStatus> {
    let canary = views.undecided_canary(&service.id)?;
    let mut status = CanaryStatus {
        state: match canary.phase {
            Phase::Starting => CanaryState::Starting,
            Phase::Holding { .. } => CanaryState::Holding,
            Phase::Inconclusive { .. } => CanaryState::Inconclusive,
            Phase::Promoted | Phase::Rejected(_) => return None,
        },
        message: canary_wait(service, &canary, Some(now_ms())),
        old_tasks: running(views, service, service.base()?.revision),
        new_tasks: running(views, service, service.revision),
        max_error_rate_ppm: canary.policy.error_rate_max_ppm,
        ..CanaryStatus::default()
    };

    if !service.https_ms.is_empty() {
        let counts = traffic::collect(queries, Some(service.spec.name.as_str())).await;
        status.requests = Some(evidence(service, &counts).sum());
        for (node, reason) in counts.unanswered {
            let name = views.member(&node).map_or_else(|| node.to_string(), |member| member.meta.name.to_string());
            status.unanswered.insert(name, reason);
        }
    }
    Some(status)
}

fn running(views: &Views, service: &Service, revision: u64) -> usize {
    let tasks = views.tasks_of(&service.id).iter().filter(|task| task.reachable);
    tasks.filter(|task| task.report.state == TaskState::Running && task.report.revision == revision).count()
}
