//! The routes and policy routing rules that the traffic of external clients needs.

use std::net::{Ipv4Addr, Ipv6Addr};

use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage, RouteMetric, RouteProtocol, RouteScope};
use rtnetlink::packet_route::rule::RuleAction;
use rtnetlink::{RouteMessageBuilder, RuleMessageBuilder};
use shoal_cluster::address::Pool;

use crate::firewall::load_balancer::CLIENT_MARK;
use crate::link::netlink::{LinkError, Netlink, errno, netlink_error};
use crate::link::sysctl;

/// The routing table for the route to the TUN. The number is random, because tables have no registry. The tables
/// of the shortcuts follow it.
pub(super) const TABLE: u32 = 0x5ea1_9d3e;
/// systemd-networkd deletes all rules that it does not know, unless they have this protocol.
const PROTOCOL: RouteProtocol = RouteProtocol::Kernel;
/// Takes precedence over the rule for the main table, which has priority 32766.
const REPLY_PRIORITY: u32 = 7946;
/// Follows the rules for the main table and the default table.
const FALLBACK_PRIORITY: u32 = 32_768;

/// The gateways through which the rules pass datagrams to the daemon that exceed the TUN's MTU. No real traffic has
/// these destinations: they are the IPv4 dummy address (RFC 7600) and an IPv6 discard address (RFC 6666).
pub(crate) const JUMBO_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);
pub(crate) const JUMBO_V6: Ipv6Addr = Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0x7946);
/// The highest MTU that a route can have.
const JUMBO_MTU: u32 = 65_520;

/// Sets the routes and rules. `tun` is the index of the tunnel interface.
pub(crate) async fn set(netlink: &Netlink, tun: u32, pool: Pool) -> Result<(), LinkError> {
    let v4 = || RouteMessageBuilder::<Ipv4Addr>::new_static().output_interface(tun).scope(RouteScope::Link);
    netlink.set_route("external clients", v4().table_id(TABLE).build()).await?;
    netlink.set_route("long datagrams", jumbo(v4().destination_prefix(JUMBO_V4, 32).build())).await?;
    // The replies that the firewall has marked go back into the tunnel that their requests came through.
    set_mark_rule(netlink, RuleMessageBuilder::<Ipv4Addr>::new(), CLIENT_MARK, TABLE).await?;
    set_fallback_rule(netlink, pool).await?;

    if sysctl::has_ipv6() {
        let v6 = || RouteMessageBuilder::<Ipv6Addr>::new_static().output_interface(tun);
        netlink.set_route("external clients", v6().table_id(TABLE).build()).await?;
        netlink.set_route("long datagrams", jumbo(v6().destination_prefix(JUMBO_V6, 128).build())).await?;
        set_mark_rule(netlink, RuleMessageBuilder::<Ipv6Addr>::new(), CLIENT_MARK, TABLE).await?;
    }
    Ok(())
}

fn jumbo(mut route: RouteMessage) -> RouteMessage {
    route.attributes.push(RouteAttribute::Metrics(vec![RouteMetric::Mtu(JUMBO_MTU)]));
    route
}

/// Gives IPv6 clients a route through a shortcut. Only the reverse path filters of other firewalls look it up.
pub(crate) async fn set_for_shortcut(netlink: &Netlink, receiver: u32, mark: u32, table: u32) -> Result<(), LinkError> {
    let route = RouteMessageBuilder::<Ipv6Addr>::new_static().output_interface(receiver).table_id(table);
    netlink.set_route("external clients", route.build()).await?;
    set_mark_rule(netlink, RuleMessageBuilder::<Ipv6Addr>::new(), mark, table).await
}

/// Selects a routing table for the packets that have a mark.
async fn set_mark_rule<T>(
    netlink: &Netlink,
    rule: RuleMessageBuilder<T>,
    mark: u32,
    table: u32,
) -> Result<(), LinkError> {
    set_rule(netlink, rule.table_id(table).priority(REPLY_PRIORITY).fw_mark(mark).fw_mask(mark)).await
}

/// Gives tasks a route to every address. On a host without a default route, the kernel's reverse path filter would
/// otherwise drop the packets of clients that another node forwards.
async fn set_fallback_rule(netlink: &Netlink, pool: Pool) -> Result<(), LinkError> {
    let rule = RuleMessageBuilder::<Ipv4Addr>::new().source_prefix(pool.network(), pool.prefix());
    set_rule(netlink, rule.table_id(TABLE).priority(FALLBACK_PRIORITY)).await
}

async fn set_rule<T>(netlink: &Netlink, rule: RuleMessageBuilder<T>) -> Result<(), LinkError> {
    let rule = rule.action(RuleAction::ToTable).protocol(PROTOCOL).build();
    match netlink.handle.rule().add(rule).execute().await {
        Err(error) if errno(&error) != Some(libc::EEXIST) => {
            Err(netlink_error("set a routing rule for external clients".to_owned(), error))
        }
        _ => Ok(()),
    }
}
