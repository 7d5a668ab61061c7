//! Checks that a node sends no new connections to a host that does not answer it.

use super::*;

/// Cuts the link between two nodes, and the relayed path. The third node keeps both up, so membership cannot be what
/// helps the client.
pub(crate) fn new_connections_avoid_a_silent_node(lab: &mut Lab) -> Result<()> {
    lab.serve("web", 3, "-p 8080:80 --replicas-max-per-node 1")?;
    let [entry, silent, _] = &lab.hosts.hosts[..] else { unreachable!("the cluster has three hosts") };

    let reaches = |from: &Node, tasks: usize| {
        until(&format!("{} reaches {tasks} tasks", from.name), || {
            let slots = slots(from, &entry.node.address, 8080, 15)?;
            ensure!(slots.len() == tasks, "{slots:?}");
            Ok(())
        })
    };
    reaches(&lab.outsider.node, 3)?;

    // A datagram from a relay has two zero bits, a shard and the kind 15.
    let relayed = "udp dport 7946 @th,64,8 { 0x0f, 0x1f, 0x2f, 0x3f } drop";
    let rule = format!("type filter hook input priority 0; {relayed}; ip saddr {} drop;", entry.node.address);
    let reverse = format!("type filter hook output priority 0; ip daddr {} drop;", entry.node.address);
    silent.shell(&format!("nft 'table ip cut {{ chain in {{ {rule} }}; chain out {{ {reverse} }}; }}'"))?;
    let avoided = reaches(&lab.outsider.node, 2);
    silent.shell("nft delete table ip cut")?;
    avoided?;

    reaches(&lab.outsider.node, 3)?;
    lab.remove("web")
}
