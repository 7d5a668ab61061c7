//! Evaluates the alert rules in `packaging/monitoring/` with `promtool`, for series that stand for one fault each.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use shoal_api::problems::ProblemKind;

use super::metrics::{ROOT, promtool};
use crate::support::office::Office;

/// Values in promtool's notation. There is one for each minute, for a little over a day.
const ZERO: &str = "0+0x1500";
const ONE: &str = "1+0x1500";
const FOUR: &str = "4+0x1500";
const RISING: &str = "0+1200x1500";

/// A state of the cluster, and the only alert that it must cause.
struct Fault {
    series: Vec<(String, &'static str)>,
    alert: Option<&'static str>,
}

impl Fault {
    fn of_metric(series: &str, values: &'static str, alert: &'static str) -> Self {
        Self { series: vec![(series.to_owned(), values)], alert: Some(alert) }
    }

    fn of_problem(kind: ProblemKind) -> Self {
        let (alert, metrics): (_, &[_]) = match kind {
            ProblemKind::NodeDown => ("ShoalNodeDown", &[(r#"shoal_node_up{node="a"}"#, ZERO)]),
            ProblemKind::NodeMaintenance => ("ShoalNodeMaintenanceTooLong", &[(r#"shoal_node_up{node="a"}"#, ZERO)]),
            ProblemKind::NodeStruggling => ("ShoalNodeStruggling", &[]),
            ProblemKind::NodeCondition => ("ShoalNodeCondition", &[]),
            ProblemKind::ServiceDegraded => ("ShoalServiceDegraded", &[]),
            ProblemKind::RouteFailing => ("ShoalRouteFailing", &[]),
            ProblemKind::JobFailed => ("ShoalJobFailed", &[]),
            ProblemKind::JobMissed => ("ShoalJobMissed", &[]),
            ProblemKind::CertificateExpiring => ("ShoalCertificateExpiring", &[]),
            ProblemKind::UpdatePaused => ("ShoalUpdatePaused", &[(r#"shoal_rollout_paused{service="a"}"#, ONE)]),
            ProblemKind::WriteConflict => ("ShoalConflicts", &[("shoal_cluster_conflicts", ONE)]),
            ProblemKind::AlertsFailing => ("ShoalAlertsNotDelivered", &[("shoal_alert_receiver_failures", FOUR)]),
            ProblemKind::AuditLogIncomplete => {
                ("ShoalAuditLogFailing", &[("shoal_audit_write_failures_total", RISING)])
            }
            ProblemKind::DiskFull => {
                ("ShoalDiskNearlyFull", &[("shoal_disk_free_bytes", ZERO), ("shoal_disk_used_bytes", ONE)])
            }
            _ => ("ShoalProblem", &[]),
        };

        let mut series = vec![(format!(r#"shoal_problem{{kind="{}",subject="a"}}"#, kind.word()), ONE)];
        series.extend(metrics.iter().map(|(name, values)| ((*name).to_owned(), *values)));
        Self { series, alert: (kind != ProblemKind::RouteUnconfirmed).then_some(alert) }
    }

    fn test(&self) -> Value {
        let input = self.series.iter().map(|(series, values)| json!({ "series": series, "values": values }));
        let expected = self.alert.map(|alert| json!({ "labels": format!(r#"{{alertname="{alert}"}}"#), "value": 1 }));
        // Only one rule waits for a day, and each further evaluation takes time.
        let time = if self.alert == Some("ShoalNodeMaintenanceTooLong") { "24h10m" } else { "30m" };
        json!({
            "name": self.series[0].0,
            "interval": "1m",
            "input_series": input.collect::<Vec<_>>(),
            "promql_expr_test": [{
                "expr": r#"count by (alertname) (ALERTS{alertstate="firing"})"#,
                "eval_time": time,
                "exp_samples": Vec::from_iter(expected),
            }],
        })
    }
}

pub(crate) fn each_fault_fires_one_rule(office: &mut Office) -> Result<()> {
    let mut faults = Vec::from(ProblemKind::ALL.map(Fault::of_problem));
    faults.extend([
        Fault::of_metric("shoal_task_restarts_total", RISING, "ShoalTaskRestarting"),
        Fault::of_metric("shoal_daemon_locked", ONE, "ShoalNodeLocked"),
        Fault::of_metric("shoal_gossip_converged", ZERO, "ShoalNotConverging"),
        Fault::of_metric(r#"shoal_tunnel_peers{state="disconnected"}"#, ONE, "ShoalTunnelDown"),
        Fault::of_metric(r#"shoal_tunnel_dropped_packets_total{reason="too_big"}"#, RISING, "ShoalTunnelDropping"),
        Fault::of_metric(r#"shoal_dns_queries_total{outcome="failed"}"#, RISING, "ShoalDnsFailing"),
    ]);

    let path = format!("{ROOT}/packaging/monitoring/prometheus-rules.yml");
    let rules = fs::read_to_string(&path)?;
    let shipped: BTreeSet<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let tested: BTreeSet<&str> = faults.iter().filter_map(|fault| fault.alert).collect();
    ensure!(shipped == tested, "each rule needs a fault: {:?}", shipped.symmetric_difference(&tested));

    let tests: Vec<Value> = faults.iter().map(Fault::test).collect();
    let file = office.cluster.path("rule-tests.yml");
    fs::write(&file, json!({ "rule_files": [path], "evaluation_interval": "5m", "tests": tests }).to_string())?;
    promtool(&["test", "rules", &file.to_string_lossy()], "/dev/null")
}
