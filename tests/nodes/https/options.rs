//! Tests the `shoal.https.*` options, wildcard routes, and the logs of the proxy.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::site::{ALL, APP, Site, WORKER};
use crate::support::until;

/// The password files for the passwords `one` and `two`.
const FIRST: &str = "ada:$2y$04$G77.F1mdvSJgilPW.ur3PuNCnFsxEquXCJIynJchlTlFYf1.80S4u";
const SECOND: &str = "ada:$2y$04$KzltEbSDNX2E5nug5q7zSONavwlfVcWgVE.ns0LjbMPNfZD0HSWo.";

/// Runs a test while the service `app` has more labels, whose names follow `shoal.https.`.
fn with_options(site: &Site, options: &[(&str, &str)], test: impl FnOnce() -> Result<()>) -> Result<()> {
    site.with_app()?;
    let mut add = "service update --detach".to_owned();
    let mut remove = add.clone();
    for (name, value) in options {
        add += &format!(" --label-add shoal.https.{name}={value}");
        remove += &format!(" --label-rm shoal.https.{name}");
    }

    site.ok(&format!("{add} app"))?;
    let result = test();
    site.ok(&format!("{remove} app"))?;
    result
}

pub(crate) fn bad_options_are_rejected(site: &mut Site) -> Result<()> {
    for (label, expected) in [
        ("compress=maybe", "on or off"),
        ("redirect=other.test", "one of the host names"),
        ("header.Content-Length=0", "cannot be changed"),
        ("proxy-protocol=on", "not a network"),
        ("basic-auth=missing", "existing secret"),
        ("basic-auth=wild", "line 1"),
    ] {
        let labels = format!("--label shoal.https=bad.shoal.test:80 --label shoal.https.{label}");
        site.fails(&format!("service create --detach --name bad {labels} base:1 true"), expected)?;
    }
    Ok(())
}

pub(crate) fn options_apply_on_every_node(site: &mut Site) -> Result<()> {
    let mut flags = "--label shoal.https=*.shoal.test/shop:8080,main.shoal.test/shop:8080".to_owned();
    for option in [
        "redirect=main.shoal.test",
        "strip-prefix=on",
        "hsts=on",
        "compress=on",
        "keep-alive=off",
        "header.Server=",
        "header.X-A=b",
    ] {
        flags += &format!(" --label shoal.https.{option}");
    }
    site.create_service("shop", &flags)?;

    let large = format!("--compressed -H 'Filler: {}' https://main.shoal.test/shop", "x".repeat(2_000));
    for node in ALL {
        site.responds(node, "https://any.shoal.test/shop?a", "location: https://main.shoal.test/shop?a")?;
        for version in ["--http1.1", "--http2"] {
            let query = r#"--globoff 'https://main.shoal.test/shop/query?q=up{job="a"}'"#;
            site.responds(node, &format!("{version} {query}"), r#""/query?q=up{job=%22a%22}""#)?;

            let printed = site.shell(&format!("{} --include {version} {large}", site.curl(node)))?;
            for expected in ["encoding: gzip", "security: max-age=31536000", "x-a: b", r#""connection": "close""#] {
                ensure!(printed.contains(expected) && !printed.contains("server:"), "{expected}: {printed}");
            }
        }
    }
    site.ok("service rm shop").map(drop)
}

pub(crate) fn password_follows_its_secret(site: &mut Site) -> Result<()> {
    site.shell(&format!("echo '{FIRST}' > first && echo '{SECOND}' > second"))?;
    site.ok(&format!("secret create users {}", site.path("first")))?;
    let worker = &site.host(WORKER).node.name;
    site.ok(&format!("node update --label-add shoal.https.keys=on {worker}"))?;

    with_options(site, &[("basic-auth", "users"), ("access-log", "on")], || {
        for node in ALL {
            site.responds(node, &format!("https://{APP}/"), "www-authenticate")?;
        }
        until("the worker checks the password itself", || {
            site.describe(WORKER, &format!("-u ada:one https://{APP}/"))?;
            ensure!(site.ok(&format!("requests --node {worker}"))?.contains("user=ada"));
            Ok(())
        })?;

        site.fails("secret rm users", "app")?;
        site.fails(&format!("secret update users {}", site.path("ca.crt")), "htpasswd")?;
        site.ok(&format!("secret update users {}", site.path("second")))?;
        for node in ALL {
            site.responds(node, &format!("-u ada:two https://{APP}/"), r#""x-forwarded-user": "ada""#)?;
            site.responds(node, &format!("-u ada:one https://{APP}/"), "www-authenticate")?;
        }
        Ok(())
    })?;
    site.ok(&format!("node update --label-rm shoal.https.keys {worker}")).map(drop)
}

pub(crate) fn load_balancer_names_the_client_and_sees_a_drain(site: &mut Site) -> Result<()> {
    let options = [("proxy-protocol", site.client.node.address.as_str()), ("trusted-proxies", "203.0.113.7")];
    let request = format!(
        "PROXY TCP4 203.0.113.7 203.0.113.1 1 80\r\nGET / HTTP/1.0\r\nHost: {APP}\r\nX-Forwarded-Proto: https\r\n\r\n"
    );
    std::fs::write(site.path("announced"), request)?;

    with_options(site, &options, || {
        for node in ALL {
            site.responds(node, &format!("--haproxy-protocol https://{APP}/"), "x-real-ip")?;
            until("the task sees the announced client", || {
                let socket = format!("/dev/tcp/{}/80", site.address(node));
                let printed = site.shell(&format!("bash -c 'exec 3<>{socket}; cat announced >&3; cat <&3'"))?;
                ensure!(printed.contains(r#""x-real-ip": "203.0.113.7""#), "{printed}");
                Ok(())
            })?;
        }
        Ok(())
    })?;

    let health = "http://unknown/.well-known/shoal/health";
    for drained in [WORKER, 1] {
        let name = &site.host(drained).node.name;
        site.ok(&format!("node update --availability drain {name}"))?;
        for node in ALL {
            site.responds(node, health, if node == drained { " 503 " } else { " 200 " })?;
        }
        site.responds(drained, &format!("https://{APP}/"), "x-real-ip")?;
        site.ok(&format!("node update --availability active {name}"))?;
    }
    // The drains have moved all tasks to one node.
    site.ok("service rm app").map(drop)
}

fn read_log(site: &Site, query: &str) -> Result<Value> {
    let socket = site.host(0).node.socket();
    let line = format!("curl -sS --unix-socket {} 'http://x/shoal/requests?{query}'", socket.display());
    Ok(serde_json::from_str(&site.shell(&line)?)?)
}

pub(crate) fn logs_of_all_nodes_explain_errors(site: &mut Site) -> Result<()> {
    with_options(site, &[("access-log", "on"), ("header.X-Logged", "yes")], || {
        for node in ALL {
            site.responds(node, &format!("https://{APP}/"), "x-logged")?;
        }

        let mut cursor = String::new();
        for node in ALL {
            site.describe(node, &format!("https://{APP}/logged/{node}"))?;
            cursor = until("only the new request follows the cursor", || {
                let found = read_log(site, &format!("service=app&text=/logged&after={cursor}"))?;
                let entry = &found["entries"][0];
                ensure!(found["entries"][1].is_null(), "{found}");
                ensure!(entry["path"] == format!("/logged/{node}") && entry["client"] == site.client.node.address);
                Ok(found["cursor"].as_str().unwrap_or_default().to_owned())
            })?;
        }
        Ok(())
    })?;

    site.create_service("wrong", "--label shoal.https=wrong.shoal.test:8080/h2c")?;
    site.responds(1, "https://wrong.shoal.test/", " 502 ")?;
    until("the log has the reason", || {
        let printed = site.ok("requests --errors --since 10m wrong")?;
        ensure!(printed.contains(" 502 GET wrong.shoal.test/ ") && printed.contains(" task=wrong.1@"), "{printed}");
        Ok(())
    })?;
    ensure!(read_log(site, "errors=true&text=/logged")?["entries"] == json!([]));
    ensure!(read_log(site, "service=wrong&text=/logged")?["entries"] == json!([]));
    site.ok("service rm wrong").map(drop)
}
