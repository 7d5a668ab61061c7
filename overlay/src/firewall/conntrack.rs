//! Lists and deletes conntrack entries. The constants come from `linux/netfilter/nfnetlink_conntrack.h`.
//!
//! Entries are deleted one by one, because kernels before 6.12 cannot delete entries by filter.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use super::changes::Family;
use super::local::PUBLISHED_MARK;
use super::netlink::{Netfilter, Request, attribute, find, nested, number};
use crate::ingress::raw_sockets::host_addresses;
use crate::packet::{TCP, UDP};

const IPCTNL_MSG_CT_GET: u16 = 1;
const IPCTNL_MSG_CT_DELETE: u16 = 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const IPS_SEEN_REPLY: u32 = 1 << 1;
const CTA_MARK: u16 = 8;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_FILTER: u16 = 25;
const CTA_STATUS_MASK: u16 = 26;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_FLAG_PROTO_NUM: u32 = 1 << 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

/// The kernel walks its whole hash table for each dump, and a filter applies to only one family and protocol. Up to
/// this number of entries, a single dump without a filter is cheaper.
const UNFILTERED_MAX: u64 = 2_048;

/// A tracked connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    /// The addresses in the client's packets, before any translation.
    pub(super) request: Tuple,
    /// The addresses in the server's packets, before any translation.
    pub(super) reply: Tuple,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tuple {
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
}

/// The entries that a request applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    Udp,
    Tcp,
    /// The TCP connections whose first segment has not been answered.
    Connecting,
}

impl Selection {
    fn protocol(self) -> u8 {
        if self == Self::Udp { UDP } else { TCP }
    }

    fn filter(self) -> Vec<u8> {
        let mut filter = vec![
            nested(CTA_TUPLE_ORIG, &[nested(CTA_TUPLE_PROTO, &[attribute(CTA_PROTO_NUM, &[self.protocol()])])]),
            nested(CTA_FILTER, &[attribute(CTA_FILTER_ORIG_FLAGS, &CTA_FILTER_FLAG_PROTO_NUM.to_ne_bytes())]),
        ];
        if self == Self::Connecting {
            filter.extend([number(CTA_STATUS, 0), number(CTA_STATUS_MASK, IPS_SEEN_REPLY)]);
        }
        filter.concat()
    }

    /// Parses an entry if it is selected. Kernels before 5.15 ignore the filter on the status.
    fn parse(self, attributes: &[u8]) -> Option<Entry> {
        entry(attributes, self.protocol()).filter(|_| self != Self::Connecting || !has_reply(attributes))
    }
}

/// Calls `visit` for each selected entry.
#[cfg(test)]
pub(super) fn list(selection: Selection, mut visit: impl FnMut(&Entry)) -> io::Result<()> {
    dump(&mut Netfilter::open()?, &[selection], is_large(), |_, entry, _| visit(entry))
}

/// Deletes the selected entries for which `is_stale` returns `true`. The clients of standalone containers are kept.
pub(super) fn delete(selections: &[Selection], mut is_stale: impl FnMut(Selection, &Entry) -> bool) -> io::Result<()> {
    delete_if(selections, |selection, entry, attributes| {
        let mark = find(attributes, CTA_MARK).and_then(|mark| mark.try_into().ok()).map_or(0, u32::from_be_bytes);
        is_stale(selection, entry) && mark & PUBLISHED_MARK == 0
    })
}

/// Deletes the UDP flows to these ports of this host.
pub(super) fn delete_flows_to_host(ports: &BTreeSet<u16>) -> io::Result<()> {
    let own = host_addresses();
    delete_if(&[Selection::Udp], |_, entry, _| {
        ports.contains(&entry.request.destination.port()) && own.contains(&entry.request.destination.ip())
    })
}

fn delete_if(selections: &[Selection], mut is_stale: impl FnMut(Selection, &Entry, &[u8]) -> bool) -> io::Result<()> {
    let mut netfilter = Netfilter::open()?;
    let mut deletions = Vec::new();
    dump(&mut netfilter, selections, is_large(), |selection, entry, attributes| {
        if is_stale(selection, entry, attributes) {
            deletions.push(deletion(entry, attributes));
        }
    })?;

    for deletion in deletions {
        match netfilter.request(&deletion) {
            // The entry has expired or was replaced in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    Ok(())
}

fn is_large() -> bool {
    let text = std::fs::read_to_string("/proc/sys/net/netfilter/nf_conntrack_count").unwrap_or_default();
    text.trim().parse().ok().is_none_or(|count: u64| count > UNFILTERED_MAX)
}

fn dump(
    netfilter: &mut Netfilter,
    selections: &[Selection],
    filters_in_kernel: bool,
    mut visit: impl FnMut(Selection, &Entry, &[u8]),
) -> io::Result<()> {
    let mut read = |request: Request, selections: &[Selection]| {
        netfilter.dump(&request, |attributes| {
            for selection in selections {
                if let Some(entry) = selection.parse(attributes) {
                    visit(*selection, &entry, attributes);
                }
            }
        })
    };

    if !filters_in_kernel {
        let all =
            Request { family: libc::NFPROTO_UNSPEC as u8, ..request(IPCTNL_MSG_CT_GET, Family::Inet, Vec::new()) };
        return read(all, selections);
    }

    for selection in selections {
        for family in [Family::V4, Family::V6] {
            read(request(IPCTNL_MSG_CT_GET, family, selection.filter()), &[*selection])?;
        }
    }
    Ok(())
}

fn has_reply(attributes: &[u8]) -> bool {
    let status = find(attributes, CTA_STATUS).and_then(|status| status.try_into().ok());
    status.is_none_or(|status| u32::from_be_bytes(status) & IPS_SEEN_REPLY != 0)
}

fn deletion(entry: &Entry, attributes: &[u8]) -> Request {
    // Without a tuple, the request would delete all entries. An entry is only parsed if it has one.
    let tuple = find(attributes, CTA_TUPLE_ORIG).unwrap_or_default();
    let mut identity = nested(CTA_TUPLE_ORIG, &[tuple.to_vec()]);
    for kind in [CTA_ID, CTA_ZONE] {
        identity.extend(find(attributes, kind).map_or_default(|value| attribute(kind, value)));
    }
    request(IPCTNL_MSG_CT_DELETE, Family::of(entry.request.source.ip()), identity)
}

fn request(kind: u16, family: Family, attributes: Vec<u8>) -> Request {
    Request { kind: (libc::NFNL_SUBSYS_CTNETLINK as u16) << 8 | kind, flags: 0, family: family.number(), attributes }
}

fn entry(attributes: &[u8], protocol: u8) -> Option<Entry> {
    let request = tuple(find(attributes, CTA_TUPLE_ORIG)?, protocol)?;
    let reply = tuple(find(attributes, CTA_TUPLE_REPLY)?, protocol)?;
    Some(Entry { request, reply })
}

fn tuple(attributes: &[u8], protocol: u8) -> Option<Tuple> {
    let addresses = find(attributes, CTA_TUPLE_IP)?;
    let ports = find(attributes, CTA_TUPLE_PROTO)?;
    if find(ports, CTA_PROTO_NUM)? != [protocol] {
        return None;
    }

    let endpoint = |v4, v6, port| {
        let address = match find(addresses, v4) {
            Some(bytes) => IpAddr::from(<[u8; 4]>::try_from(bytes).ok()?),
            None => IpAddr::from(<[u8; 16]>::try_from(find(addresses, v6)?).ok()?),
        };
        Some(SocketAddr::new(address, u16::from_be_bytes(find(ports, port)?.try_into().ok()?)))
    };
    Some(Tuple {
        source: endpoint(CTA_IP_V4_SRC, CTA_IP_V6_SRC, CTA_PROTO_SRC_PORT)?,
        destination: endpoint(CTA_IP_V4_DST, CTA_IP_V6_DST, CTA_PROTO_DST_PORT)?,
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::time::Duration;

    use super::*;
    use crate::firewall::nft;
    use crate::firewall::testing::in_new_namespace;

    /// Returns the selected ports, which must be the same with and without a filter in the kernel.
    fn ports(selection: Selection) -> Vec<u16> {
        let [filtered, unfiltered] = [true, false].map(|filters_in_kernel| {
            let mut ports = Vec::new();
            let visit = |_, entry: &Entry, _: &[u8]| ports.push(entry.request.destination.port());
            dump(&mut Netfilter::open().unwrap(), &[selection], filters_in_kernel, visit).unwrap();
            ports.sort_unstable();
            ports
        });
        assert_eq!(filtered, unfiltered);
        filtered
    }

    #[test]
    #[ignore = "needs root"]
    fn selects_connections_that_have_no_reply() {
        in_new_namespace(|| {
            let drop_port_1 = "type filter hook input priority 0; ct state new tcp dport 1 drop;";
            nft::load(&format!("table inet test {{ chain silent {{ {drop_port_1} }}; }}")).unwrap();
            let _listener = TcpListener::bind("127.0.0.1:2").unwrap();
            let _open = TcpStream::connect("127.0.0.1:2").unwrap();
            TcpStream::connect_timeout(&([127, 0, 0, 1], 1).into(), Duration::from_millis(50)).unwrap_err();

            assert_eq!(ports(Selection::Tcp), [1, 2]);
            assert_eq!(ports(Selection::Connecting), [1]);
        });
    }

    #[test]
    #[ignore = "needs root"]
    fn deletes_only_the_chosen_entries() {
        in_new_namespace(|| {
            nft::load("table inet test { chain out { type filter hook output priority 0; ct state new; }; }").unwrap();
            // This many entries do not fit into one part of a dump.
            for (address, ports) in [("127.0.0.1", 1..=500), ("::1", 501..=1000)] {
                let socket = UdpSocket::bind((address, 0)).unwrap();
                for port in ports {
                    socket.send_to(b"x", (address, port)).unwrap();
                }
            }
            assert_eq!(ports(Selection::Udp), Vec::from_iter(1..=1000));
            assert_eq!(ports(Selection::Tcp), []);

            delete(&[Selection::Udp], |_, entry| entry.reply.source.port() % 2 == 0).unwrap();
            assert_eq!(ports(Selection::Udp), Vec::from_iter((1..=1000).step_by(2)));
        });
    }
}
