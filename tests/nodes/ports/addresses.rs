//! Tests ports that are limited to one address of a host.

use super::*;

/// A further address of the second node.
const OTHER: &str = "198.18.106.98";
const PORT: u16 = 8093;

pub(super) fn port_opens_only_on_its_address(lab: &mut Lab) -> Result<()> {
    let namespace = lab.hosts.hosts[1].node.namespace.clone();
    ip(&format!("-n {namespace} addr add {OTHER}/24 dev eth0"))?;
    let mut all = lab.addresses();
    all.push(OTHER.to_owned());

    lab.serve("limited", 1, &format!("--constraint node.hostname==node1 -p {PORT}:80 -p {PORT}:81/udp"))?;
    until("the port is public", || curl(&lab.outsider.node, OTHER, PORT))?;

    // The task runs on another node than the one that has the address.
    let own = lab.hosts.hosts[1].node.address.clone();
    let update = format!("service update --detach --publish-rm {PORT} --publish-rm {PORT}/udp limited --publish-add");
    lab.hosts.hosts[0].ok(&format!("{update} {own}:{PORT}:80 --publish-add {own}:{PORT}:81/udp"))?;
    is_open_only_on(lab, &own, &all)?;
    until("the task sees the client", || {
        let answer = curl(&lab.outsider.node, &own, PORT)?;
        ensure!(answer.contains(&format!("client {},", lab.outsider.node.address)), "{answer}");
        Ok(())
    })?;
    until("the UDP port answers", || datagram(&lab.outsider.node, &own, PORT, 9))?;
    until("the node itself reaches the port", || curl(&lab.hosts.hosts[1].node, &own, PORT))?;
    ensure!(datagram(&lab.outsider.node, OTHER, PORT, 9).is_err());
    ensure!(curl(&lab.hosts.hosts[1].node, "127.0.0.1", PORT).is_err());

    lab.hosts.hosts[1].restart(Path::new(PROGRAM))?;
    ensure!(curl(&lab.outsider.node, OTHER, PORT).is_err());
    is_open_only_on(lab, &own, &all)?;
    lab.hosts.agree()?;

    let first_v6 = "[fd00:106::1]";
    let on_host = format!("{update} published={PORT},target=80,mode=host,host_ip={first_v6}");
    until("the node has reported its IPv6 address", || lab.hosts.hosts[0].ok(&on_host))?;
    is_open_only_on(lab, first_v6, &all)?;

    ip(&format!("-n {namespace} addr del {OTHER}/24 dev eth0"))?;
    lab.remove("limited")
}

fn is_open_only_on(lab: &Lab, open: &str, all: &[String]) -> Result<()> {
    until("the port is open on only one address", || {
        for address in all {
            let answer = curl(&lab.outsider.node, address, PORT);
            ensure!(answer.is_ok() == (address == open), "{address}: {answer:?}");
        }
        Ok(())
    })
}
