//! Damages each kind of interface, address, route and rule, and waits for the node to repair it.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::Site;
use crate::support::harness::{Test, named_by_function};
use crate::support::hosts::Host;
use crate::support::until;

pub(super) const TESTS: &[(&str, Test<Site>)] =
    named_by_function![changes_by_other_programs_are_repaired, changes_without_a_daemon_are_repaired];

/// Prints the host's settings, without the parts that differ after an interface was created again.
const SETTINGS: &str = r"{
    ip -o link | sed -E 's/^[0-9]+: //; s/@[^:]*//; s/ state [A-Z]+//; s/ qlen.*//'
    ip -o address show scope global | cut -d ' ' -f 2-
    ip route show table all | grep -vE 'fe80|multicast'
    ip neighbour show nud permanent; ip -4 rule; ip -6 rule
    nft --stateless --terse list ruleset | grep -vE 'round_robin|numgen|^\s*}?$'
    cat /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding
} 2>/dev/null | sort";

/// Defines `each PATTERN COMMAND`, which runs an `ip` command for the matching interfaces, with `&` for the name.
const EACH: &str = r#"each() { ls /sys/class/net | grep -E "$1" | sed "s/.*/$2/" | ip -batch -; }"#;

const DAMAGE: &[&str] = &[
    "ip -4 rule del priority 7946; ip -6 rule del priority 7946; ip rule del priority 32768",
    "each '^sh|^br-' 'route flush dev &'",
    "each '^sh|^br-' 'address flush dev &'",
    "each '^sh' 'neighbour flush dev & nud permanent'",
    "each '^sh|^br-' 'link set & down nomaster'",
    "each '^shoal|^sh.{13}$' 'link set & mtu 1000'",
    "each '^shoal-in|^sh[0-9a-z]{13}$' 'link set & address 02:00:00:00:11:22'",
    "each '^shbr-|^br-' 'link del &'",
    "each '^sh[0-9a-z]{13}$' 'link del &'",
    "ip link del shoal-in; ip link del shoal-in-local",
    "ip link del shoal0",
    "echo 0 | tee /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/all/forwarding",
    "nft flush ruleset",
    "nft 'flush chain inet shoal translate; flush chain ip6 shoal to_port; flush table bridge shoal_local'; \
     nft flush chain ip shoal_ports hand_over",
];

fn changes_by_other_programs_are_repaired(site: &mut Site) -> Result<()> {
    let host = &site.nodes.hosts[0];
    let intact = host.shell(SETTINGS)?;
    // systemd-networkd deletes all other rules.
    host.shell("! { ip -4 -details rule; ip -6 -details rule; } | grep -v 'proto kernel'")?;

    let mut late = Vec::new();
    for damage in DAMAGE {
        host.shell(&format!("{EACH}; {damage}"))?;
        sleep(Duration::from_secs(1));
        if check_settings(host, &intact).is_err() {
            late.push(damage);
            until(damage, || check_settings(host, &intact))?;
        }
        site.all_traffic_works()?;
    }

    // A busy machine can delay single repairs.
    println!("     {} of {} repairs took more than a second", late.len(), DAMAGE.len());
    ensure!(late.len() <= DAMAGE.len() / 4, "repaired too late: {late:#?}");
    until("the repairs do not cause further repairs", || {
        let events = host.shell("timeout 1 ip monitor link address route rule 2>/dev/null || true")?;
        ensure!(events.is_empty(), "{events}");
        Ok(())
    })
}

fn check_settings(host: &Host, intact: &str) -> Result<()> {
    let current = host.shell(SETTINGS)?;
    let missing: Vec<_> = intact.lines().filter(|line| !current.lines().any(|other| other == *line)).collect();
    ensure!(missing.is_empty(), "missing: {missing:#?}");
    Ok(())
}

fn changes_without_a_daemon_are_repaired(site: &mut Site) -> Result<()> {
    let host = &mut site.nodes.hosts[0];
    host.end()?;
    host.shell(&format!("{EACH}; each '^sh.{{13}}$|^br-' 'link set & down nomaster'; ip address flush dev br-solo"))?;
    host.up(&[])?;
    site.all_traffic_works()
}
