//! Tests the ports, the routes and the protocols.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use crate::https::site::{ALL, APP, HERE, Site, WORKER};
use crate::support::{skip, tool, until};

pub(crate) fn ports_open_only_for_routes(site: &mut Site) -> Result<()> {
    let create = "service create --detach --replicas 0 --name other";
    let labelled = format!("{create} --label shoal.https={APP}:80 base:1 sh");
    let is_closed = |site: &Site| {
        ALL.into_iter().try_for_each(|node| {
            site.wait_for_proxies(node, 0)?;
            let listening = site.host(node).shell("ss -Hltn '( sport = :80 or sport = :443 )'")?;
            ensure!(listening.is_empty(), "{listening}");
            Ok(())
        })
    };
    is_closed(site)?;

    site.create_service("own", "--publish 80:8080")?;
    site.responds(1, &format!("http://{APP}/"), r#""name": "own""#)?;
    site.fails(&labelled, "service own publishes port 80")?;
    site.ok("service rm own")?;

    site.ok(&labelled)?;
    site.responds(WORKER, &format!("http://{APP}/"), "308 Permanent Redirect")?;
    site.fails("service create --detach --publish 443:80 base:1 sh", "in use by the HTTPS proxy")?;
    site.ok("service rm other")?;
    is_closed(site)?;

    for (label, reason) in [
        ("shoal.https=app.shoal.test", "port on which the tasks listen"),
        ("shoal.https.drain=6m", "the maximum is 5m"),
        ("shoal.https.trusted-proxies=all", "is not a network"),
    ] {
        site.fails(&format!("{create} --label {label} base:1 sh"), reason)?;
    }
    Ok(())
}

pub(crate) fn every_node_routes_by_host_and_path(site: &mut Site) -> Result<()> {
    site.with_app()?;
    site.create_service("api", &format!("--label shoal.https={APP}/api:8080"))?;
    site.fails(&format!("service update --label-add shoal.https={APP}:8080 api"), "already in use by service app")?;

    for node in ALL {
        site.responds(node, &format!("https://{APP}/api"), r#""name": "api""#)?;
        for version in ["--http1.1", "--http2"] {
            for (url, service) in [("app.shoal.test/api/a%20b?c", "api"), ("WWW.shoal.test/api", "app")] {
                let seen = site.describe(node, &format!("{version} https://{url}"))?;
                ensure!(seen["name"] == service && url.ends_with(seen["path"].as_str().unwrap_or("-")), "{seen}");
            }
        }

        site.responds(node, &format!("https://{APP}/apis"), r#""name": "app""#)?;
        site.responds(node, &format!("http://{APP}/a?b"), &format!("location: https://{APP}/a?b"))?;
        site.responds(node, "--insecure https://unknown.example/", "404 Not Found: unknown host name")?;
        site.responds(node, &format!("--path-as-is https://{APP}/api/../x"), "400 Bad Request")?;
    }
    site.ok("service rm api").map(drop)
}

pub(crate) fn only_trusted_proxies_can_name_the_client(site: &mut Site) -> Result<()> {
    site.with_app()?;
    let client = site.client.node.address.clone();
    let forged = format!("-H 'X-Forwarded-For: 192.0.2.9' -H 'X-Forwarded-Host: evil' https://{APP}/");

    for node in ALL {
        let headers = &site.describe(node, &forged)?["headers"];
        ensure!(headers["x-forwarded-for"] == client && headers["x-real-ip"] == client, "{headers}");
        ensure!(headers["x-forwarded-host"] == APP && headers["x-forwarded-proto"] == "https", "{headers}");
    }

    site.ok("service update --detach --label-add shoal.allow=192.0.2.0/24 app")?;
    site.responds(WORKER, &forged, "403 Forbidden")?;

    site.ok(&format!("service update --detach --label-add shoal.https.trusted-proxies={client} app"))?;
    site.responds(WORKER, &forged, &format!(r#""x-forwarded-for": "192.0.2.9, {client}""#))?;
    site.ok("service update --detach --label-rm shoal.allow --label-rm shoal.https.trusted-proxies app").map(drop)
}

pub(crate) fn bodies_are_streamed(site: &mut Site) -> Result<()> {
    site.with_app()?;
    let digest = site.shell("head -c 8M /dev/urandom > large && sha256sum large | head -c 64")?;

    for (node, version) in [(0, "--http2"), (WORKER, "--http1.1")] {
        for method in ["PUT", "GET"] {
            let seen = site.describe(node, &format!("{version} -X {method} --upload-file - https://{APP}/ < large"))?;
            ensure!(seen["sha256"] == digest, "{method}: {seen}");
        }

        let curl = format!("{} {version} --no-buffer --max-time 2 https://{APP}/stream", site.curl(node));
        let printed = site.shell(&format!("{curl} || true"))?;
        ensure!(printed.contains("first line"), "{printed}");
    }
    Ok(())
}

pub(crate) fn grpc_streams_and_errors_arrive(site: &mut Site) -> Result<()> {
    if !tool("grpcurl").exists() {
        return skip("grpcurl is not installed");
    }
    site.create_service("grpc", "--label shoal.https=rpc.shoal.test:8080/h2c")?;

    for node in ALL {
        let grpcurl = format!(
            "{} -cacert ca.crt -authority rpc.shoal.test -import-path {HERE} -proto echo.proto -d @ {}:443 \
             test.Echo/Repeat",
            tool("grpcurl/bin/grpcurl").display(),
            site.address(node)
        );
        until("all messages return", || {
            let printed = site.shell(&format!(r#"echo '{{"text":"one"}} {{"text":"two"}}' | {grpcurl}"#))?;
            ensure!(printed.contains("one") && printed.contains("two"), "{printed}");
            Ok(())
        })?;

        // The status follows the first message, so it is in the trailers.
        let printed = site.shell(&format!(r#"echo '{{"text":"one"}} {{"text":"fail"}}' | {grpcurl} || true"#))?;
        ensure!(printed.contains("one") && printed.contains("NotFound"), "{printed}");
    }
    site.ok("service rm grpc").map(drop)
}

/// The server offers a window that is larger than its receive buffer, and stands still for longer than an unreachable
/// task may.
pub(crate) fn grpc_call_waits_for_a_paused_task(site: &mut Site) -> Result<()> {
    if !tool("grpcurl").exists() {
        return skip("grpcurl is not installed");
    }
    site.create_service_with("paused", "--label shoal.https=rpc.shoal.test:8080/h2c", &Site::command("grpc", 8080))?;
    let task = site.hosts.settle("paused", 1)?.remove(0);
    let pid = &site.host(0).get(&format!("/containers/{task}/json"))?["State"]["Pid"];
    ensure!(pid.as_u64() > Some(1), "the task has no process: {pid}");

    let grpcurl = format!(
        "{} -cacert ca.crt -authority rpc.shoal.test -import-path {HERE} -proto echo.proto -d @ {}:443 test.Echo/Repeat",
        tool("grpcurl/bin/grpcurl").display(),
        site.address(0)
    );
    fs::write(site.path("note"), json!({ "text": "x".repeat(2 << 20) }).to_string())?;
    until("the task responds", || site.shell(&format!("echo '{{}}' | {grpcurl}")))?;

    // The first reply shows that the stream is open, and that the proxy knows the server's window.
    let notes = format!(
        "echo '{{}}'; timeout 60 sh -c 'until [ -s replies ]; do sleep 0.1; done'; kill -STOP {pid}; cat note; sleep 20"
    );
    site.shell(&format!("{{ {notes}; kill -CONT {pid}; }} | {grpcurl} >replies"))?;
    ensure!(fs::metadata(site.path("replies"))?.len() > 2 << 20);
    site.ok("service rm paused").map(drop)
}

pub(crate) fn requests_are_counted(site: &mut Site) -> Result<()> {
    site.with_app()?;
    let socket = site.host(0).node.socket();
    site.shell(&format!("curl -sS --unix-socket {} http://shoal/metrics > metrics", socket.display()))?;
    site.shell(&format!("{} check metrics < metrics", tool("usr/bin/promtool").display()))?;

    let metrics = fs::read_to_string(site.path("metrics"))?;
    let value = |series: &str| metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<u64>().ok());
    let succeeded = value(r#"shoal_https_requests_total{service="app",status="2xx"}"#);
    let timed = value(r#"shoal_https_request_duration_seconds_count{service="app"}"#);
    ensure!(succeeded > Some(0) && timed >= succeeded, "{metrics}");
    ensure!(metrics.contains(&format!(r#"shoal_https_certificate_expiry_time_seconds{{host="{APP}"}}"#)));

    let reference = fs::read_to_string(format!("{HERE}/../../../docs/reference/metrics.md"))?;
    for name in metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()) {
        ensure!(reference.contains(&format!("`{name}`")), "{name} is not documented");
    }
    Ok(())
}
