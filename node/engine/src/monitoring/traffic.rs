//! Reads the request counts of the HTTPS proxies. See `docs/internals/https.md#request-counts`.

use std::collections::BTreeMap;

use futures::StreamExt;
use shoal_cluster::{NodeId, Views};
pub use shoal_proxy::control::Status;
pub use shoal_proxy::{CanaryPeriod, Counts, FailingTask, Failure, LATENCY_BOUNDS_MS, Series, SeriesKey, Tally};

use super::queries::{Queries, Query};
use crate::https::Https;

/// The counts of all nodes that are up and terminate TLS.
#[derive(Clone, Debug, Default)]
pub struct ClusterTraffic {
    pub nodes: BTreeMap<NodeId, Vec<Series>>,
    /// The nodes whose counts are missing, each with the reason.
    pub unanswered: BTreeMap<NodeId, String>,
}

impl ClusterTraffic {
    pub fn series(&self) -> impl Iterator<Item = &Series> {
        self.nodes.values().flatten()
    }
}

/// Returns the counts of this node, or `None` if its proxy is not running or does not respond.
pub async fn local(https: &Https) -> Option<Vec<Series>> {
    Some(https.metrics().await?.traffic)
}

/// Asks the nodes for the counts of one service, or of all services. Other nodes respond only to a manager.
pub async fn collect(queries: &Queries, service: Option<&str>) -> ClusterTraffic {
    let query = Query::Traffic { service: service.map(str::to_owned) };
    let nodes = counting_nodes(&queries.views.borrow());
    let asked = nodes.into_iter().map(|node| (node, query.clone())).collect();
    let responses: Vec<_> = queries.ask_each(asked).collect().await;

    let mut traffic = ClusterTraffic::default();
    for (node, response) in responses {
        match response {
            Ok(series) => drop(traffic.nodes.insert(node, series)),
            Err(reason) => drop(traffic.unanswered.insert(node, reason.to_string())),
        }
    }
    traffic
}

fn counting_nodes(views: &Views) -> Vec<NodeId> {
    if views.https.is_empty() {
        return Vec::new();
    }
    let up = views.listed().filter(|member| member.state.is_up());
    up.map(|member| member.id).filter(|node| views.terminates_tls(node)).collect()
}

/// Converts consecutive readings of one node into the requests between them.
#[derive(Debug, Default)]
pub struct Meter {
    /// The totals of the last reading, by the id of their series.
    totals: Option<BTreeMap<u64, Counts>>,
}

impl Meter {
    /// Returns the growth of each series since the last call. The first call returns nothing.
    pub fn advance(&mut self, reading: &[Series]) -> Vec<(SeriesKey, Counts)> {
        let totals = reading.iter().map(|series| (series.id, series.total)).collect();
        let Some(before) = self.totals.replace(totals) else { return Vec::new() };

        let mut growth = Vec::new();
        for series in reading {
            let earlier = before.get(&series.id).copied().unwrap_or_default();
            growth.push((series.key.clone(), series.total.since(earlier)));
        }
        growth
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meter_continues_after_a_proxy_restart() {
        let mut meter = Meter::default();
        for (id, requests, expected) in [(1, 50, 0), (1, 60, 10), (2, 70, 70), (3, 5, 5), (3, 5, 0)] {
            let series = Series { id, total: Counts { requests, ..Counts::default() }, ..Series::default() };
            let grown: u64 = meter.advance(&[series]).iter().map(|(_, counts)| counts.requests).sum();
            assert_eq!(grown, expected);
        }
    }
}
