//! The fixture: three managers, one worker and a CA, in namespaces that cannot reach any other network.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::certificates::ca::{Ca, LONG};
use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, text, tools, until};

pub(crate) const WORKER: usize = 3;
pub(crate) const ALL: [usize; 4] = [0, 1, 2, WORKER];

pub(crate) struct Cluster {
    pub(crate) ca: Ca,
    pub(crate) hosts: Hosts,
}

impl Cluster {
    pub(crate) fn create() -> Result<Self> {
        let cluster = Self::start(|host, _| Ca::start(host))?;
        cluster.create_service("site", "site.shoal.test", 1)?;
        Ok(cluster)
    }

    /// Starts a cluster without services. `start_ca` gets the CA's host and the address of the first node.
    pub(crate) fn start(start_ca: fn(Host, &str) -> Result<Ca>) -> Result<Self> {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        for _ in 0..2 {
            hosts.add(Path::new(PROGRAM))?;
        }
        let ca = start_ca(hosts.hosts.pop().context("expected a host")?, &hosts.hosts[0].node.address)?;

        // The daemons use the CA's DNS server. Its address is mounted over the resolver's configuration.
        let program = hosts.path("shoal");
        fs::write(ca.path("resolv.conf"), format!("nameserver {}\n", ca.host.node.address))?;
        let mount = format!("mount --bind {} /etc/resolv.conf", ca.path("resolv.conf"));
        let up = format!("exec unshare --mount --propagation slave sh -c '{mount} && exec \"$@\"' sh {PROGRAM} \"$@\"");
        let path = format!("PATH={}:$PATH", ca.path("bin"));
        fs::write(&program, format!("#!/bin/sh\n{path}\n[ \"$3\" = up ] && {up}\nexec {PROGRAM} \"$@\"\n"))?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
        for host in &mut hosts.hosts {
            host.program.clone_from(&program);
        }

        hosts.hosts[0].up(&[])?;
        let seed = format!("{}:7946", hosts.hosts[0].node.address);
        for (index, role) in [(1, "manager"), (2, "manager"), (WORKER, "worker")] {
            let token = hosts.hosts[0].ok(&format!("join-token {role} --quiet"))?;
            hosts.hosts[index].up(&["--seed", &seed, "--token", token.trim()])?;
        }
        hosts.ready()?;

        let cluster = Self { ca, hosts };
        let config = format!("cert config --email ops@shoal.test --directory-ca {}", cluster.ca.path("server.crt"));
        until("the cluster has the format", || {
            cluster.ok(&format!("{config} --directory {}", cluster.ca.directory(LONG)))
        })?;

        let image = tools::perl_archive(&cluster.hosts.path(""), "page:1", include_str!("../support/page.pl"))?;
        cluster.ok(&format!("image load {}", image.display()))?;
        Ok(cluster)
    }

    pub(crate) fn host(&self, index: usize) -> &Host {
        &self.hosts.hosts[index]
    }

    pub(crate) fn address(&self, index: usize) -> &str {
        &self.host(index).node.address
    }

    pub(crate) fn ok(&self, line: &str) -> Result<String> {
        self.host(0).ok(line)
    }

    /// Runs a command that must fail with this text.
    pub(crate) fn fails(&self, line: &str, expected: &str) -> Result<()> {
        let output = self.host(0).node.command(line)?;
        ensure!(!output.status.success() && text(&output).contains(expected), "{line}: {}", text(&output));
        Ok(())
    }

    /// Waits until a command prints all of these texts.
    pub(crate) fn prints(&self, line: &str, expected: &[&str]) -> Result<()> {
        until(line, || {
            let printed = self.ok(line)?;
            ensure!(expected.iter().all(|text| printed.contains(text)), "expected {expected:?} in:\n{printed}");
            Ok(())
        })
    }

    /// Waits until the dashboard's page of certificates has all of these texts for a name.
    pub(crate) fn lists(&self, name: &str, expected: &[&str]) -> Result<()> {
        self.host(0).dashboard_shows(&format!("certificates?q={name}"), expected).map(drop)
    }

    fn create_service(&self, service: &str, name: &str, replicas: u32) -> Result<()> {
        self.ca.point(name, &[self.address(WORKER)])?;
        let label = format!("--label shoal.https={name}:80");
        self.ok(&format!("service create -d --name {service} --replicas {replicas} {label} page:1 perl /app.pl"))
            .map(drop)
    }

    /// Creates a service without tasks for the name `SERVICE.shoal.test`, and returns that name.
    pub(crate) fn claim(&self, service: &str) -> Result<String> {
        let name = format!("{service}.shoal.test");
        self.route(service, &[&name])?;
        Ok(name)
    }

    /// Creates a service without tasks for these names.
    pub(crate) fn route(&self, service: &str, names: &[&str]) -> Result<()> {
        let flags = format!("--no-resolve-image --label shoal.https={}:80", names.join(":80,"));
        self.ok(&format!("service create -d --name {service} --replicas 0 {flags} page:1 sh")).map(drop)
    }

    /// Waits until these hosts serve the same valid certificate for a name, and returns its serial number.
    pub(crate) fn served(&self, hosts: &[usize], name: &str) -> Result<String> {
        let served = until(&format!("{hosts:?} serve {name}"), || {
            let serials = hosts.iter().map(|index| self.ca.served_by(self.host(*index), name));
            let mut serials = serials.collect::<Result<Vec<String>>>()?;
            serials.dedup();
            ensure!(serials.len() == 1, "{serials:?}");
            Ok(serials.remove(0))
        });
        served.with_context(|| self.host(hosts[0]).ok(&format!("why {name}")).unwrap_or_default())
    }

    /// Waits until a host reports a problem of this kind with a name, and returns it.
    pub(crate) fn problem(&self, host: usize, kind: &str, name: &str) -> Result<Value> {
        until(&format!("{name} has the problem {kind}"), || {
            let problems = self.host(host).get("/shoal/problems")?;
            let mut listed = problems.as_array().into_iter().flatten();
            listed.find(|it| it["kind"] == kind && it["subject"] == name).cloned().with_context(|| problems.to_string())
        })
    }

    /// Returns the host whose log has this message about a name.
    pub(crate) fn logged(&self, message: &str, name: &str) -> Result<usize> {
        let has_line =
            |index: &usize| self.host(*index).log().lines().any(|it| it.contains(message) && it.contains(name));
        ALL.into_iter().find(has_line).with_context(|| format!("no node has logged {message:?} for {name}"))
    }

    /// Rejects the packets for port 80 that reach a host, as a firewall in front of it would.
    pub(crate) fn close_port_80(&self, host: usize) -> Result<()> {
        let chain = "add chain inet test early { type filter hook prerouting priority -450; }";
        let rule = "add rule inet test early tcp dport 80 reject with tcp reset";
        self.host(host).shell(&format!("nft 'add table inet test; {chain}; {rule}'")).map(drop)
    }

    pub(crate) fn open_port_80(&self, host: usize) -> Result<()> {
        self.host(host).shell("nft delete table inet test").map(drop)
    }
}
