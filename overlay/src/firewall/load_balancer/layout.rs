//! Fills in the template of the load balancing tables for this host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{Ipv4Net, Ipv6Net};
use nix::net::if_::if_nametoindex;
use shoal_cluster::address::{BLOCK_PREFIX_V4, BLOCK_PREFIX_V6, Block, Pool};
use shoal_cluster::plan::virtual_addresses;

use super::{CLIENT_MARK, REPLY_MARK, SHORTCUT_MARK, SPARE_DNS_PORT};
use crate::firewall::local::BRIDGE_GROUP;
use crate::firewall::rules::{SHORTCUT_GROUP, TASK_GROUP, TUN_GROUP, link_groups};
use crate::firewall::worker::FirewallConfig;
use crate::ingress::{routes, shortcut};
use crate::link::netlink::pool_v6;
use crate::link::veth::RESOLVER;

/// The table template. Placeholders are replaced in its comments too.
const TABLE: &str = include_str!("../load_balancer.nft");
/// The rule that returns the first packet of a connection to the host without waking the daemon.
const SHORTCUT: &str = "tcp flags & (syn | ack) == syn meta l4proto . th dport @direct dup to PEER device LOOP drop";
/// Matches a packet for a port that is limited to another address. Such a packet is left to the host.
const ELSEWHERE: &str = "meta l4proto . th dport @limited FAMILY daddr . meta l4proto . th dport != @bound";

pub(super) const NETMASK_V4: Ipv4Addr = Ipv4Addr::from_bits(!(u32::MAX >> BLOCK_PREFIX_V4));
pub(super) const NETMASK_V6: Ipv6Addr = Ipv6Addr::from_bits(!(u128::MAX >> BLOCK_PREFIX_V6));

/// The properties of the host that are part of the rules. The tables must be created again if any of them changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::firewall) struct Layout {
    pub(super) own: Block,
    pub(super) pool: Pool,
    pub(super) mtu: u16,
    /// The name of the TUN.
    pub(super) tun: String,
    /// The index of the shortcut's interface, if it exists. The kernel stores the index instead of the name.
    pub(super) shortcut: Option<u32>,
    /// The index of the TUN, which changes if the TUN is created again.
    pub(super) tun_index: Option<u32>,
}

impl Layout {
    /// Looks up the interfaces in the caller's network namespace.
    pub(in crate::firewall) fn read(own: &Block, config: &FirewallConfig) -> Self {
        let shortcut = if_nametoindex(shortcut::SENDER).ok();
        let tun_index = if_nametoindex(config.tun.as_str()).ok();
        Self { own: *own, pool: config.pool, mtu: config.mtu, tun: config.tun.clone(), shortcut, tun_index }
    }

    /// Returns `true` if an interface in the rules has been created again.
    pub(in crate::firewall) fn has_replaced_interface(&self) -> bool {
        let interfaces = [(self.tun.as_str(), self.tun_index), (shortcut::SENDER, self.shortcut)];
        interfaces.into_iter().any(|(name, known)| if_nametoindex(name).is_ok_and(|index| Some(index) != known))
    }

    /// Returns `true` if a task on any node can have this address.
    pub(in crate::firewall) fn is_task(&self, address: IpAddr) -> bool {
        let is_in_pool = match address {
            IpAddr::V4(address) => Ipv4Net::new_assert(self.pool.network(), self.pool.prefix()).contains(&address),
            IpAddr::V6(address) => pool_v6(&Block { v4: None, v6: address }) == pool_v6(&self.own),
        };
        is_in_pool && !self.own.node().iter().any(|node| node == address)
    }

    /// Returns `true` if a service can have this address.
    pub(in crate::firewall) fn is_virtual(&self, address: IpAddr) -> bool {
        match address {
            IpAddr::V4(address) => self.virtual_v4().contains(&address),
            IpAddr::V6(address) => self.virtual_v6().contains(&address),
        }
    }

    /// Returns the last quarter of the pool.
    fn virtual_v4(&self) -> Ipv4Net {
        Ipv4Net::new_assert(self.pool.virtual_address(0), self.pool.prefix() + 2)
    }

    fn virtual_v6(&self) -> Ipv6Net {
        let (network, prefix) = virtual_addresses::network_v6(&self.own);
        Ipv6Net::new_assert(network, prefix)
    }

    /// Returns the definitions of both tables, without elements.
    pub(super) fn tables(&self) -> String {
        let block = self.own.v4.unwrap_or(self.pool.network());
        let v4 = [
            ("FAMILY", "ip".to_owned()),
            ("ADDRESS", "ipv4_addr".to_owned()),
            ("BLOCK", Ipv4Net::new_assert(block, BLOCK_PREFIX_V4).to_string()),
            ("NETMASK", NETMASK_V4.to_string()),
            ("VIRTUAL", self.virtual_v4().to_string()),
            ("UNROUTABLE", "169.254.0.0/16".to_owned()),
            ("GATEWAY", block.to_string()),
            ("JUMBO", routes::JUMBO_V4.to_string()),
            ("PEER", block.to_string()),
        ];
        let v6 = [
            ("FAMILY", "ip6".to_owned()),
            ("ADDRESS", "ipv6_addr".to_owned()),
            ("BLOCK", Ipv6Net::new_assert(self.own.v6, BLOCK_PREFIX_V6).to_string()),
            ("NETMASK", NETMASK_V6.to_string()),
            ("VIRTUAL", self.virtual_v6().to_string()),
            ("UNROUTABLE", "fe80::/10".to_owned()),
            ("GATEWAY", virtual_addresses::network_v6(&self.own).0.to_string()),
            ("JUMBO", routes::JUMBO_V6.to_string()),
            ("PEER", shortcut::PEER_V6.to_string()),
        ];
        let both = [
            ("LINKS", link_groups()),
            ("BRIDGES", BRIDGE_GROUP.to_string()),
            ("INNER", format!("{{ {TUN_GROUP}, {SHORTCUT_GROUP} }}")),
            ("OVERLAY", TUN_GROUP.to_string()),
            ("MTU", self.mtu.to_string()),
            ("REPLY", REPLY_MARK.to_string()),
            ("UNMARK", (!CLIENT_MARK).to_string()),
            ("MARK", CLIENT_MARK.to_string()),
            ("LOOP", format!("{:?}", shortcut::SENDER)),
            // This comes last, because the name could contain a placeholder.
            ("TUN", format!("{:?}", self.tun)),
        ];

        let template = TABLE.replace("SHORTCUT", if self.shortcut.is_some() { SHORTCUT } else { "" });
        let template = template.replace("ELSEWHERE", ELSEWHERE);
        let table = |words: &[(&str, String)]| {
            words.iter().chain(&both).fold(template.clone(), |text, (word, value)| text.replace(word, value))
        };
        table(&v4) + &table(&v6) + &self.dns_rules() + &reverse_path_rules()
    }

    /// Returns the rules that send the tasks' DNS queries to the node's server.
    fn dns_rules(&self) -> String {
        let Some(node) = self.own.node().v4 else { return String::new() };
        let rule = format!("add rule ip shoal translate iifgroup {TASK_GROUP} meta l4proto {{ tcp, udp }} ip daddr");
        format!(
            "{rule} {{ {RESOLVER}, {node} }} th dport @taken dnat to {node}:{SPARE_DNS_PORT}\n\
             {rule} {RESOLVER} th dport 53 dnat to {node}\n"
        )
    }
}

/// Returns the rules that let IPv6 clients pass firewalld's reverse path filter, which has the priority `filter + 10`.
/// It drops a packet unless the route to its source, looked up with its mark, uses the interface on which it arrived.
fn reverse_path_rules() -> String {
    let hook = "type filter hook prerouting priority filter";
    let mut rules = format!(
        "add chain ip6 shoal before_source_check {{ {hook} + 5; }}\n\
         add chain ip6 shoal after_source_check {{ {hook} + 15; }}\n"
    );

    for (group, mark) in [(TUN_GROUP, CLIENT_MARK), (SHORTCUT_GROUP, SHORTCUT_MARK)] {
        let client = format!("iifgroup {group} ct status dnat ct direction original");
        rules += &format!("add rule ip6 shoal before_source_check {client} meta mark set meta mark or {mark}\n");
        rules += &format!("add rule ip6 shoal after_source_check {client} meta mark set meta mark and {}\n", !mark);
    }

    // With its mark, a task's reply would seem to belong on the TUN.
    let reply = format!("iifgroup {TASK_GROUP} ct mark and {CLIENT_MARK} != 0");
    rules += &format!("add rule ip6 shoal before_source_check {reply} meta mark set meta mark and {}\n", !CLIENT_MARK);
    rules += &format!("add rule ip6 shoal after_source_check {reply} meta mark set meta mark or {CLIENT_MARK}\n");
    rules
}
