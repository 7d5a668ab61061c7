//! Tests two nodes whose hosts have other firewalls, and programs that change their interfaces and routes.

mod firewalls;
mod repairs;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::thread;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, harness, tools, until};

const FETCH: &str = "curl --silent --show-error --fail --max-time 3";
const SERVE: &str = "busybox httpd -f -p 80 -h /www";

pub(crate) fn tests() -> Vec<harness::Trial> {
    harness::sharing(&[repairs::TESTS, firewalls::TESTS].concat(), Site::create)
}

/// Two nodes, and their router, which serves a page. Node N runs the service `webN` on port 808N, and the standalone
/// container `solo` on port 8090.
struct Site {
    nodes: Hosts,
    router: Host,
}

impl Site {
    fn create() -> Result<Self> {
        let mut nodes = Hosts::create(Path::new(PROGRAM))?;
        for (number, host) in (1..).zip(&nodes.hosts) {
            host.shell(&format!("ip address add 2001:db8::{number}/64 dev eth0 nodad"))?;
        }
        let router = nodes.hosts.pop().context("expected three hosts")?;
        let mut site = Self { nodes, router };

        site.create_cluster()?;
        site.deploy()?;
        site.all_traffic_works()?;
        Ok(site)
    }

    fn create_cluster(&mut self) -> Result<()> {
        let gateway = &self.router.node.address;
        for host in &mut self.nodes.hosts {
            host.shell(&format!("ip route add default via {gateway} && ip route add default via 2001:db8::3"))?;
            firewalls::install(host)?;
        }

        let first = &mut self.nodes.hosts[0];
        first.up(&[])?;
        let seed = format!("{}:7946", first.node.address);
        let token = first.ok("join-token manager --quiet")?;
        self.nodes.hosts[1].up(&["--seed", &seed, "--token", token.trim()])?;
        self.nodes.ready()
    }

    fn deploy(&self) -> Result<()> {
        let root = self.nodes.path("router");
        write_page(&root)?;
        self.router.shell(&format!("busybox httpd -p 80 -h {}/www >/dev/null 2>&1", root.display()))?;

        let programs = ["busybox", "curl"];
        let archive = tools::archive_with(&self.nodes.path("image"), "web:1", &json!({}), &programs, write_page)?;
        for (number, host) in (1..).zip(&self.nodes.hosts) {
            host.ok(&format!("image load {}", archive.display()))?;
            let options = format!("--name web{number} --constraint node.hostname==node{number} -p 808{number}:80");
            let options = format!("{options} --label shoal.ipv6=on");
            // Only the router may use the second service, so a firewall needs narrower rules for it.
            let allow = format!("--label shoal.allow={},2001:db8::/64", self.router.node.address);
            let options = if number == 2 { format!("{options} {allow}") } else { options };
            host.ok(&format!("service create --detach --no-resolve-image {options} web:1 {SERVE}"))?;
            host.ok("network create --driver bridge -o com.docker.network.bridge.name=br-solo named")?;
            host.ok(&format!("run --detach --name solo -p 8090:80 web:1 {SERVE}"))?;
            host.ok(&format!("run --detach --name other --network named web:1 {SERVE}"))?;
        }
        Ok(())
    }

    fn all_traffic_works(&self) -> Result<()> {
        until("all traffic works", || in_parallel(&self.nodes.hosts, |number, host| self.check_traffic(number, host)))
    }

    fn check_traffic(&self, number: usize, host: &Host) -> Result<()> {
        let address = &host.node.address;
        let router = &self.router.node.address;
        let external = format!("{address}:{{8081,8082,8090}} [2001:db8::{number}]:8081 [2001:db8::{number}]:8082");
        self.router.shell(&format!("{FETCH} --fail-early {external}"))?;

        host.ok(&format!("exec web{number}.1 {FETCH} --fail-early -4 web1 web2 {router}"))?;
        host.ok(&format!("exec web{number}.1 {FETCH} --fail-early -6 web1 web2 [2001:db8::3]"))?;
        host.ok(&format!("exec solo {FETCH} {router}"))?;
        host.ok(&format!("exec other {FETCH} {router}"))?;
        let answer = host.ok("exec other busybox nslookup -type=a other. 127.0.0.11")?;
        ensure!(answer.contains("Name:"), "{answer}");
        Ok(())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.router.remove();
    }
}

/// Calls `work` with each host and its number.
fn in_parallel(hosts: &[Host], work: impl Fn(usize, &Host) -> Result<()> + Sync) -> Result<()> {
    let work = &work;
    thread::scope(|scope| {
        let threads: Vec<_> = (1..).zip(hosts).map(|(number, host)| scope.spawn(move || work(number, host))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("a check panicked")?)
    })
}

fn write_page(root: &Path) -> Result<()> {
    fs::create_dir_all(root.join("www"))?;
    Ok(fs::write(root.join("www/index.html"), "page\n")?)
}

fn write_script(path: &Path, line: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{line}\n"))?;
    Ok(fs::set_permissions(path, Permissions::from_mode(0o755))?)
}
