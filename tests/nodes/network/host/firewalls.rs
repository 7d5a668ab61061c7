//! Runs `shoal doctor` with the real ufw and firewalld, and with custom rules.

use std::fs;

use anyhow::{Context, Result, ensure};

use super::{FETCH, Site, in_parallel, write_script};
use crate::support::harness::{Test, named_by_function};
use crate::support::hosts::Host;
use crate::support::{PROGRAM, require_tool, text, tool, until};

pub(super) const TESTS: &[(&str, Test<Site>)] = named_by_function![
    doctor_tests_a_starting_node,
    doctor_tests_each_path_without_traffic,
    container_port_obeys_a_custom_chain,
    doctor_fixes_ufw_and_firewalld
];

const WITH_FIREWALL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/nodes/support/with-firewall");

/// Gives a host its own copies of the firewalls' programs. No firewall is active yet.
pub(super) fn install(host: &mut Host) -> Result<()> {
    let programs = host.node.directory.join("bin");
    let state = host.node.directory.join("firewall");
    fs::create_dir(&programs)?;

    let wrapper = format!("unshare --mount {WITH_FIREWALL} {} {}", tool("firewalls").display(), state.display());
    for name in ["ufw", "firewalld", "firewall-cmd", "dbus-daemon"] {
        write_script(&programs.join(name), &format!(r#"exec {wrapper} {name} "$@""#))?;
    }
    host.program = programs.join("shoal");
    write_script(&host.program, &format!(r#"PATH={}:$PATH exec {PROGRAM} "$@""#, programs.display()))
}

fn shell(host: &Host, line: &str) -> Result<String> {
    host.shell(&format!("PATH={}/bin:$PATH; {line}", host.node.directory.display()))
}

/// Returns the output of a `shoal doctor` that must fail.
fn findings(host: &Host) -> Result<String> {
    let output = host.node.command("doctor")?;
    ensure!(output.status.code() == Some(1), "{}", text(&output));
    Ok(text(&output))
}

fn doctor_tests_a_starting_node(site: &mut Site) -> Result<()> {
    let host = &mut site.nodes.hosts[0];
    host.end()?;
    host.shell("nft 'table inet mine { chain one { type filter hook input priority 0; udp dport 53 drop; }; }'")?;
    host.up(&[])?;

    // A slow node may first ask to try again, but it must never report that all is well.
    let output = until("doctor has tested the firewall", || {
        let output = host.node.command("doctor")?;
        ensure!(output.status.success() || !text(&output).contains("the node is starting"), "{}", text(&output));
        Ok(output)
    })?;
    ensure!(output.status.code() == Some(1), "{}", text(&output));
    ensure!(text(&output).contains("drops DNS queries from tasks"), "{}", text(&output));

    host.shell("nft delete table inet mine")?;
    until("no problem is reported", || host.ok("doctor").map(drop))
}

fn doctor_tests_each_path_without_traffic(site: &mut Site) -> Result<()> {
    let host = &site.nodes.hosts[0];
    for (hook, dropped, finding) in [
        ("forward", "meta nfproto ipv6 iifname shoal0", "node1: another firewall of this host drops packets of tasks"),
        ("input", "udp dport 53", "drops DNS queries from tasks"),
        ("forward", "iifname br-solo oifname eth0", "drops packets of standalone containers"),
        ("input", "udp dport 7954", "drops DNS queries from standalone containers"),
    ] {
        host.shell(&format!(
            "nft 'table inet mine {{ chain one {{ type filter hook {hook} priority 0; {dropped} drop; }}; }}'"
        ))?;
        let printed = findings(host)?;
        ensure!(printed.contains(finding), "{dropped}: {printed}");
        host.shell("nft delete table inet mine")?;
    }
    until("no problem is reported", || host.ok("doctor"))?;

    // Docker Engine sets this policy.
    host.shell("iptables -P FORWARD DROP && ip6tables -P FORWARD DROP")?;
    for line in findings(host)?.lines().filter(|line| line.starts_with("node1: ")) {
        host.shell(line.split('`').nth(1).with_context(|| format!("expected a command: {line}"))?)?;
    }
    site.all_traffic_works()?;
    host.shell("for program in iptables ip6tables; do $program -P FORWARD ACCEPT; $program -F; done").map(drop)
}

fn container_port_obeys_a_custom_chain(site: &mut Site) -> Result<()> {
    let host = &site.nodes.hosts[0];
    let fetch = format!("{FETCH} {}:8090", host.node.address);
    host.shell("nft 'table inet mine { chain in { type filter hook input priority 0; tcp dport 8090 reject; }; }'")?;
    ensure!(site.router.shell(&fetch).is_err(), "the port bypasses the firewall");
    host.shell(&fetch)?;

    host.shell("nft delete table inet mine")?;
    site.router.shell(&fetch).map(drop)
}

fn doctor_fixes_ufw_and_firewalld(site: &mut Site) -> Result<()> {
    require_tool("firewalls/usr/sbin/firewalld")?;
    let [first, second] = &site.nodes.hosts[..] else { unreachable!("the cluster has two hosts") };
    first.ok("service create --detach --no-resolve-image --name private -p 8083:80 web:1 busybox httpd -f -h /www")?;
    site.nodes.settle("private", 1)?;
    shell(second, "dbus-daemon --system >/dev/null 2>&1; firewalld --nofork >/dev/null 2>&1 &")?;
    shell(first, "ufw deny 8083/tcp && ufw --force enable")?;
    until("firewalld runs", || shell(second, "firewall-cmd --state"))?;

    let printed = findings(first)?;
    for expected in [
        "drops packets of standalone containers (ufw)",
        "ufw closes the published port 8081/tcp of service web1",
        "firewalld closes the published port 8090/tcp of container solo",
        "--add-port=7946/udp",
    ] {
        ensure!(printed.contains(expected), "{expected}: {printed}");
    }

    // Without a node, the command checks the host.
    let printed = shell(first, &format!("shoal --socket {} doctor || true", site.nodes.path("none").display()))?;
    ensure!(printed.contains("ufw route allow in on sh+") && printed.contains("ufw allow 7946/udp"), "{printed}");

    // A script opens only the ports that it names.
    let printed = text(&first.node.command("doctor --fix-firewall --open 8081-8083")?);
    ensure!(printed.contains("Left 8090/tcp of container solo closed"), "{printed}");
    for rule in ["ufw allow proto tcp from 2001:db8::/64 to any port 8082", "address=2001:db8::/64 port port=8082"] {
        ensure!(printed.contains(rule) && !printed.contains("8082/tcp"), "{rule}: {printed}");
    }
    in_parallel(&site.nodes.hosts, |_, host| {
        until("a named port is open", || site.router.shell(&format!("{FETCH} {}:8081", host.node.address)))?;
        let fetched = site.router.shell(&format!("{FETCH} --max-time 1 {}:8090", host.node.address));
        ensure!(fetched.is_err(), "the port of a container is open");
        Ok(())
    })?;
    first.ok("doctor --fix-firewall --open 8090")?;
    site.all_traffic_works()?;

    // The rules are permanent, and are not added twice.
    in_parallel(&site.nodes.hosts, |number, host| {
        shell(host, if number == 1 { "ufw reload" } else { "firewall-cmd --reload" }).map(drop)
    })?;
    until("no problem is reported", || first.ok("doctor"))?;
    ensure!(!first.ok("doctor --fix-firewall")?.contains(": ran "));

    site.router.shell(&format!("{FETCH} {}:8083", second.node.address))?;
    ensure!(site.router.shell(&format!("{FETCH} {}:8083", first.node.address)).is_err(), "a denied port was opened");
    private_networks_stay_private(site)
}

/// Continues with the running firewalls. Only the router's first address may reach a new port.
fn private_networks_stay_private(site: &Site) -> Result<()> {
    const STRANGER: &str = "203.0.113.9";

    let [first, second] = &site.nodes.hosts[..] else { unreachable!("the cluster has two hosts") };
    let friend = &site.router.node.address;
    site.router.shell(&format!("ip address add {STRANGER}/32 dev eth0"))?;
    shell(first, &format!("ufw allow from {friend}"))?;
    shell(second, &format!("firewall-cmd --zone=trusted --add-source={friend}"))?;
    first.ok("service update --detach --publish-add 8085:80 private")?;
    for host in &site.nodes.hosts {
        until("the private network has access", || site.router.shell(&format!("{FETCH} {}:8085", host.node.address)))?;
    }

    let printed = until("no problem is reported", || first.ok("doctor --fix-firewall"))?;
    ensure!(printed.matches("did not open 8085/tcp").count() == 2 && !printed.contains(": ran "), "{printed}");
    in_parallel(&site.nodes.hosts, |_, host| {
        let fetch =
            |port: u16| site.router.shell(&format!("{FETCH} --interface {STRANGER} {}:{port}", host.node.address));
        until("the stranger reaches a public port", || fetch(8081))?;
        ensure!(fetch(8085).is_err(), "a private port was opened");
        Ok(())
    })
}
