//! Tests metrics, alerts and the audit log on three hosts, with a real Prometheus and a webhook receiver.
//!
//! These tests need root and share one cluster.

#![expect(clippy::print_stdout, reason = "the harness prints the duration of each test")]

#[path = "monitoring/alerts.rs"]
mod alerts;
#[path = "monitoring/audit.rs"]
mod audit;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
#[path = "support/hosts.rs"]
mod hosts;
#[path = "monitoring/metrics.rs"]
mod metrics;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
#[path = "support/office.rs"]
mod office;
#[path = "monitoring/receiver.rs"]
mod receiver;
#[allow(dead_code, reason = "other suites use the remaining helpers")]
mod support;

use std::process::ExitCode;

use office::Office;
use support::harness::{self, named_by_function};

const TESTS: &[(&str, harness::Test<Office>)] = named_by_function![
    metrics::values_follow_the_cluster,
    metrics::prometheus_uses_the_rules_and_the_dashboard,
    audit::writes_commands_and_logs_name_their_user,
    alerts::each_format_arrives_and_urls_stay_secret,
    alerts::problems_are_sent_once_and_resolved,
    alerts::failed_request_is_retried,
    alerts::next_manager_sends_when_the_sender_dies,
    audit::entries_survive_their_node,
];

fn main() -> ExitCode {
    harness::run(TESTS, || Office::create(&["--metrics-listen", "0.0.0.0:9323", "--socket-group", "daemon"]))
}
