//! The short path: the addresses of a service, written straight from the table behind the question.
//!
//! Input: the bytes of a question. Output: the bytes that [`crate::handler`] would make, or nothing if the question
//! is not the plain one that nearly all are.

use std::net::IpAddr;

use crate::answer::TTL_SECONDS;
use crate::handler::{UDP_BYTES_MAX, UDP_BYTES_PLAIN};
use crate::server::HEADER_BYTES;
use crate::table::{Family, Table};

const ZONE: &[u8] = b"\x05shoal\x08internal\x00";
const TASKS: &[u8] = b"\x05tasks";
/// Bytes of a label at most, and of an OPT record without options.
const LABEL_BYTES_MAX: usize = 63;
const OPT_BYTES: usize = 11;

/// A plain question.
struct Question<'a> {
    service: &'a [u8],
    tasks: bool,
    family: Family,
    /// Where its type and class end.
    end: usize,
    /// The bytes that the client takes over UDP, and its flag DO.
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
        let of_tasks = after(name, TASKS);
        let (length, rest) = of_tasks.unwrap_or(name).split_first()?;
        let (service, rest) = rest.split_at_checked((*length).into())?;
        let (family, rest) = match after(rest, ZONE).or_else(|| after(rest, &[0]))? {
            [0, 1, 0, 1, rest @ ..] => (Family::V4, rest),
            [0, 28, 0, 1, rest @ ..] => (Family::V6, rest),
            _ => return None,
        };
        let edns = match (additional, rest) {
            (0, []) => None,
            (1, [0, 0, 41, high, low, 0, 0, flags, _, 0, 0]) => Some((u16::from_be_bytes([*high, *low]), flags & 0x80)),
            _ => return None,
        };
        Some(Self { service, tasks: of_tasks.is_some(), family, end: bytes.len() - rest.len(), edns })
    }
}

/// Appends the answer to `out`, if this path has one.
pub(crate) fn answer(table: &Table, client: IpAddr, bytes: &[u8], over_tcp: bool, out: &mut Vec<u8>) -> Option<()> {
    let Question { service, tasks, family, end, edns } = Question::read(bytes)?;
    let mut name = [0; LABEL_BYTES_MAX];
    let name = name.get_mut(..service.len())?;
    name.copy_from_slice(service);
    name.make_ascii_lowercase();
    let found = table.find(client, str::from_utf8(name).ok()?, tasks)?;

    let takes = edns.map_or(UDP_BYTES_PLAIN, |(takes, _)| takes.clamp(UDP_BYTES_PLAIN, UDP_BYTES_MAX));
    let room = usize::from(if over_tcp { u16::MAX } else { takes }) - end - edns.map_or(0, |_| OPT_BYTES);
    let length = if family == Family::V4 { 4 } else { 16 };
    // Each record points to the name in the question.
    let head = [0xc0, HEADER_BYTES as u8, 0, bytes[end - 3], 0, 1, 0, 0, 0, TTL_SECONDS as u8, 0, length];
    let (start, fit, mut count) = (out.len(), room / (head.len() + usize::from(length)), 0);
    out.extend_from_slice(&bytes[..end]);
    found.tell(family, |address| {
        count += 1;
        if count <= fit {
            out.extend_from_slice(&head);
            match address {
                IpAddr::V4(address) => out.extend_from_slice(&address.octets()),
                IpAddr::V6(address) => out.extend_from_slice(&address.octets()),
            }
        }
    });
    if count == 0 {
        out.truncate(start);
        return None;
    }
    // QR, AA, perhaps TC, and RA; RD and CD stay as they were (RFC 1035 §4.1.1).
    out[start + 2] |= 0x84 | u8::from(count > fit) << 1;
    out[start + 3] = 0x80 | bytes[3] & 0x10;
    out[start + 6..start + 8].copy_from_slice(&(count.min(fit) as u16).to_be_bytes());
    let [high, low] = UDP_BYTES_MAX.to_be_bytes();
    out.extend(edns.into_iter().flat_map(|(_, flags)| [0, 0, 41, high, low, 0, 0, flags, 0, 0, 0]));
    Some(())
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
    use crate::answer::Decision;
    use crate::handler::{ZoneHandler, encode};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 1000, ..Default::default() })]

        /// From its 120th name on, hickory points to none: such answers differ in that.
        #[test]
        fn both_paths_make_the_same_bytes(
            name in "(tas[kK]s\\.)?[wW]eb\\.(sh[oO]al\\.internal\\.)?", tasks in 1..110u8, v6: bool, over_tcp: bool,
            edns in prop::option::of((0..2000u16, any::<bool>())), broken: Option<(prop::sample::Index, u8)>,
        ) {
            let task = |host: u8| Addresses { v4: Some([10, 64, 0, host].into()), v6: u128::from(host).into() };
            let names = Names { services: [("web".to_owned(), (0..tasks).map(task).collect())].into(), ..Names::default() };
            let [short, long] = [(); 2].map(|()| ZoneHandler::default());
            [&short, &long].iter().for_each(|handler| handler.table.replace(&names));
            let mut message = Message::query();
            message.add_query(Query::query(Name::from_ascii(name)?, if v6 { RecordType::AAAA } else { RecordType::A }));
            message.edns = edns.map(|(takes, dnssec)| Edns::new().set_max_payload(takes).set_dnssec_ok(dnssec).clone());
            let (mut bytes, client) = (message.to_vec()?, IpAddr::from([127, 0, 0, 1]));
            broken.inspect(|(at, byte)| *at.get_mut(&mut bytes) = *byte);
            for _turn in 0..2 {
                let mut out = Vec::new();
                if answer(&short.table, client, &bytes, over_tcp, &mut out).is_none() {
                    prop_assert!(broken.is_some() && out.is_empty());
                    break;
                }
                let protocol = if over_tcp { Protocol::Tcp } else { Protocol::Udp };
                let request = Request::from_bytes(bytes.clone(), (client, 1).into(), protocol)?;
                let Decision::Answer(decided) = long.decide(&request) else { panic!("taken for foreign") };
                prop_assert_eq!(Some(out), encode(&request, decided));
            }
        }
    }
}
