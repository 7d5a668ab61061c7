//! The fixture: two managers, one worker and a client, with a wildcard certificate for `shoal.test`.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, text, tool, tools, until};

pub(crate) const APP: &str = "app.shoal.test";
pub(crate) const WORKER: usize = 2;
pub(crate) const ALL: [usize; 3] = [0, 1, WORKER];
/// The directory of the test programs.
pub(crate) const HERE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/https");

pub(crate) struct Site {
    pub(crate) client: Host,
    pub(crate) hosts: Hosts,
    /// The flags that make the host's Python available in a container.
    mounts: String,
}

impl Site {
    pub(crate) fn create() -> Result<Self> {
        let mut hosts = Hosts::create(Path::new(PROGRAM))?;
        hosts.create_cluster_with(["manager", "worker"])?;
        hosts.add(Path::new(PROGRAM))?;
        let client = hosts.hosts.pop().context("expected a host")?;

        let python = tool("python");
        let base = client.shell(&format!("{}/bin/python -c 'import sys; print(sys.base_prefix)'", python.display()))?;
        let mut directories = vec![Path::new("/usr"), Path::new(base.trim()), &python];
        directories.dedup();
        let mut mounts = format!("--mount type=bind,ro,src={},dst=/app", Path::new(HERE).canonicalize()?.display());
        for directory in directories {
            mounts += &format!(" --mount type=bind,ro,src={0},dst={0}", directory.display());
        }

        // All hosts have these paths.
        mounts += " --rebalance on";

        let site = Self { client, hosts, mounts };
        let image = tools::archive(&site.hosts.path(""), "base:1", &json!({}))?;
        site.ok(&format!("image load {}", image.display()))?;
        site.shell(
            "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj /CN=test \
             -addext 'subjectAltName=DNS:*.shoal.test' -keyout key -out ca.crt && cat ca.crt key > bundle",
        )?;
        until("the cluster has the format", || site.ok("cert config --acme off"))?;
        site.ok(&format!("secret create --label shoal.certificate=true wild {}", site.path("bundle")))?;
        Ok(site)
    }

    pub(crate) fn host(&self, index: usize) -> &Host {
        &self.hosts.hosts[index]
    }

    pub(crate) fn address(&self, index: usize) -> &str {
        &self.host(index).node.address
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.client.node.directory.join(name).display().to_string()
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

    /// Runs a shell command in the client's directory.
    pub(crate) fn shell(&self, line: &str) -> Result<String> {
        self.client.shell(&format!("cd {} && {line}", self.path("")))
    }

    /// Returns the command of `app.py` with this name and port.
    pub(crate) fn command(name: &str, port: u16) -> String {
        format!("{} /app/app.py {name} {port}", tool("python/bin/python").display())
    }

    /// Creates a service that runs `app.py` on port 8080.
    pub(crate) fn create_service(&self, name: &str, flags: &str) -> Result<()> {
        self.create_service_with(name, flags, &Self::command(name, 8080))
    }

    /// Creates a service whose command can use the host's Python and the test programs.
    pub(crate) fn create_service_with(&self, name: &str, flags: &str, command: &str) -> Result<()> {
        let mounts = &self.mounts;
        self.ok(&format!("service create --name {name} --update-monitor 1ms {flags} {mounts} base:1 {command}"))
            .map(drop)
    }

    /// Creates the service `app` with three tasks unless it exists, and waits until all nodes serve it.
    pub(crate) fn with_app(&self) -> Result<()> {
        if self.ok("service inspect app").is_err() {
            self.create_service("app", &format!("--replicas 3 --label shoal.https={APP}:8080,www.shoal.test:8080"))?;
        }
        self.hosts.settle("app", 3)?;
        for node in ALL {
            until("the node serves the application", || self.describe(node, &format!("https://{APP}/")))?;
        }
        Ok(())
    }

    /// Returns a `curl` command that connects to this node, whatever the URL.
    pub(crate) fn curl(&self, node: usize) -> String {
        format!("curl -sS --noproxy '*' --max-time 40 --cacert ca.crt --connect-to ::{}:", self.address(node))
    }

    /// Returns the application's description of a request.
    pub(crate) fn describe(&self, node: usize, arguments: &str) -> Result<Value> {
        let printed = self.shell(&format!("{} {arguments}", self.curl(node)))?;
        serde_json::from_str(&printed).context(printed)
    }

    /// Waits until the response to a request, with its headers, contains a text.
    pub(crate) fn responds(&self, node: usize, arguments: &str, expected: &str) -> Result<()> {
        until(&format!("{arguments} returns {expected}"), || {
            let printed = self.shell(&format!("{} --include {arguments}", self.curl(node)))?;
            ensure!(printed.contains(expected), "{printed}");
            Ok(())
        })
    }

    /// Returns the PIDs of a node's proxy processes.
    pub(crate) fn proxies(&self, node: usize) -> Result<Vec<i32>> {
        let listed = self.host(node).shell("pgrep --ns $$ --nslist net --exact shoal-https || true")?;
        listed.lines().map(|line| Ok(line.parse()?)).collect()
    }

    pub(crate) fn wait_for_proxies(&self, node: usize, count: usize) -> Result<()> {
        until(&format!("the node has {count} proxies"), || {
            let pids = self.proxies(node)?;
            ensure!(pids.len() == count, "{pids:?}");
            Ok(())
        })
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.client.remove();
    }
}
