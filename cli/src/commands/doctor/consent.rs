//! Decides which published ports `--fix-firewall` opens: those that `--open` names, or that the user confirms.

use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::str::FromStr;

use anyhow::{Error, bail, ensure};
use clap::Args;
use shoal_api::escape;
use shoal_api::firewall::FirewallPorts;
use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;

use crate::commands::input;
use crate::commands::output::Output;

#[derive(Clone, Debug, Default, Args)]
pub struct OpenArgs {
    /// Published ports to open without asking, such as `80,443` or `8000-8010/udp` (repeatable). A port is opened only
    /// on its own address, and only to the clients in its `shoal.allow`.
    #[arg(long, value_name = "PORTS", value_delimiter = ',', requires = "fix_firewall")]
    open: Vec<NamedPorts>,
}

#[derive(Clone, Debug)]
struct NamedPorts {
    text: String,
    protocol: Protocol,
    numbers: RangeInclusive<u16>,
}

impl FromStr for NamedPorts {
    type Err = Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (numbers, protocol) = match text.split_once('/').unwrap_or((text, "tcp")) {
            (numbers, "tcp") => (numbers, Protocol::Tcp),
            (numbers, "udp") => (numbers, Protocol::Udp),
            _ => bail!("the protocol must be tcp or udp"),
        };
        let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));
        match (first.parse(), last.parse()) {
            (Ok(first), Ok(last)) if first <= last => {
                Ok(Self { text: text.to_owned(), protocol, numbers: first..=last })
            }
            _ => bail!("expected a port such as 443, or a range such as 8000-8010/udp"),
        }
    }
}

impl NamedPorts {
    fn overlaps(&self, opening: &Opening) -> bool {
        self.protocol == opening.protocol
            && *self.numbers.start() <= opening.last
            && opening.first <= *self.numbers.end()
    }
}

/// The result of comparing the closed ports with the user's answers.
#[derive(Debug, Default)]
pub(in crate::commands) struct Consent {
    pub(in crate::commands) approved: Vec<Opening>,
    pub(in crate::commands) declined: Vec<Opening>,
}

impl OpenArgs {
    /// Chooses among the closed ports of these nodes. It asks on a terminal, unless `--open` has given the answer.
    pub(in crate::commands) fn choose(
        &self,
        nodes: &BTreeMap<String, FirewallPorts>,
        output: &mut Output,
    ) -> anyhow::Result<Consent> {
        let consent = self.decide(nodes, input::ask)?;
        for named in &self.open {
            if !consent.approved.iter().any(|opening| named.overlaps(opening)) {
                output.line(&format!("Left {} as it is: it is open, or your own rules decide on it", named.text))?;
            }
        }
        for opening in &consent.declined {
            output
                .line(&escape::line(&format!("Left {opening} closed: to open it, add --open {}", opening.ports())))?;
        }
        Ok(consent)
    }

    fn decide(
        &self,
        nodes: &BTreeMap<String, FirewallPorts>,
        mut ask: impl FnMut(&str) -> io::Result<bool>,
    ) -> anyhow::Result<Consent> {
        // A node that has not answered may be the one with the port. It fails the command later.
        let is_complete = nodes.values().all(|ports| ports.error.is_none());
        for named in &self.open {
            let is_published = nodes.values().flat_map(|ports| &ports.published).any(|one| named.overlaps(one));
            ensure!(
                is_published || !is_complete,
                "cannot open {}: no service or container publishes it for other machines; publish it first, or remove \
                 it from --open",
                named.text
            );
        }

        let mut consent = Consent::default();
        for opening in Opening::join(nodes.values().flat_map(|ports| ports.closed.iter().cloned())) {
            if !self.open.is_empty() {
                let (named, others): (Vec<_>, Vec<_>) =
                    opening.split().partition(|port| self.open.iter().any(|named| named.overlaps(port)));
                consent.approved.extend(Opening::join(named));
                consent.declined.extend(Opening::join(others));
            } else if ask(&question(&opening, nodes))? {
                consent.approved.push(opening);
            } else {
                consent.declined.push(opening);
            }
        }
        Ok(consent)
    }
}

fn question(opening: &Opening, nodes: &BTreeMap<String, FirewallPorts>) -> String {
    let affected = nodes.iter().filter(|(_, ports)| ports.closed.iter().any(|closed| opening.covers(closed)));
    let names: Vec<&str> = affected.map(|(name, _)| name.as_str()).collect();
    escape::line(&format!("Open {opening} to {} on {}?", opening.audience(), names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the approved ports, if the user confirms only questions about `web`.
    fn approved(open: &[&str]) -> anyhow::Result<Vec<String>> {
        let port = |owner: &str, port| Opening::new(owner.to_owned(), Protocol::Tcp, ([0; 4], port).into(), None);
        let closed = Opening::join([port("web", 80), port("web", 81), port("db", 5432)].into_iter().flatten());
        let nodes = [("one".to_owned(), FirewallPorts { published: closed.clone(), closed, error: None })].into();

        let args = OpenArgs { open: open.iter().map(|text| text.parse()).collect::<Result<_, _>>()? };
        let consent = args.decide(&nodes, |question| Ok(question == "Open 80-81/tcp of web to everyone on one?"))?;
        Ok(consent.approved.iter().map(Opening::ports).collect())
    }

    #[test]
    fn only_confirmed_or_named_ports_are_opened() {
        assert_eq!(approved(&[]).unwrap(), ["80-81/tcp"]);
        assert_eq!(approved(&["81"]).unwrap(), ["81/tcp"]);
        assert_eq!(approved(&["5000-6000/tcp"]).unwrap(), ["5432/tcp"]);
        for wrong in ["80/udp", "8080", "81-80", "http"] {
            assert!(approved(&[wrong]).is_err(), "{wrong}");
        }
    }
}
