//! Changes to the elements of nftables sets and maps, and their form as an `nft` script.
//!
//! The script is used when a table is created. Later changes are sent over netlink by [`super::batch`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write};
use std::net::IpAddr;

/// The name of the tables for tasks.
pub(super) const TABLE: &str = "shoal";
/// The prefix of the names of [`RoundRobin`] chains.
pub(crate) const ROUND_ROBIN: &str = "round_robin_";

/// The address family of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Family {
    Inet,
    V4,
    V6,
}

/// One part of an element's key, or its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Field {
    Address(IpAddr),
    Protocol(u8),
    Port(u16),
    /// The index of a network interface.
    Interface(u32),
    /// A number that the rules keep in `meta priority`. Its type in `nft` is `classid`.
    Number(u32),
}

/// The value that a map assigns to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// The element belongs to a set.
    None,
    Field(Field),
    Drop,
    Jump(Chain),
}

/// A chain that an element can jump to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Chain {
    /// A chain in the table's template.
    Fixed(&'static str),
    RoundRobin(RoundRobin),
}

/// A chain that stores the next of `buckets` numbers in `meta priority`. These are the only chains that are added to
/// a table after its creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RoundRobin {
    pub(super) family: Family,
    pub(super) buckets: u32,
    /// Distinguishes chains with the same number of buckets.
    pub(super) counter: u8,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Element {
    pub(super) key: Vec<Field>,
    pub(super) value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verb {
    // Deletions sort first, so that an element can be replaced.
    Delete,
    Add,
}

/// The changes of one transaction.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    pub(super) new_chains: Vec<RoundRobin>,
    /// The elements, grouped by verb, table and set.
    pub(super) elements: BTreeMap<(Verb, Family, &'static str), Vec<Element>>,
    pub(super) old_chains: Vec<RoundRobin>,
}

impl Changes {
    pub(super) fn push(&mut self, verb: Verb, family: Family, set: &'static str, key: &[Field], value: Value) {
        let value = if verb == Verb::Add { value } else { Value::None };
        self.elements.entry((verb, family, set)).or_default().push(Element { key: key.to_vec(), value });
    }

    /// Returns the changes as an `nft` script.
    pub(super) fn script(&self) -> String {
        self.script_for(TABLE)
    }

    /// Like [`Self::script`], but for the tables with another name.
    pub(super) fn script_for(&self, table: &str) -> String {
        // Writing to a String cannot fail.
        let mut text = String::new();
        for chain in &self.new_chains {
            let RoundRobin { family, buckets, .. } = chain;
            let _ = writeln!(text, "add chain {family} {table} {chain}");
            let _ = writeln!(text, "add rule {family} {table} {chain} meta priority set numgen inc mod {buckets}");
        }

        for ((verb, family, set), elements) in &self.elements {
            let verb = if *verb == Verb::Add { "add" } else { "delete" };
            let elements: Vec<String> = elements.iter().map(Element::to_string).collect();
            let _ = writeln!(text, "{verb} element {family} {table} {set} {{ {} }}", elements.join(", "));
        }

        for chain in &self.old_chains {
            let _ = writeln!(text, "delete chain {} {table} {chain}", chain.family);
        }
        text
    }
}

/// Returns the entries to delete and to add in order to turn `current` into `next`.
pub(super) fn map_difference<'a, Key: Ord, Entry: PartialEq>(
    current: &'a BTreeMap<Key, Entry>,
    next: &'a BTreeMap<Key, Entry>,
) -> impl Iterator<Item = (Verb, &'a Key, &'a Entry)> {
    let only_in = |verb, one: &'a BTreeMap<Key, Entry>, other: &'a BTreeMap<Key, Entry>| {
        let differing = one.iter().filter(|(key, entry)| other.get(key) != Some(entry));
        differing.map(move |(key, entry)| (verb, key, entry))
    };
    only_in(Verb::Delete, current, next).chain(only_in(Verb::Add, next, current))
}

/// Like [`map_difference`], but for sets.
pub(super) fn set_difference<'a, Key: Ord>(
    current: &'a BTreeSet<Key>,
    next: &'a BTreeSet<Key>,
) -> impl Iterator<Item = (Verb, &'a Key)> {
    let deleted = current.difference(next).map(|key| (Verb::Delete, key));
    deleted.chain(next.difference(current).map(|key| (Verb::Add, key)))
}

impl Family {
    pub(super) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns the family's number in netlink messages.
    pub(super) fn number(self) -> u8 {
        let number = match self {
            Self::Inet => libc::NFPROTO_INET,
            Self::V4 => libc::NFPROTO_IPV4,
            Self::V6 => libc::NFPROTO_IPV6,
        };
        number as u8
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Inet => "inet",
            Self::V4 => "ip",
            Self::V6 => "ip6",
        })
    }
}

impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(f),
            Self::Protocol(protocol) => protocol.fmt(f),
            Self::Port(port) => port.fmt(f),
            Self::Interface(index) => index.fmt(f),
            Self::Number(number) => write!(f, "{:x}:{:x}", number >> 16, number & 0xffff),
        }
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key: Vec<String> = self.key.iter().map(Field::to_string).collect();
        f.write_str(&key.join(" . "))?;

        match self.value {
            Value::None => Ok(()),
            Value::Field(field) => write!(f, " : {field}"),
            Value::Drop => f.write_str(" : drop"),
            Value::Jump(chain) => write!(f, " : jump {chain}"),
        }
    }
}

impl fmt::Display for Chain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixed(name) => f.write_str(name),
            Self::RoundRobin(chain) => chain.fmt(f),
        }
    }
}

impl fmt::Display for RoundRobin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ROUND_ROBIN}{}_{}", self.buckets, self.counter)
    }
}
