//! Observes paths, connections and requests between the hosts.

use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::nat::internet::Internet;
use crate::support::hosts::Host;
use crate::support::{TIMEOUT, inside, tools, until};

/// The log message of a node that declares another node down.
pub(crate) const DOWN_MESSAGE: &str = "node is down";
/// The registry in this name is a closed port of the test host, so the nodes do not wait for it.
pub(crate) const IMAGE: &str = "127.0.0.1:9/box:1";
/// A web server that responds with the name of its node.
const SERVER: &str = "echo $NODE > /tmp/index.html; echo started on $NODE; exec busybox httpd -f -p 80 -h /tmp";

/// Waits until `shoal status` shows a path that starts with `expected`, on both hosts.
pub(crate) fn wait_for_path(one: &Host, other: &Host, expected: &str) -> Result<()> {
    for (from, to) in [(one, other), (other, one)] {
        let row = format!("{} {} {expected}", from.node.name, to.node.name);
        until(&row, || {
            let status = from.ok("status")?;
            ensure!(single_spaced(&status).contains(&row), "{status}");
            Ok(())
        })?;
    }
    Ok(())
}

pub(crate) fn single_spaced(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Fails if any node has ever declared a node down.
pub(crate) fn ensure_nobody_was_down(internet: &Internet) -> Result<()> {
    for host in &internet.cluster.hosts {
        let log = host.log();
        let line = log.lines().find(|line| line.contains(DOWN_MESSAGE));
        ensure!(line.is_none(), "{}: {line:?}", host.node.name);
    }
    Ok(())
}

/// Loads the test image on one host.
pub(crate) fn load_image(internet: &Internet, host: usize) -> Result<()> {
    let archive =
        tools::archive_with(&internet.cluster.path("image"), IMAGE, &json!({}), &["sh", "busybox"], |root| {
            Ok(fs::write(root.join("serve"), SERVER)?)
        })?;
    internet.host(host).ok(&format!("image load {}", archive.display())).map(drop)
}

/// Creates the service `web`, with one task on each of three nodes, on the published port 8080.
pub(crate) fn serve(internet: &Internet) -> Result<()> {
    internet.host(0).ok(&format!(
        "service create --detach --name web --replicas 3 --replicas-max-per-node 1 --publish 8080:80 \
         --env NODE={{{{.Node.Hostname}}}} {IMAGE} sh /serve",
    ))?;
    internet.cluster.settle("web", 3).map(drop)
}

/// Returns the id of the task of `web` on a host.
pub(crate) fn task_on(host: &Host) -> Result<String> {
    let node = host.id()?;
    let task = host.node.running("web")?.into_iter().find(|task| task["NodeID"] == node.as_str());
    Ok(task.as_ref().and_then(|task| task["ID"].as_str()).context("the host has no task")?.to_owned())
}

/// Runs a shell script in the task of `web` on a host.
pub(crate) fn in_task(host: &Host, script: &str) -> Result<String> {
    host.run_with(&host.program, &format!("exec -i {} sh -e", task_on(host)?), script)
}

/// Returns a script that sends 12 requests, and fails if one of them fails.
pub(crate) fn requests(address: &str) -> String {
    format!(
        "for n in $(busybox seq 12); do busybox timeout 10 busybox wget -Y off -qO- http://{address}/ || exit 1; done\n"
    )
}

/// Waits until a script of [`requests`] succeeds and is answered by this many nodes.
pub(crate) fn wait_for_answers(nodes: usize, send: impl Fn() -> Result<String>) -> Result<()> {
    until(&format!("{nodes} nodes answer"), || {
        let answers = send()?;
        ensure!(answers.lines().collect::<BTreeSet<_>>().len() == nodes, "{answers}");
        Ok(())
    })
}

/// Both ends of a TCP connection through the tunnel between two hosts.
pub(crate) struct Connection([TcpStream; 2]);

impl Connection {
    pub(crate) fn open(from: &Host, to: &Host) -> Result<Self> {
        until("a connection is open", || {
            let shown = to.shell("ip -4 -brief address show shoal0")?;
            let ip = shown.split_whitespace().nth(2).context("no address")?;
            let ip: Ipv4Addr = ip.trim_end_matches("/32").parse()?;

            let listener = inside(&to.node.namespace, move || TcpListener::bind((ip, 0)))??;
            let address = listener.local_addr()?;
            let client = inside(&from.node.namespace, move || TcpStream::connect_timeout(&address, TIMEOUT / 9))??;
            Ok(Self([client, listener.accept()?.0]))
        })
    }

    /// Sends this many bytes in each direction, and checks that they arrive intact.
    pub(crate) fn exchange(&self, length: usize) -> Result<()> {
        let sent: Vec<u8> = (0..=250).cycle().take(length).collect();
        let [client, server] = &self.0;

        for (mut from, mut to) in [(client, server), (server, client)] {
            from.set_write_timeout(Some(TIMEOUT))?;
            to.set_read_timeout(Some(TIMEOUT))?;

            let mut received = vec![0; length];
            std::thread::scope(|scope| {
                scope.spawn(|| from.write_all(&sent));
                to.read_exact(&mut received).context("the connection through the tunnel broke")
            })?;
            ensure!(received == sent, "the data has changed");
        }
        Ok(())
    }
}
