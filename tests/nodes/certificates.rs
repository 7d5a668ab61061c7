//! Tests the certificates of the HTTPS proxy on real nodes, with Pebble as the CA.
//!
//! These tests need root and share one cluster. The last test leaves only one node running.

mod ca;
mod cluster;
pub(crate) mod private;

use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::support::harness::{self, Test, named_by_function};
use crate::support::until;
use ca::{BLOCKED, LONG, SHORT};
use cluster::{ALL, Cluster, WORKER};

const SITE: &str = "site.shoal.test";

const TESTS: &[(&str, Test<Cluster>)] = named_by_function![
    any_node_answers_http_01,
    falls_back_to_tls_alpn_01,
    own_certificates_take_precedence,
    rejects_invalid_input,
    explains_missing_certificates,
    back_off_survives_restarts,
    honours_retry_after,
    only_labelled_workers_have_keys,
    orders_and_renewals_survive_dead_managers,
];

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(TESTS, Cluster::create)
}

/// The name points to the worker, which neither orders certificates nor has their keys.
fn any_node_answers_http_01(cluster: &mut Cluster) -> Result<()> {
    let serial = cluster.served(&ALL, SITE)?;
    cluster.logged("HTTP-01", SITE)?;
    for index in ALL {
        let resolve = format!("--resolve {SITE}:443:{}", cluster.address(index));
        let curl = format!("curl -fsS --noproxy '*' --cacert roots.pem {resolve} https://{SITE}/ | grep here");
        until("the service responds", || cluster.ca.shell(&curl))?;
    }
    cluster.prints("cert ls", &[SITE, "valid", "Pebble Intermediate CA"])?;
    cluster.prints(&format!("why {SITE}"), &["has a certificate from Pebble", "renewal: in "])?;
    cluster.lists(SITE, &[">Valid<", "in 89 days", "Pebble Intermediate CA"])?;

    // Neither an unknown name nor a service that is created again causes an order.
    ensure!(cluster.ca.served_by(cluster.host(0), "unknown.shoal.test").is_err());
    cluster.ok("service rm site")?;
    cluster.claim("site")?;
    ensure!(cluster.served(&ALL, SITE)? == serial);
    sleep(Duration::from_secs(1));
    ensure!(cluster.ca.orders(LONG) == 1 && cluster.ca.issued(LONG) == 1);
    Ok(())
}

fn falls_back_to_tls_alpn_01(cluster: &mut Cluster) -> Result<()> {
    cluster.close_port_80(1)?;
    cluster.ca.point("alpn.shoal.test", &[cluster.address(1)])?;
    let name = cluster.claim("alpn")?;

    cluster.prints(&format!("why {name}"), &["port 80 is closed on node node2", "the HTTP-01 challenge failed"])?;
    cluster.served(&ALL, &name)?;
    cluster.logged("TLS-ALPN-01", &name)?;

    cluster.open_port_80(1)?;
    cluster.ok("service rm alpn").map(drop)
}

fn own_certificates_take_precedence(cluster: &mut Cluster) -> Result<()> {
    let issued = cluster.served(&ALL, SITE)?;
    let orders = cluster.ca.orders(LONG);
    let serves = |name: &str, serial: &str| {
        until("the nodes serve the certificate", || {
            ensure!(cluster.served(&ALL, name)? == serial);
            Ok(())
        })
    };

    let first = cluster.ca.create_certificate("first", "DNS:*.shoal.test")?;
    cluster.ok(&format!("secret create --label shoal.certificate=true wild {}", cluster.ca.path("first.pem")))?;
    let name = cluster.claim("own")?;
    serves(&name, &first)?;
    serves(SITE, &first)?;
    cluster.prints("cert ls", &["secret wild", "first"])?;
    cluster.lists(&name, &[">Valid<", "Secret wild"])?;
    cluster.host(0).dashboard_shows("secrets?q=wild", &[">HTTPS certificates<"])?;
    cluster.fails(&format!("cert renew {name}"), "shoal secret update wild")?;

    let second = cluster.ca.create_certificate("second", "DNS:*.shoal.test")?;
    cluster.ok(&format!("secret update wild {}", cluster.ca.path("second.pem")))?;
    serves(&name, &second)?;

    cluster.ca.shell("cat first.crt second.key > mixed.pem")?;
    cluster.fails(&format!("secret update wild {}", cluster.ca.path("mixed.pem")), "does not belong to its first")?;

    cluster.ok("service rm own")?;
    cluster.ok("secret rm wild")?;
    serves(SITE, &issued)?;
    ensure!(cluster.ca.orders(LONG) == orders);
    Ok(())
}

fn rejects_invalid_input(cluster: &mut Cluster) -> Result<()> {
    let create = "secret create --label shoal.certificate=true bad";
    for (file, reason) in [
        ("server.crt", "no unencrypted private key"),
        ("server.key", "no certificate"),
        ("server.pem", "no DNS name"),
        ("resolv.conf", "no certificate"),
    ] {
        cluster.fails(&format!("{create} {}", cluster.ca.path(file)), reason)?;
    }

    cluster.fails("cert config --directory http://ca.shoal.test/dir", "use an https URL")?;
    cluster.fails("cert config --email nobody", "invalid email address")?;
    cluster.fails(&format!("cert config --directory-ca {}", cluster.ca.path("server.key")), "no certificate")?;
    cluster.fails("cert renew unknown.shoal.test", "no service has the host name")?;
    cluster.fails("why unknown.shoal.test", "no service has the host name")?;
    cluster.fails("why site.example.com", "no service has the host name")?;

    let refused = cluster.host(WORKER).ok("cert config --acme off").err().context("a worker changed the settings")?;
    ensure!(format!("{refused:#}").contains("not a swarm manager"));
    Ok(())
}

fn explains_missing_certificates(cluster: &mut Cluster) -> Result<()> {
    cluster.ca.point("moved.shoal.test", &[&cluster.ca.host.node.address])?;
    cluster.ca.point(BLOCKED, &[cluster.address(0)])?;
    let moved = cluster.claim("moved")?;
    cluster.claim("blocked")?;

    cluster.prints(&format!("why {BLOCKED}"), &["has no certificate", "the CA refused", "forbidden by policy"])?;
    cluster.ok("service rm blocked")?;

    cluster.prints(&format!("why {moved}"), &["DNS points elsewhere", "another server", "limits the failed"])?;
    let problem = cluster.problem(1, "https-certificate-missing", &moved)?;
    ensure!(problem["cause"].to_string().contains("DNS points elsewhere"), "{problem}");
    cluster.prints("cert ls", &["missing", "DNS points elsewhere"])?;
    cluster.lists(&moved, &[">Missing<", "DNS points elsewhere", "Next attempt: ", "limits the failed"])?;

    // The cluster notices the corrected record without a command.
    cluster.ca.point(&moved, &[cluster.address(2)])?;
    cluster.served(&ALL, &moved)?;
    cluster.ok("service rm moved").map(drop)
}

fn back_off_survives_restarts(cluster: &mut Cluster) -> Result<()> {
    let serial = cluster.served(&ALL, SITE)?;
    let before = cluster.ca.orders(LONG);
    let name = cluster.claim("absent")?;
    let is_waiting = |cluster: &Cluster, orders: usize| {
        until("the attempt has failed", || {
            ensure!(cluster.ca.orders(LONG) == before + orders, "{} orders", cluster.ca.orders(LONG) - before);
            Ok(())
        })?;
        cluster.prints(&format!("why {name}"), &["DNS has no address", "limits the failed validations"])
    };
    is_waiting(cluster, 2)?;

    cluster.ok("service rm absent")?;
    for host in &mut cluster.hosts.hosts[..WORKER] {
        host.end()?;
    }
    for host in &mut cluster.hosts.hosts[..WORKER] {
        host.up(&[])?;
    }
    cluster.hosts.ready()?;
    cluster.claim("absent")?;
    ensure!(cluster.served(&ALL, SITE)? == serial);
    sleep(Duration::from_secs(3));
    is_waiting(cluster, 2)?;

    for orders in [3, 4] {
        cluster.ok(&format!("cert renew {name}"))?;
        is_waiting(cluster, orders)?;
    }
    cluster.fails(&format!("cert renew {name}"), "cannot order a certificate")?;
    cluster.ok("service rm absent").map(drop)
}

/// Pebble has no rate limits, so `openssl s_server` sends the response.
fn honours_retry_after(cluster: &mut Cluster) -> Result<()> {
    let serial = cluster.served(&ALL, SITE)?;
    fs::write(
        cluster.ca.path("dir"),
        "HTTP/1.1 429 Too Many Requests\r\nRetry-After: 7200\r\nContent-Length: 0\r\n\r\n",
    )?;
    let mut server = Command::new("openssl");
    server.args(["s_server", "-HTTP", "-accept", "14002", "-cert", "server.crt", "-key", "server.key"]);
    cluster.ca.spawn("busy", server)?;

    cluster.ok(&format!("cert config --directory {}", cluster.ca.directory(14_002)))?;
    cluster.prints(&format!("why {SITE}"), &["status 429", "in 2 hours, because the CA has asked for a pause"])?;
    cluster.fails(&format!("cert renew {SITE}"), "the CA has asked for a pause")?;
    cluster.problem(2, "https-certificate-expiring", SITE)?;
    cluster.lists(SITE, &[">Renewal failing<", "status 429", "in 2 hours", "the CA has asked for a pause"])?;
    ensure!(cluster.served(&ALL, SITE)? == serial);

    cluster.ok(&format!("cert config --directory {}", cluster.ca.directory(LONG))).map(drop)
}

/// A node that is cut off can serve a certificate only if it has the key itself.
fn only_labelled_workers_have_keys(cluster: &mut Cluster) -> Result<()> {
    let serial = cluster.served(&ALL, SITE)?;
    let while_cut_off = |index: usize| {
        cluster.hosts.set_link(index, "down")?;
        let served = [index, 0].map(|host| cluster.ca.served_by(cluster.host(host), SITE).ok());
        cluster.hosts.set_link(index, "up")?;
        anyhow::Ok(served.map(|served| served.as_ref() == Some(&serial)))
    };
    let worker_serves = |expected: bool| {
        until("the label applies", || {
            cluster.hosts.ready()?;
            sleep(Duration::from_millis(500));
            ensure!(while_cut_off(WORKER)? == [expected, true]);
            Ok(())
        })
    };

    ensure!(while_cut_off(WORKER)? == [false, true], "a worker without the label has a key");
    cluster.ok("node update --label-add shoal.https.keys=on node4")?;
    worker_serves(true)?;
    cluster.ok("node update --label-rm shoal.https.keys node4")?;
    worker_serves(false)?;

    // Both sides of a partition keep serving after they have declared each other down.
    cluster.hosts.set_link(2, "down")?;
    for (index, down) in [(0, 1), (2, 3)] {
        until("the partition is detected", || {
            ensure!(cluster.host(index).ok("node ls")?.matches("Down").count() == down);
            Ok(())
        })?;
    }
    ensure!(cluster.served(&ALL, SITE)? == serial);
    cluster.hosts.set_link(2, "up")?;
    cluster.hosts.ready()
}

fn orders_and_renewals_survive_dead_managers(cluster: &mut Cluster) -> Result<()> {
    cluster.served(&ALL, SITE)?;
    let first = cluster.logged("ordered a certificate", SITE)?;
    let mut alive: Vec<usize> = ALL.into_iter().filter(|index| *index != first).collect();
    let issued = cluster.ca.issued(LONG);
    let orders = cluster.ca.orders(LONG);

    // The closed port makes the manager wait for three seconds between the order and its validation.
    cluster.close_port_80(first)?;
    cluster.ca.point("resumed.shoal.test", &[cluster.address(alive[0])])?;
    let name = cluster.claim("resumed")?;
    ensure!(until("the order is open", || cluster.logged("ordered a certificate", &name))? == first);
    let killed = Instant::now();
    cluster.hosts.hosts[first].die();

    cluster.served(&alive, &name)?;
    let elapsed = killed.elapsed();
    println!("     served by all remaining nodes {:.1} s after the kill", elapsed.as_secs_f64());
    ensure!(elapsed < Duration::from_secs(10));
    let second = cluster.logged("resuming the order", &name)?;
    ensure!(cluster.ca.orders(LONG) == orders + 1 && cluster.ca.issued(LONG) == issued + 1);

    alive.retain(|index| ![second, WORKER].contains(index));
    let last = alive[0];
    cluster.hosts.hosts[second].die();
    cluster.hosts.hosts[WORKER].die();
    cluster.ca.point(&name, &[cluster.address(last)])?;
    cluster.host(last).ok("service rm site")?;
    cluster.host(last).ok(&format!("cert config --directory {}", cluster.ca.directory(SHORT)))?;

    // The first short certificate replaces the long one, and the second is a renewal.
    let mut serials = vec![cluster.served(&[last], &name)?];
    until("the last node has renewed the certificate", || {
        serials.push(cluster.ca.served_by(cluster.host(last), &name)?);
        serials.dedup();
        ensure!(serials.len() >= 3 && cluster.ca.issued(SHORT) >= 2, "{serials:?}");
        Ok(())
    })
}
