//! Tests `/metrics`, and the alert rules and the Grafana dashboard in `packaging/monitoring/`.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::office::{IDLE, IMAGE, Office};
use crate::support::{text, tools, until};

pub(super) const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// The result is NaN unless the last bucket is `+Inf`.
const MEDIAN_LATENCY: &str = "histogram_quantile(0.5, sum by (le) (shoal_https_request_duration_seconds_bucket))";

fn scrape(office: &Office, accept: &str) -> Result<String> {
    let url = format!("http://{}:9323/metrics", office.cluster.hosts[0].node.address);
    Ok(office.curl(&["--header", &format!("Accept: {accept}"), &url])?.body)
}

/// Waits until a series of the first node has at least this value.
fn expect(office: &Office, series: &str, minimum: f64) -> Result<()> {
    until(&format!("{series} is at least {minimum}"), || {
        let metrics = scrape(office, "*/*")?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        ensure!(value.context("the series is missing")?.parse::<f64>()? >= minimum, "the value is {value:?}");
        Ok(())
    })
}

pub(super) fn promtool(arguments: &[&str], input: &str) -> Result<()> {
    let output = Command::new("promtool").args(arguments).stdin(fs::File::open(input)?).output().context("promtool")?;
    ensure!(output.status.success(), "promtool {arguments:?}: {}", text(&output));
    Ok(())
}

pub(crate) fn values_follow_the_cluster(office: &mut Office) -> Result<()> {
    office.create_service("--name web --mode global", None)?;
    office.create_service("--name crash --constraint node.hostname==node1 --restart-delay 100ms", Some("exit 1"))?;
    expect(office, r#"shoal_service_running_tasks{service="web"}"#, 3.0)?;
    office.ok(0, &["run", "--detach", "--name", "lonely", IMAGE, "/bin/sh", "-c", IDLE])?;
    office.cluster.hosts[0].shell("dig +short -p 7953 @127.0.0.1 web.shoal.internal")?;

    for (series, minimum) in [
        (r#"shoal_nodes{state="alive"}"#, 3.0),
        (r#"shoal_task_restarts_total{service="crash"}"#, 2.0),
        (r#"shoal_task_failures_total{service="crash"}"#, 2.0),
        (r#"shoal_problem{kind="service-degraded",subject="crash"}"#, 1.0),
        (r#"shoal_container_memory_bytes{service="web",slot="1"}"#, 4_096.0),
        (r#"shoal_container_cpu_seconds_total{service="web",slot="1"}"#, 1e-6),
        (r#"shoal_standalone_container_memory_bytes{container="lonely"}"#, 4_096.0),
        (r#"shoal_standalone_container_state{container="lonely",state="running",health="none"}"#, 1.0),
        (r#"shoal_dns_queries_total{outcome="local"}"#, 1.0),
        (r#"shoal_gossip_bytes_total{direction="sent"}"#, 1_000.0),
        (r#"shoal_tunnel_peers{state="connected"}"#, 2.0),
        (r#"shoal_certificate_expiry_time_seconds{certificate="node"}"#, 1.7e9),
        ("shoal_disk_free_bytes", 1.0),
    ] {
        expect(office, series, minimum)?;
    }
    office.ok(0, &["rm", "--force", "lonely"])?;
    office.ok(0, &["service", "rm", "crash", "web"])?;
    expect(office, "shoal_gossip_converged", 1.0)?;

    let metrics = scrape(office, "*/*")?;
    ensure!(!metrics.contains(r#"="crash""#), "a removed service has left series behind");
    ensure!(scrape(office, "application/openmetrics-text")?.ends_with("# EOF\n"));
    let file = office.cluster.path("metrics");
    fs::write(&file, &metrics)?;
    promtool(&["check", "metrics"], &file.to_string_lossy())?;

    let reference = fs::read_to_string(format!("{ROOT}/docs/reference/metrics.md"))?;
    for name in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        ensure!(reference.contains(&format!("`{name}`")), "{name} is not documented");
    }

    let host = &office.cluster.hosts[0];
    ensure!(host.node.api("GET", "/metrics", b"")?.0 == 200);
    ensure!(office.curl(&[&format!("http://{}:9323/services", host.node.address)])?.status == 404);
    Ok(())
}

pub(crate) fn prometheus_uses_the_rules_and_the_dashboard(office: &mut Office) -> Result<()> {
    let rules = format!("{ROOT}/packaging/monitoring/prometheus-rules.yml");
    let dashboard = fs::read_to_string(format!("{ROOT}/packaging/monitoring/grafana-dashboard.json"))?;
    promtool(&["check", "rules", &rules], "/dev/null")?;

    let metrics = scrape(office, "*/*")?;
    let rule_text = fs::read_to_string(&rules)?;
    let words = rule_text.split(|character: char| !character.is_ascii_lowercase() && character != '_');
    for name in words.filter(|word| word.starts_with("shoal_")) {
        ensure!(metrics.contains(&format!("# TYPE {name} ")), "a rule uses the unknown metric {name}");
    }

    let targets: Vec<String> = office.cluster.hosts.iter().map(|host| format!("{}:9323", host.node.address)).collect();
    let config = json!({
        "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
        "rule_files": [rules],
        "scrape_configs": [{ "job_name": "shoal", "static_configs": [{ "targets": targets }] }],
    });
    let path = office.cluster.path("prometheus.yml").display().to_string();
    fs::write(&path, config.to_string())?;
    let flags = [
        &format!("--config.file={path}"),
        &format!("--storage.tsdb.path={path}.d"),
        "--web.listen-address=127.0.0.1:9090",
    ];
    let _prometheus = office.spawn("prometheus", &flags)?;

    office.create_service("--name nowhere --constraint node.hostname==none", None)?;
    office.create_service("--name agent --mode global", None)?;
    request_over_https(office)?;

    let dashboard: Value = serde_json::from_str(&dashboard)?;
    let panels = dashboard["panels"].as_array().context("expected panels")?;
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let mut queries: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    queries.extend(["sum(up) == 3", MEDIAN_LATENCY, r#"ALERTS{alertname="ShoalServiceDegraded",subject="nowhere"}"#]);

    // The labels that a rule selects must exist. The series of a problem exists only while the problem does.
    let selectors = rule_text.split(['(', ')', ' ']).filter(|word| word.starts_with("shoal_") && word.ends_with('}'));
    queries.extend(selectors.filter(|selector| !selector.starts_with("shoal_problem{")));

    for query in queries {
        let parameter = format!("query={}", query.replace("$__rate_interval", "1m"));
        until(&format!("{query} has a result"), || {
            let reply = office.curl(&["--data-urlencode", &parameter, "http://127.0.0.1:9090/api/v1/query"])?;
            let value = serde_json::from_str::<Value>(&reply.body)?["data"]["result"][0]["value"][1].clone();
            ensure!(value.as_str().is_some_and(|number| number != "NaN"), "{}", reply.body);
            Ok(())
        })?;
    }

    office.ok(0, &["service", "rm", "nowhere", "agent", "site"]).map(drop)
}

fn request_over_https(office: &Office) -> Result<()> {
    let image = tools::perl_archive(&office.cluster.path(""), "page:1", include_str!("../support/page.pl"))?;
    let host = &office.cluster.hosts[0];
    host.ok(&format!("image load {}", image.display()))?;
    host.ok(
        "service create --detach --name site --stop-signal KILL --label shoal.https=site.lan:80 page:1 perl /app.pl",
    )?;

    let resolve = format!("site.lan:443:{}", host.node.address);
    until("the site responds", || {
        let reply = office.curl(&["--insecure", "--resolve", &resolve, "https://site.lan/"])?;
        ensure!(reply.status == 200, "{reply:?}");
        Ok(())
    })
}
