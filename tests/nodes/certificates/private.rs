//! Tests a cluster that the CA cannot reach: no name points at a node. Knot serves the zones, and Pebble requires
//! external account binding.
//!
//! The tests share one cluster. The last test leaves only one manager.

use std::fs;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::ca::{BINDING, Ca, LONG};
use super::cluster::{ALL, Cluster, WORKER};
use crate::support::harness::{self, Test, named_by_function};
use crate::support::{text, until};

const TESTS: &[(&str, Test<Cluster>)] = named_by_function![
    renews_when_the_ca_suggests_it,
    rejects_invalid_zones,
    internal_ca_serves_private_names,
    internal_ca_issues_many_certificates_at_once,
    host_keeps_its_certificate_beside_a_wildcard_that_browsers_reject,
    orders_wildcards_and_follows_aliases_and_redirects,
    dns_01_survives_a_kill_after_each_step,
    former_managers_lose_the_account,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, create)
}

fn create() -> Result<Cluster> {
    let cluster = Cluster::start(Ca::start_with_knot)?;
    for secret in ["rfc2136", "ddns", "wrong", "mac"] {
        cluster.ok(&format!("secret create {secret} {}", cluster.ca.path(&format!("{secret}.env"))))?;
    }
    cluster.ok("cert config --eab-key-id customer --eab-secret mac")?;
    add_zone(&cluster, "rfc2136")?;
    Ok(cluster)
}

fn add_zone(cluster: &Cluster, secret: &str) -> Result<()> {
    cluster
        .ok(&format!("cert dns add shoal.test --provider rfc2136 --secret {secret} --propagation-timeout 1s"))
        .map(drop)
}

/// Waits until the CA has received a request whose line in the log has all of these texts.
fn received(cluster: &Cluster, texts: &[&str]) -> Result<()> {
    until("the CA has received the request", || {
        let log = fs::read_to_string(cluster.ca.path("front.log"))?;
        ensure!(log.lines().any(|line| texts.iter().all(|text| line.contains(text))), "expected {texts:?} in:\n{log}");
        Ok(())
    })
}

fn has_no_txt_record(cluster: &Cluster, name: &str) -> Result<()> {
    until("the TXT record is removed", || {
        let found = cluster.ca.shell(&format!("dig +short @{} TXT {name}", cluster.ca.host.node.address))?;
        ensure!(found.trim().is_empty(), "{name}: {found}");
        Ok(())
    })
}

/// The first order also shows how a missing binding and wrong credentials are reported.
fn renews_when_the_ca_suggests_it(cluster: &mut Cluster) -> Result<()> {
    cluster.ok("cert config --eab-key-id=")?;
    add_zone(cluster, "wrong")?;
    let name = cluster.claim("first")?;
    cluster.prints(&format!("why {name}"), &["requires external account binding"])?;

    cluster.ok("cert config --eab-key-id customer --eab-secret mac")?;
    until("the order is requested", || cluster.ok(&format!("cert renew {name}")))?;
    cluster.prints(&format!("why {name}"), &["cannot update the DNS zone shoal.test", "BADSIG"])?;
    received(cluster, &["sign-me-up 201", "mailto:ops@shoal.test", "externalAccountBinding"])?;

    add_zone(cluster, "rfc2136")?;
    until("the order is requested", || cluster.ok(&format!("cert renew {name}")))?;

    // The certificate lasts an hour. The CA suggests the distant future, which moves the renewal from minute 40 to 54.
    cluster.prints(&format!("why {name}"), &["renewal: in 5", "minutes"])?;

    let issued = cluster.ca.issued(BINDING);
    fs::write(cluster.ca.path("revoke-next"), "")?;
    let name = cluster.claim("revoked")?;
    until("the certificate is replaced early", || {
        ensure!(cluster.ca.issued(BINDING) == issued + 2);
        Ok(())
    })?;
    received(cluster, &["order-plz 201", "replaces", &fs::read_to_string(cluster.ca.path("revoked"))?])?;
    cluster.served(&ALL, &name).map(drop)
}

fn rejects_invalid_zones(cluster: &mut Cluster) -> Result<()> {
    for (line, reason) in [
        ("cert dns add *.a.test --provider rfc2136 --secret rfc2136", "invalid domain"),
        ("cert dns add a.test --provider rfc2136 --secret absent", "no secret has this name"),
        ("cert dns add a.test --provider rfc2136 --secret ddns", "needs SERVER"),
        ("cert dns add a.test --provider ddns --secret mac", "line 1 of the secret"),
        ("cert dns add a.test --provider absent --secret ddns", "unknown DNS provider"),
        ("cert ca rm shoal.test", "not found"),
        ("cert config --eab-key-id customer", "needs --eab-key-id and --eab-secret"),
        ("cert config --eab-key-id customer --eab-secret ddns", "in base64"),
        ("secret rm rfc2136", "in use by the DNS zone shoal.test"),
    ] {
        cluster.fails(line, reason)?;
    }
    ensure!(cluster.host(WORKER).ok("cert ca rotate --force").is_err());
    Ok(())
}

fn internal_ca_serves_private_names(cluster: &mut Cluster) -> Result<()> {
    let orders = cluster.ca.orders(BINDING);
    let roots = cluster.ca.path("roots.pem");
    let trusted = fs::read_to_string(&roots)?;
    cluster.ok("cert ca add lan")?;
    cluster.route("lan", &["app.lan", "*.apps.lan"])?;
    cluster.prints("why app.lan", &["has a certificate from shoal internal CA"])?;

    let first = until("the worker has the root", || cluster.host(WORKER).ok("cert ca export"))?;
    fs::write(&roots, format!("{trusted}\n{first}"))?;
    let serial = cluster.served(&ALL, "app.lan")?;
    cluster.served(&ALL, "any.apps.lan")?;

    cluster.ok("cert ca rotate --force")?;
    fs::write(&roots, format!("{trusted}\n{}", cluster.ok("cert ca export")?))?;
    ensure!(cluster.served(&ALL, "app.lan")? != serial);
    ensure!(cluster.ca.orders(BINDING) == orders);
    Ok(())
}

/// At two certificates a second, these would take longer than the test waits.
fn internal_ca_issues_many_certificates_at_once(cluster: &mut Cluster) -> Result<()> {
    const SERVICES: usize = 5;
    const HOSTS: usize = 60;

    cluster.ok("cert ca add corp")?;
    for service in 0..SERVICES {
        let names: Vec<String> = (0..HOSTS).map(|host| format!("{host}.many{service}.corp")).collect();
        cluster.route(&format!("many{service}"), &names.iter().map(String::as_str).collect::<Vec<_>>())?;
    }

    until("all hosts have a certificate", || {
        let listed = cluster.ok("cert ls")?;
        let valid = listed.lines().filter(|line| line.contains(".corp ") && line.contains(" valid ")).count();
        ensure!(valid == SERVICES * HOSTS, "{valid} have one");
        Ok(())
    })?;
    (0..SERVICES).try_for_each(|service| cluster.ok(&format!("service rm many{service}")).map(drop))
}

fn host_keeps_its_certificate_beside_a_wildcard_that_browsers_reject(cluster: &mut Cluster) -> Result<()> {
    cluster.ok("cert ca add home.arpa")?;
    cluster.route("home", &["app.home.arpa"])?;
    cluster.prints("why app.home.arpa", &["has a certificate from shoal internal CA"])?;

    let roots = cluster.ca.path("roots.pem");
    fs::write(&roots, format!("{}\n{}", fs::read_to_string(&roots)?, cluster.ok("cert ca export")?))?;
    let serial = cluster.served(&[0], "app.home.arpa")?;

    let update = "service update -d --label-add shoal.https=app.home.arpa:80,*.home.arpa:80 home";
    let printed = text(&cluster.host(0).node.command(update)?);
    ensure!(printed.contains("reject a certificate for *.home.arpa"), "{printed}");
    ensure!(cluster.served(&[0], "any.home.arpa")? != serial);
    ensure!(cluster.served(&[0], "app.home.arpa")? == serial);

    cluster.prints("why any.home.arpa", &["public suffix", "list each host name"])?;
    cluster.problem(0, "https-certificate-missing", "*.home.arpa")?;
    cluster.ok("service rm home").map(drop)
}

/// The cases run at the same time, because each waits for several seconds.
fn orders_wildcards_and_follows_aliases_and_redirects(cluster: &mut Cluster) -> Result<()> {
    let issued = cluster.ca.issued(BINDING);
    fs::write(cluster.ca.path("cdn-blocks"), "")?;
    cluster.route("wild", &["*.example.com", "cdn.example.org", "alias.shoal.test"])?;
    cluster.prints("why any.example.com", &["needs the DNS-01 challenge"])?;

    // This zone uses Lexicon. With its long timeout, an order finishes in time only if the manager sees the record.
    cluster.ok("cert dns add example.com --provider ddns --secret ddns")?;
    cluster.route("apex", &["example.com", "www.example.com"])?;

    let causes = ["redirects the challenge to https://cdn.example.org/", "status 403", "limits the failed"];
    cluster.prints("why cdn.example.org", &causes)?;
    fs::remove_file(cluster.ca.path("cdn-blocks"))?;

    ensure!(cluster.served(&ALL, "any.example.com")? == cluster.served(&ALL, "www.example.com")?);
    cluster.prints("why www.example.com", &["covered by: *.example.com"])?;
    for name in ["example.com", "alias.shoal.test", "cdn.example.org"] {
        cluster.served(&ALL, name)?;
    }
    ensure!(cluster.ca.issued(BINDING) == issued + 4);

    has_no_txt_record(cluster, "_acme-challenge.example.com")?;
    until("the alias has no record", || cluster.logged("removed a TXT record", "target.shoal.test")).map(drop)
}

/// Each manager dies after the CA or the name server has acted, and before it can record the result.
fn dns_01_survives_a_kill_after_each_step(cluster: &mut Cluster) -> Result<()> {
    let steps = ["order-plz", "before-add", "add", "chalZ", "finalize-order", "certZ", "before-delete", "delete"];
    for step in steps {
        fs::write(cluster.ca.path(&format!("hold-{step}")), "")?;
    }
    let orders = cluster.ca.orders(BINDING);
    let issued = cluster.ca.issued(BINDING);
    cluster.route("killed", &["*.killed.shoal.test"])?;

    let mut dead: Option<usize> = None;
    for step in steps {
        let held = cluster.ca.path(&format!("held-{step}"));
        let manager = until(&format!("a manager has reached the step {step}"), || {
            let addresses = fs::read_to_string(&held)?;
            let found = (0..WORKER).find(|index| addresses.split_whitespace().any(|it| it == cluster.address(*index)));
            found.context(addresses)
        })?;

        cluster.hosts.hosts[manager].die();
        fs::remove_file(held)?;
        if let Some(previous) = dead.replace(manager) {
            cluster.hosts.hosts[previous].up(&[])?;
        }
    }

    until("a successor has finished", || cluster.logged("removed a TXT record", "killed.shoal.test"))?;
    cluster.hosts.hosts[dead.context("expected a dead manager")?].up(&[])?;
    cluster.hosts.ready()?;
    cluster.served(&ALL, "any.killed.shoal.test")?;

    // The first order is lost, because its URL never reached a manager.
    ensure!(cluster.ca.orders(BINDING) == orders + 2, "{}", ALL.map(|index| cluster.host(index).log()).join("\n"));
    ensure!(cluster.ca.issued(BINDING) == issued + 1);
    has_no_txt_record(cluster, "_acme-challenge.killed.shoal.test")
}

fn former_managers_lose_the_account(cluster: &mut Cluster) -> Result<()> {
    let account = order_and_get_account(cluster, "before")?;
    cluster.ok("cert config --email new@shoal.test")?;
    received(cluster, &["my-account 200", "mailto:new@shoal.test"])?;

    // The key is replaced without an order, and even while another CA is configured.
    cluster.ok(&format!("cert config --directory {}", cluster.ca.directory(9)))?;
    cluster.ok("node demote node3")?;
    received(cluster, &["rollover-account-key 200"])?;
    cluster.ok(&format!(
        "cert config --directory {} --eab-key-id customer --eab-secret mac",
        cluster.ca.directory(LONG)
    ))?;
    ensure!(order_and_get_account(cluster, "changed")? == account);

    fs::write(cluster.ca.path("no-key-change"), "")?;
    cluster.ok("cert ca export")?;
    let warnings = text(&cluster.host(0).node.command("node rm --force node2")?);
    ensure!(warnings.contains("shoal cert renew") && warnings.contains("shoal cert ca rotate"), "{warnings}");
    received(cluster, &["my-account 200", "deactivated"])?;
    ensure!(order_and_get_account(cluster, "deactivated")? != account);
    Ok(())
}

fn order_and_get_account(cluster: &Cluster, service: &str) -> Result<Value> {
    cluster.served(&[0], &cluster.claim(service)?)?;
    Ok(cluster.host(0).get("/shoal/acme")?["account"].take())
}
