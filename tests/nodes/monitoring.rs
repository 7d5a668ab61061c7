//! Tests metrics, alerts and the audit log on three hosts, with a real Prometheus and a webhook receiver.
//!
//! These tests need root and share one cluster.

mod alerts;
mod audit;
mod metrics;
pub(crate) mod receiver;
mod rules;

use crate::support::harness::{self, named_by_function};
use crate::support::office::Office;

/// The test of Prometheus leaves an unused image. It follows the test that fills a disk, because a node would remove
/// that image to free space.
const TESTS: &[(&str, harness::Test<Office>)] = named_by_function![
    metrics::values_follow_the_cluster,
    rules::each_fault_fires_one_rule,
    audit::writes_commands_and_logs_name_their_user,
    alerts::each_format_arrives_and_urls_stay_secret,
    alerts::problems_are_sent_once_and_resolved,
    metrics::prometheus_uses_the_rules_and_the_dashboard,
    alerts::failed_request_is_retried,
    alerts::chat_services_get_their_format_and_their_pause,
    alerts::next_manager_sends_when_the_sender_dies,
    audit::entries_survive_their_node,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, || Office::create(&["--metrics-listen", "0.0.0.0:9323", "--socket-group", "daemon"]))
}
