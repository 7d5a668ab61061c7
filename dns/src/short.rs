//! The fast path for plain A and AAAA queries for a service, which make up nearly all traffic.
//!
//! It copies the question and appends the addresses directly from the table, producing the same bytes as
//! [`crate::handler`]. Any other query falls back to that module.

use std::net::IpAddr;

use crate::answer::{SOA_TIMES_SECONDS, TTL_SECONDS};
use crate::handler::{UDP_BYTES_MAX, UDP_BYTES_PLAIN};
use crate::server::HEADER_BYTES;
use crate::table::{Family, Table};

const ZONE: &[u8] = b"\x05shoal\x08internal\x00";
const TASKS: &[u8] = b"\x05tasks";
const LABEL_BYTES_MAX: usize = 63;
/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;

/// A query that the fast path can answer.
struct Question<'a> {
    service: &'a [u8],
    tasks: bool,
    in_zone: bool,
    family: Family,
    /// The offset of the end of the question section.
    end: usize,
    /// The client's UDP payload size and its DO flag.
    edns: Option<(u16, u8)>,
}

impl<'a> Question<'a> {
    fn read(bytes: &'a [u8]) -> Option<Self> {
        let [_, _, 0 | 1, _, 0, 1, 0, 0, 0, 0, 0, additional, name @ ..] = bytes else { return None };
        let after = |bytes: &'a [u8], word: &[u8]| {
            bytes
                .split_at_checked(word.len())
                .filter(|(first, _)| first.eq_ignore_ascii_case(word))
                .map(|(_, rest)| rest)
        };

        let after_tasks = after(name, TASKS);
        let (length, rest) = after_tasks.unwrap_or(name).split_first()?;
        let (service, rest) = rest.split_at_checked((*length).into())?;
        let after_zone = after(rest, ZONE);
        let (family, rest) = match after_zone.or_else(|| after(rest, &[0]))? {
            [0, 1, 0, 1, rest @ ..] => (Family::V4, rest),
            [0, 28, 0, 1, rest @ ..] => (Family::V6, rest),
            _ => return None,
        };

        let edns = match (additional, rest) {
            (0, []) => None,
            (1, [0, 0, 41, high, low, 0, 0, flags, _, 0, 0]) => Some((u16::from_be_bytes([*high, *low]), flags & 0x80)),
            _ => return None,
        };

        Some(Self {
            service,
            tasks: after_tasks.is_some(),
            in_zone: after_zone.is_some(),
            family,
            end: bytes.len() - rest.len(),
            edns,
        })
    }
}

/// Appends the response to `out`. Returns `None` and leaves `out` unchanged if the fast path does not apply.
pub(crate) fn answer(table: &Table, client: IpAddr, bytes: &[u8], over_tcp: bool, out: &mut Vec<u8>) -> Option<()> {
    let Question { service, tasks, in_zone, family, end, edns } = Question::read(bytes)?;
    let mut name = [0; LABEL_BYTES_MAX];
    let name = name.get_mut(..service.len())?;
    name.copy_from_slice(service);
    name.make_ascii_lowercase();
    let found = table.find(client.into(), str::from_utf8(name).ok()?, tasks)?;

    let payload_size =
        edns.map_or(UDP_BYTES_PLAIN, |(payload_size, _)| payload_size.clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX));
    let room = usize::from(if over_tcp { u16::MAX } else { payload_size }) - end - edns.map_or(0, |_| OPT_BYTES);
    let length = if family == Family::V4 { 4 } else { 16 };
    // Each record starts with a compression pointer to the name in the question.
    let head = [0xc0, HEADER_BYTES as u8, 0, bytes[end - 3], 0, 1, 0, 0, 0, TTL_SECONDS as u8, 0, length];
    let fit = room / (head.len() + usize::from(length));

    let start = out.len();
    let mut count = 0;
    out.extend_from_slice(&bytes[..end]);
    found.for_each_address(family, |address| {
        count += 1;
        if count <= fit {
            out.extend_from_slice(&head);
            match address {
                IpAddr::V4(address) => out.extend_from_slice(&address.octets()),
                IpAddr::V6(address) => out.extend_from_slice(&address.octets()),
            }
        }
    });

    // Every lookup of a service that listens only on IPv4 includes an AAAA query without an answer.
    let name_end = end - 4;
    if count == 0 && in_zone {
        // The record points to the zone's name in the question, which is exact only if that is in lower case.
        if !bytes[..name_end].ends_with(ZONE) {
            out.truncate(start);
            return None;
        }
        out[start + 9] = 1;
        append_soa(out, name_end - ZONE.len(), table.serial());
    }

    // Set QR, AA and RA, and TC if records were left out. Keep the query's RD and CD flags (RFC 1035 §4.1.1).
    out[start + 2] |= 0x84 | u8::from(count > fit) << 1;
    out[start + 3] = 0x80 | bytes[3] & 0x10;
    out[start + 6..start + 8].copy_from_slice(&(count.min(fit) as u16).to_be_bytes());

    if let Some((_, flags)) = edns {
        let [high, low] = UDP_BYTES_MAX.to_be_bytes();
        out.extend_from_slice(&[0, 0, 41, high, low, 0, 0, flags, 0, 0, 0]);
    }
    Some(())
}

/// Appends the zone's SOA record. The name of the zone starts at offset `zone` of the message.
fn append_soa(out: &mut Vec<u8>, zone: usize, serial: u32) {
    const DATA_BYTES: u8 = 38;
    let pointer = (0xc000 | zone as u16).to_be_bytes();

    out.extend_from_slice(&pointer);
    out.extend_from_slice(&[0, 6, 0, 1, 0, 0, 0, TTL_SECONDS as u8, 0, DATA_BYTES]);
    for label in [&b"\x02ns"[..], b"\x0ahostmaster"] {
        out.extend_from_slice(label);
        out.extend_from_slice(&pointer);
    }

    out.extend_from_slice(&serial.to_be_bytes());
    out.extend(SOA_TIMES_SECONDS.iter().flat_map(|seconds| seconds.to_be_bytes()));
    out.extend_from_slice(&TTL_SECONDS.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use hickory_proto::op::{Edns, Message, Query};
    use hickory_proto::rr::{Name, RecordType};
    use hickory_server::net::xfer::Protocol;
    use hickory_server::server::Request;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use shoal_cluster::address::Addresses;
    use shoal_cluster::plan::names::Names;

    use super::*;
    use crate::Filters;
    use crate::answer::Decision;
    use crate::handler::{ZoneHandler, encode};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, ..Default::default() })]

        /// The task count stays below 120, because hickory stops compressing names from the 120th name on.
        #[test]
        fn fast_path_matches_general_path(
            name in "(tas[kK]s\\.)?[wW]eb\\.(sh[oO]al\\.internal\\.)?", tasks in 1..110u8, v6: bool, over_tcp: bool,
            edns in prop::option::of((0..2000u16, any::<bool>())), corruption: Option<(prop::sample::Index, u8)>,
            withheld in prop_oneof![Just(0), 0..110u8, Just(110)],
        ) {
            let task = |host: u8| Addresses { v4: Some([10, 64, 0, host].into()), v6: u128::from(host).into() };
            let services = [("web".to_owned(), (0..tasks).map(task).collect())].into();
            let names = Names { services, ..Names::default() };
            let [short, long] = [(); 2].map(|()| ZoneHandler::default());
            short.table.replace(&names);
            long.table.replace(&names);
            let withheld = (0..withheld).flat_map(|host| task(host).iter().collect::<Vec<_>>()).collect();
            let filters = Filters { withheld, ..Filters::default() };
            let may_fall_back = name.contains('O') && filters.withheld.len() >= 2 * usize::from(tasks);
            short.table.scopes.set_filters(filters.clone());
            long.table.scopes.set_filters(filters);

            let mut message = Message::query();
            message.add_query(Query::query(Name::from_ascii(name)?, if v6 { RecordType::AAAA } else { RecordType::A }));
            message.edns = edns.map(|(size, dnssec)| Edns::new().set_max_payload(size).set_dnssec_ok(dnssec).clone());
            let mut bytes = message.to_vec()?;
            if let Some((at, byte)) = corruption {
                *at.get_mut(&mut bytes) = byte;
            }
            let client = IpAddr::from([127, 0, 0, 1]);

            for _turn in 0..2 {
                let mut out = Vec::new();
                if answer(&short.table, client, &bytes, over_tcp, &mut out).is_none() {
                    prop_assert!((corruption.is_some() || may_fall_back) && out.is_empty());
                    break;
                }

                let protocol = if over_tcp { Protocol::Tcp } else { Protocol::Udp };
                let request = Request::from_bytes(bytes.clone(), (client, 1).into(), protocol)?;
                let Decision::Answer(decided) = long.decide(&request) else { panic!("the query was forwarded") };
                prop_assert_eq!(Some(out), encode(&request, decided));
            }
        }
    }
}
