//! Encodes nftables requests for netlink. The constants come from `linux/netfilter/nf_tables.h`.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use rtnetlink::packet_core::{NLM_F_APPEND, NLM_F_CREATE};

use super::changes::{Changes, Element, Family, Field, ROUND_ROBIN, RoundRobin, TABLE, Value, Verb};
use super::netlink::{Netfilter, Request, attribute, find, nested, number, string};

/// The table's name is attribute 1 of tables, chains, rules, element lists and objects.
const NFTA_TABLE: u16 = 1;
const NFTA_TABLE_HANDLE: u16 = 4;
const NFTA_LIST_ELEM: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
const NFTA_EXPR_DATA: u16 = 2;
const NFTA_NG_DREG: u16 = 1;
const NFTA_NG_MODULUS: u16 = 2;
const NFTA_NG_TYPE: u16 = 3;
const NFTA_META_KEY: u16 = 2;
const NFTA_META_SREG: u16 = 3;
const NFTA_SET_ELEM_LIST_SET: u16 = 2;
const NFTA_SET_ELEM_LIST_ELEMENTS: u16 = 3;
const NFTA_SET_ELEM_KEY: u16 = 1;
const NFTA_SET_ELEM_DATA: u16 = 2;
const NFTA_DATA_VALUE: u16 = 1;
const NFTA_DATA_VERDICT: u16 = 2;
const NFTA_VERDICT_CODE: u16 = 1;
const NFTA_VERDICT_CHAIN: u16 = 2;
const NFTA_OBJ_NAME: u16 = 2;
const NFTA_OBJ_DATA: u16 = 4;
const NFTA_COUNTER_PACKETS: u16 = 2;

/// The number of elements in one request. Their list is an attribute, which is limited to 64 KiB.
const ELEMENTS_PER_REQUEST: usize = 500;

/// Applies all changes or none.
pub(super) fn apply(netfilter: &mut Netfilter, changes: &Changes) -> io::Result<()> {
    apply_to(TABLE, netfilter, changes)
}

/// Applies changes through a socket that is opened on demand. Returns `false` if that fails, in which case the tables
/// must be created again.
pub(super) fn try_apply(table: &str, socket: &mut Option<Netfilter>, changes: &Changes) -> bool {
    *socket = socket.take().or_else(|| Netfilter::open().ok());
    socket.take_if(|netfilter| apply_to(table, netfilter, changes).is_err());
    socket.is_some()
}

/// Like [`apply`], but for the tables with another name.
fn apply_to(table: &str, netfilter: &mut Netfilter, changes: &Changes) -> io::Result<()> {
    let mut requests: Vec<Request> = changes.new_chains.iter().flat_map(|chain| add_chain(table, chain)).collect();

    for (&(verb, family, set), elements) in &changes.elements {
        let (kind, flags) = match verb {
            Verb::Add => (libc::NFT_MSG_NEWSETELEM, NLM_F_CREATE),
            Verb::Delete => (libc::NFT_MSG_DELSETELEM, 0),
        };
        for elements in elements.chunks(ELEMENTS_PER_REQUEST) {
            let list: Vec<Vec<u8>> = elements.iter().map(element).collect();
            let attributes = [string(NFTA_SET_ELEM_LIST_SET, set), nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list)];
            requests.push(request(table, kind, flags, family, &attributes));
        }
    }

    for chain in &changes.old_chains {
        requests.push(request(
            table,
            libc::NFT_MSG_DELCHAIN,
            0,
            chain.family,
            &[string(NFTA_CHAIN_NAME, &chain.to_string())],
        ));
    }
    netfilter.transaction(&requests)
}

/// Returns `true` if our table of this family exists.
pub(super) fn has_table(family: Family) -> bool {
    has_named_table(TABLE, family)
}

pub(super) fn has_named_table(table: &str, family: Family) -> bool {
    let request = request(table, libc::NFT_MSG_GETTABLE, 0, family, &[]);
    Netfilter::open().and_then(|mut netfilter| netfilter.request(&request)).is_ok()
}

/// Describes tables that `nft` has just created, to detect later that another program has damaged them.
#[derive(Debug, Default)]
pub(super) struct Fingerprint {
    table: &'static str,
    families: &'static [libc::c_int],
    handles: Vec<Option<u64>>,
    rules: usize,
}

impl Fingerprint {
    /// Reads the tables with this name and these `NFPROTO_` families.
    pub(super) fn read(table: &'static str, families: &'static [libc::c_int]) -> Self {
        Self { table, families, handles: handles(table, families), rules: count_rules(table, families).max(1) }
    }

    /// Returns `true` if a table has lost rules or was replaced. A saved copy has all rules, but outdated elements.
    pub(super) fn is_damaged(&self) -> bool {
        handles(self.table, self.families) != self.handles || count_rules(self.table, self.families) < self.rules
    }
}

/// Returns the handle of each table, if it can be read. The kernel never gives a handle to a second table.
fn handles(table: &str, families: &[libc::c_int]) -> Vec<Option<u64>> {
    let handle = |family: &libc::c_int| {
        let request = Request { family: *family as u8, ..request(table, libc::NFT_MSG_GETTABLE, 0, Family::Inet, &[]) };
        let mut handle: Option<[u8; 8]> = None;
        let read = |reply: &[u8]| handle = find(reply, NFTA_TABLE_HANDLE).and_then(|bytes| bytes.try_into().ok());
        Netfilter::open().ok()?.query(&request, read).ok()?;
        handle.map(u64::from_be_bytes)
    };
    families.iter().map(handle).collect()
}

/// Counts the rules that `nft` has loaded. Returns 0 if the kernel cannot list them.
fn count_rules(table: &str, families: &[libc::c_int]) -> usize {
    let Ok(mut netfilter) = Netfilter::open() else { return 0 };

    let mut count = 0;
    for family in families {
        let request = Request { family: *family as u8, ..request(table, libc::NFT_MSG_GETRULE, 0, Family::Inet, &[]) };
        let listed = netfilter.dump(&request, |rule| {
            let chain = find(rule, NFTA_RULE_CHAIN).unwrap_or_default();
            count += usize::from(!chain.starts_with(ROUND_ROBIN.as_bytes()));
        });
        if listed.is_err() {
            return 0;
        }
    }
    count
}

/// Returns the number of packets in each counter of an `inet` table.
pub(super) fn counters(table: &str, netfilter: &mut Netfilter) -> io::Result<BTreeMap<String, u64>> {
    let parse = |object: &[u8]| {
        let name = str::from_utf8(find(object, NFTA_OBJ_NAME)?).ok()?.trim_end_matches('\0');
        let packets = find(find(object, NFTA_OBJ_DATA)?, NFTA_COUNTER_PACKETS)?.try_into().ok()?;
        Some((name.to_owned(), u64::from_be_bytes(packets)))
    };

    let mut counters = BTreeMap::new();
    netfilter
        .dump(&request(table, libc::NFT_MSG_GETOBJ, 0, Family::Inet, &[]), |object| counters.extend(parse(object)))?;
    Ok(counters)
}

/// Returns `true` if one of our sets exists and is not empty.
pub(super) fn has_elements(table: &str, netfilter: &mut Netfilter, family: Family, set: &str) -> io::Result<bool> {
    let request = request(table, libc::NFT_MSG_GETSETELEM, 0, family, &[string(NFTA_SET_ELEM_LIST_SET, set)]);
    let mut found = false;
    let listed = netfilter.dump(&request, |list| {
        found |= find(list, NFTA_SET_ELEM_LIST_ELEMENTS).is_some_and(|elements| !elements.is_empty());
    });

    match listed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        listed => listed.map(|()| found),
    }
}

/// Returns `true` if one of our sets exists and contains `key`.
pub(super) fn has_element(netfilter: &mut Netfilter, family: Family, set: &str, key: Field) -> io::Result<bool> {
    let list = [element(&Element { key: vec![key], value: Value::None })];
    let attributes = [string(NFTA_SET_ELEM_LIST_SET, set), nested(NFTA_SET_ELEM_LIST_ELEMENTS, &list)];

    match netfilter.request(&request(TABLE, libc::NFT_MSG_GETSETELEM, 0, family, &attributes)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => found.map(|()| true),
    }
}

fn request(table: &str, kind: libc::c_int, flags: u16, family: Family, attributes: &[Vec<u8>]) -> Request {
    Request {
        kind: (libc::NFNL_SUBSYS_NFTABLES << 8 | kind) as u16,
        flags,
        family: family.number(),
        attributes: [string(NFTA_TABLE, table), attributes.concat()].concat(),
    }
}

/// Creates a chain with the rule `meta priority set numgen inc mod BUCKETS`.
fn add_chain(table: &str, chain: &RoundRobin) -> [Request; 2] {
    let expression =
        |name, data: &[Vec<u8>]| nested(NFTA_LIST_ELEM, &[string(NFTA_EXPR_NAME, name), nested(NFTA_EXPR_DATA, data)]);
    let register = libc::NFT_REG_1 as u32;
    let next_number = [
        number(NFTA_NG_DREG, register),
        number(NFTA_NG_MODULUS, chain.buckets),
        number(NFTA_NG_TYPE, libc::NFT_NG_INCREMENTAL as u32),
    ];
    let set_priority = [number(NFTA_META_KEY, libc::NFT_META_PRIORITY as u32), number(NFTA_META_SREG, register)];
    let expressions = [expression("numgen", &next_number), expression("meta", &set_priority)];

    let name = chain.to_string();
    let rule = [string(NFTA_RULE_CHAIN, &name), nested(NFTA_RULE_EXPRESSIONS, &expressions)];
    [
        request(table, libc::NFT_MSG_NEWCHAIN, NLM_F_CREATE, chain.family, &[string(NFTA_CHAIN_NAME, &name)]),
        request(table, libc::NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, chain.family, &rule),
    ]
}

fn element(element: &Element) -> Vec<u8> {
    let code = |code: libc::c_int| number(NFTA_VERDICT_CODE, code as u32);
    let data = match element.value {
        Value::None => None,
        Value::Field(field) => Some(attribute(NFTA_DATA_VALUE, &bytes(&[field]))),
        Value::Drop => Some(nested(NFTA_DATA_VERDICT, &[code(libc::NF_DROP)])),
        Value::Jump(chain) => {
            Some(nested(NFTA_DATA_VERDICT, &[code(libc::NFT_JUMP), string(NFTA_VERDICT_CHAIN, &chain.to_string())]))
        }
    };

    let mut parts = vec![nested(NFTA_SET_ELEM_KEY, &[attribute(NFTA_DATA_VALUE, &bytes(&element.key))])];
    parts.extend(data.map(|data| nested(NFTA_SET_ELEM_DATA, &[data])));
    nested(NFTA_LIST_ELEM, &parts)
}

/// Returns fields as the kernel keeps them in its registers. In a concatenation, each field is padded to four bytes.
fn bytes(fields: &[Field]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in fields {
        match field {
            Field::Address(IpAddr::V4(address)) => bytes.extend(address.octets()),
            Field::Address(IpAddr::V6(address)) => bytes.extend(address.octets()),
            Field::Protocol(protocol) => bytes.push(*protocol),
            Field::Port(port) => bytes.extend(port.to_be_bytes()),
            Field::Number(number) | Field::Interface(number) => bytes.extend(number.to_ne_bytes()),
        }
        if fields.len() > 1 {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
        }
    }
    bytes
}
