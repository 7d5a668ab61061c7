//! Routes replies to external clients back into the tunnel that their requests came through.
//!
//! The firewall marks these replies, and a policy routing rule sends marked packets to the TUN.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::route::RouteScope;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute};

use crate::firewall::load_balancer::CLIENT_MARK;
use crate::link::netlink::{LinkError, Netlink, errno, netlink_error};
use crate::link::sysctl;

/// The routing table for the route to the TUN. The number is random, because tables have no registry.
const TABLE: u32 = 0x5ea1_9d3e;
/// Takes precedence over the rule for the main table, which has priority 32766.
const PRIORITY: u32 = 7946;

/// Routes marked packets through the interface with index `tun`.
pub(crate) async fn set(netlink: &Netlink, tun: u32) -> Result<(), LinkError> {
    let v4 = RouteMessageBuilder::<Ipv4Addr>::new().output_interface(tun).table_id(TABLE).scope(RouteScope::Link);
    netlink.set_route("clients outside", v4.build()).await?;
    set_rule(netlink, Ipv4Addr::UNSPECIFIED.into()).await?;

    if sysctl::has_ipv6() {
        let v6 = RouteMessageBuilder::<Ipv6Addr>::new().output_interface(tun).table_id(TABLE);
        netlink.set_route("clients outside", v6.build()).await?;
        set_rule(netlink, Ipv6Addr::UNSPECIFIED.into()).await?;
    }
    Ok(())
}

async fn set_rule(netlink: &Netlink, family: IpAddr) -> Result<(), LinkError> {
    let mut request = netlink.handle.rule().add().table_id(TABLE).action(RuleAction::ToTable);
    request.message_mut().attributes.extend([
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::FwMark(CLIENT_MARK),
        RuleAttribute::FwMask(CLIENT_MARK),
    ]);

    let added = match family {
        IpAddr::V4(_) => request.v4().execute().await,
        IpAddr::V6(_) => request.v6().execute().await,
    };
    match added {
        Err(error) if errno(&error) != Some(libc::EEXIST) => {
            Err(netlink_error("set the rule for replies to clients outside".to_owned(), error))
        }
        _ => Ok(()),
    }
}
