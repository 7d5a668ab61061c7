//! The tunnel between releases, with each setting, and across a restart.

use std::net::{Ipv4Addr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::support::hosts::{Host, Hosts};
use crate::support::{PROGRAM, inside, until};
use crate::upgrade::Release;

/// The UDP payload of an IPv4 packet that fills the overlay's MTU.
const FULL_PAYLOAD: usize = 1350 - 28;

/// The first node runs the release, the second runs with `--quic-only`, and the third has the default settings.
pub(crate) fn quic_only_node_works_with_previous_release(release: &Release) -> Result<()> {
    let mut hosts = Hosts::create(&release.binary)?;
    hosts.create_cluster()?;
    hosts.hosts[2].restart(Path::new(PROGRAM))?;
    hosts.hosts[1].end()?;
    hosts.hosts[1].program = PROGRAM.into();
    hosts.hosts[1].up(&["--quic-only"])?;

    until("the third node reports its tunnels", || {
        ensure!(member(&hosts.hosts[2], &hosts.hosts[0])?["tunnel"] == "quic");
        ensure!(member(&hosts.hosts[2], &hosts.hosts[1])?["tunnel"] == "quic");
        Ok(())
    })?;

    let sockets = hosts.hosts.iter().map(|host| until("the node has its address", || overlay_socket(host)));
    let sockets = sockets.collect::<Result<Vec<_>>>()?;
    let exchange_all = || {
        for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1), (0, 2), (2, 0)] {
            until("a full-size packet arrives", || {
                sockets[from].send_to(&[1; FULL_PAYLOAD], sockets[to].local_addr()?)?;
                let (length, sender) = sockets[to].recv_from(&mut [0; 2000])?;
                ensure!(length == FULL_PAYLOAD && sender == sockets[from].local_addr()?);
                Ok(())
            })?;
        }
        anyhow::Ok(())
    };

    exchange_all()?;
    count_other_datagrams(&hosts)?;

    // A packet that is sent while no daemon runs waits in the interface.
    hosts.hosts[1].end()?;
    sockets[1].send_to(b"early", sockets[2].local_addr()?)?;
    hosts.hosts[1].up(&["--quic-only"])?;
    until("the packet that was sent during the restart arrives", || {
        ensure!(sockets[2].recv(&mut [0; 2000])? == b"early".len());
        Ok(())
    })?;

    exchange_all()?;
    let others = hosts.hosts[1].shell("nft list counter ip wire others")?;
    ensure!(others.contains("packets 0 "), "{others}");

    for (flags, expected) in [(&["--data-channel"][..], "channel"), (&[], "quic")] {
        hosts.hosts[1].end()?;
        hosts.hosts[1].up(flags)?;
        exchange_all()?;
        until("the third node follows the second node's setting", || {
            ensure!(member(&hosts.hosts[2], &hosts.hosts[1])?["tunnel"] == expected);
            Ok(())
        })?;
    }

    force_relay_by_release(&hosts)?;
    exchange_all()
}

/// Blocks the direct tunnel between the two upgraded nodes, and waits until the first node relays it.
fn force_relay_by_release(hosts: &Hosts) -> Result<()> {
    for (own, other) in [(1, 2), (2, 1)] {
        let rule = format!("ip saddr {} udp dport 7946 drop", hosts.hosts[other].node.address);
        let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
        hosts.hosts[own].shell(&format!("nft 'table ip cut {{ {chain}; }}'"))?;
    }

    // Traffic reveals the broken path before the idle timeout does.
    let sender = overlay_socket(&hosts.hosts[1])?;
    let receiver = overlay_socket(&hosts.hosts[2])?;
    until("a packet crosses the relay", || {
        sender.send_to(b"relayed", receiver.local_addr()?)?;
        receiver.recv(&mut [0; 7])?;
        Ok(())
    })
}

/// Makes the second node count the datagrams on its tunnel port that lack both of QUIC's leading bits.
fn count_other_datagrams(hosts: &Hosts) -> Result<()> {
    let count = "@th,64,2 0 counter name others";

    hosts.hosts[1].shell(&format!(
        "nft 'table ip wire {{ counter others {{ }}; \
         chain in {{ type filter hook input priority 0; udp dport 7946 {count}; }}; \
         chain out {{ type filter hook output priority 0; udp sport 7946 {count}; }}; }}'"
    ))?;
    Ok(())
}

/// Returns the entry for `host` in the status of `asked`.
fn member(asked: &Host, host: &Host) -> Result<Value> {
    let status = asked.get("/shoal/status")?;
    let mut members = status["members"].as_array().into_iter().flatten();
    members.find(|member| member["name"] == host.node.name.as_str()).cloned().context("the node is not a member")
}

/// Opens a socket on the node's own overlay address.
fn overlay_socket(host: &Host) -> Result<UdpSocket> {
    let shown = host.shell("ip -4 -brief address show shoal0")?;
    let address: Ipv4Addr = shown.split_whitespace().nth(2).context("no address")?.trim_end_matches("/32").parse()?;

    let socket = inside(&host.node.namespace, move || UdpSocket::bind((address, 0)))??;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    Ok(socket)
}
