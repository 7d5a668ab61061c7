//! Recognises ufw and firewalld, and finds and runs the commands that allow our traffic.
//!
//! Both firewalls are recognised from the rules in the kernel, so an inactive firewall is left alone. The
//! commands match interfaces instead of addresses. They cover both IP versions, and work before a cluster exists.
//! A command that might admit someone whom a rule of the operator keeps out is printed instead of run. That rule may
//! be in force or only saved. A published port is opened only with the operator's consent.

mod access;
mod firewalld;
mod interfaces;
mod ports;
#[cfg(test)]
mod tests;
mod ufw;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::process::Child;

use parking_lot::Mutex;
use shoal_cluster::address::Protocol;
use shoal_cluster::opening::Opening;
use shoal_sys::error_chain::chain;

pub(super) use self::access::{Access, Grant};
use self::firewalld::Firewalld;
pub(super) use self::interfaces::Interfaces;
use self::ports::{Port, PortRange};
use self::ufw::{InterfaceCommands, Ufw};
use super::foreign;
pub use super::foreign::closed_container_ports;
use super::nft::{self, NftError};
use crate::link::netlink::LinkError;

/// The maximum number of port ranges that are opened in one pass.
const RANGES_MAX: usize = 64;
/// The maximum number of findings about the closed ports of one firewall.
const CLOSED_MAX: usize = 16;

/// Only the operator may enable IPv6, because it would admit clients to whom the existing rules do not apply.
const UFW_DROPS_IPV6: &str = "ufw drops all IPv6 packets, also between tasks, and shoal does not enable IPv6 because \
    your rules do not cover it: type `sed -i /^IPV6=/cIPV6=yes /etc/default/ufw && ufw reload`, and \
    add your rules again";

#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    #[error(transparent)]
    Nft(#[from] NftError),
    #[error(transparent)]
    Link(#[from] LinkError),
    #[error("`{command}` failed: {reason}")]
    Command { command: String, reason: String },
    #[error("`{0}` had no effect: reload the firewall, and try again")]
    NoEffect(String),
    #[error(
        "the firewall needs rules for the interfaces sh+, but they would also match {0}, which does not belong to \
         shoal: rename that interface, or add the rules yourself"
    )]
    OtherInterface(String),
    #[error("another command is changing the firewall: try again when it has finished")]
    Busy,
}

/// The access that a node needs, apart from the interfaces that exist or have a default name.
#[derive(Clone, Debug, Default)]
pub struct Needs {
    /// The TCP and UDP port for other nodes.
    pub cluster_port: u16,
    pub published: Vec<Opening>,
    /// The published ports that the operator has agreed to open.
    pub approved: Vec<Opening>,
    /// The addresses of the cluster's nodes. They show on which interfaces other nodes connect.
    pub nodes: Vec<IpAddr>,
    /// The name of a TUN that does not exist yet.
    pub interface: Option<String>,
}

/// The result of comparing one firewall with the needs of a node.
#[derive(Debug, Default)]
struct Review {
    /// The commands for the missing rules. Quotes enclose only whole words.
    commands: Vec<String>,
    /// The published ports that the firewall closes by default, and that the operator has not agreed to open. Each has
    /// the command that keeps it closed on purpose.
    closed: Vec<(Opening, String)>,
    /// The missing rules that only the operator can choose.
    problems: Vec<String>,
    /// The rules that are left out because the operator has limited that traffic. Nothing may be missing.
    notes: Vec<String>,
}

impl Needs {
    fn cluster_ports(&self) -> [Port; 2] {
        [(Protocol::Tcp, self.cluster_port), (Protocol::Udp, self.cluster_port)]
    }

    /// Describes the missing rules for `shoal doctor`. This call blocks.
    pub fn findings(&self) -> Vec<String> {
        let reviews = match self.reviews() {
            Ok(reviews) => reviews,
            Err(error) => return vec![format!("cannot check the firewall of this host: {}", chain(&error))],
        };

        let mut findings = Vec::new();
        for (name, review) in reviews {
            if !review.commands.is_empty() {
                let commands = review.commands.join(" && ");
                findings.push(format!(
                    "{name} lacks rules that shoal needs: run `shoal doctor --fix-firewall`, or type `{commands}`"
                ));
            }
            for (opening, deny) in review.closed.iter().take(CLOSED_MAX) {
                findings.push(format!(
                    "{name} closes the published port {opening}: to open it to {}, run `shoal doctor --fix-firewall \
                     --open {}`, or to keep it closed, type `{deny}`",
                    opening.audience(),
                    opening.ports()
                ));
            }
            findings.extend(review.problems);
        }
        findings
    }

    /// Returns the published ports that [`Self::apply`] would open if they were approved. This call blocks.
    pub fn closed(&self) -> Result<Vec<Opening>, FirewallError> {
        let closed = self.reviews()?.into_iter().flat_map(|(_, review)| review.closed);
        Ok(Opening::join(closed.map(|(opening, _)| opening)))
    }

    /// Adds the missing rules permanently, and appends each successful command to `done`. Returns a note about each
    /// rule that was left out. This call blocks.
    pub fn apply(&self, done: &mut Vec<String>) -> Result<Vec<String>, FirewallError> {
        static APPLYING: Mutex<()> = Mutex::new(());
        let _applying = APPLYING.try_lock().ok_or(FirewallError::Busy)?;

        loop {
            let mut missing = Vec::new();
            let mut notes = Vec::new();
            for (_, review) in self.reviews()? {
                missing.extend(review.commands);
                notes.extend(review.notes.into_iter().chain(review.problems));
            }

            if missing.is_empty() {
                return Ok(notes);
            }
            if let Some(repeated) = missing.iter().find(|command| done.contains(command)) {
                return Err(FirewallError::NoEffect(repeated.clone()));
            }

            for command in missing {
                run(&command)?;
                done.push(command);
            }
            foreign::forget_closed_ports();
        }
    }

    /// Returns the name and the review of each active firewall.
    fn reviews(&self) -> Result<Vec<(&'static str, Review)>, FirewallError> {
        let ruleset = match nft::ruleset() {
            Err(NftError::Missing) => None,
            listed => Some(listed?),
        };

        let mut reviews = Vec::new();
        for mut firewall in Managed::find(ruleset.as_deref())? {
            let mut interfaces = Interfaces::read(&self.nodes)?;
            if let Some(name) = &self.interface {
                interfaces.add_own(name);
            }

            // The firewalls' programs start slowly, so the saved rules are read only before a change.
            let mut review = firewall.review(self, &interfaces)?;
            if !review.commands.is_empty() || !review.closed.is_empty() {
                firewall.add_saved(&run(firewall.list_saved_command())?, &interfaces);
                review = firewall.review(self, &interfaces)?;
            }
            reviews.push((firewall.name(), review));
        }
        Ok(reviews)
    }
}

/// The rules of an active firewall whose commands we know.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Managed {
    Ufw(Ufw),
    Firewalld(Firewalld),
}

impl Managed {
    /// Returns the active firewalls. `ruleset` is the listing of `nft`, if that is installed.
    pub(super) fn find(ruleset: Option<&str>) -> Result<Vec<Self>, FirewallError> {
        let ufw = Ufw::of_host(ruleset)?.map(Self::Ufw);
        let firewalld = ruleset.and_then(Firewalld::parse).map(Self::Firewalld);
        Ok(ufw.into_iter().chain(firewalld).collect())
    }

    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Ufw(_) => "ufw",
            Self::Firewalld(_) => "firewalld",
        }
    }

    fn list_saved_command(&self) -> &'static str {
        match self {
            Self::Ufw(_) => ufw::LIST_SAVED,
            Self::Firewalld(_) => firewalld::LIST_SAVED,
        }
    }

    /// Adds the saved rules. The kernel lacks them until the next reload, and for a moment during each reload.
    fn add_saved(&mut self, listing: &str, interfaces: &Interfaces) {
        match self {
            Self::Ufw(ufw) => ufw.add_saved(listing),
            Self::Firewalld(firewalld) => firewalld.add_saved(listing, interfaces),
        }
    }

    /// Returns `true` if `--fix-firewall` would add rules for our interfaces.
    pub(super) fn can_allow_interfaces(&self, interfaces: &Interfaces) -> bool {
        !self.allow_interfaces(interfaces).safe.is_empty()
    }

    fn allow_interfaces(&self, interfaces: &Interfaces) -> InterfaceCommands {
        match self {
            Self::Ufw(ufw) => ufw.allow_interfaces(interfaces),
            Self::Firewalld(firewalld) => {
                InterfaceCommands { safe: firewalld.allow_interfaces(interfaces), withheld: Vec::new() }
            }
        }
    }

    /// Returns what the rules say about the external clients of a port.
    pub(super) fn access(&self, port: Port, interfaces: &Interfaces) -> Access {
        match self {
            Self::Ufw(ufw) => ufw.access("input", port, interfaces),
            Self::Firewalld(firewalld) => firewalld.access(port, interfaces),
        }
    }

    /// Returns the commands that open a port that is [`Access::Closed`] to all clients.
    pub(super) fn open_port_command(&self, port: Port, interfaces: &Interfaces) -> String {
        self.open_ports(&ports::ranges([port]), interfaces).join(" && ")
    }

    /// Returns a command that admits selected clients to a port. The operator must fill in the word in capitals.
    pub(super) fn admit_command(&self, (protocol, number): Port) -> String {
        let protocol = ports::name(protocol);
        match self {
            Self::Ufw(_) => format!("ufw allow proto {protocol} from NETWORK to any port {number}"),
            Self::Firewalld(_) => {
                format!("firewall-cmd --permanent --zone=ZONE --add-port={number}/{protocol} && firewall-cmd --reload")
            }
        }
    }

    fn open_ports(&self, ranges: &[PortRange], interfaces: &Interfaces) -> Vec<String> {
        match self {
            Self::Ufw(_) => ranges.iter().map(|range| format!("ufw allow {}", range.format(':'))).collect(),
            Self::Firewalld(firewalld) => firewalld.open_ports(ranges, interfaces),
        }
    }

    fn review(&self, needs: &Needs, interfaces: &Interfaces) -> Result<Review, FirewallError> {
        let cluster = needs.cluster_ports();
        let InterfaceCommands { safe, withheld } = self.allow_interfaces(interfaces);
        if !safe.is_empty()
            && let Some(name) = &interfaces.similar
        {
            return Err(FirewallError::OtherInterface(name.clone()));
        }

        let mut review = Review { commands: safe, ..Review::default() };
        for command in withheld {
            review
                .notes
                .push(format!("did not run `{command}`, because it might admit traffic that your rules keep out"));
        }

        let mut groups: BTreeMap<Access, BTreeSet<Port>> = BTreeMap::new();
        for port in self.review_published(needs, interfaces, &mut review).into_iter().chain(cluster) {
            groups.entry(self.access(port, interfaces)).or_default().insert(port);
        }
        for (access, group) in groups {
            self.review_ports(&access, &group, interfaces, &mut review);
        }

        if let Self::Ufw(ufw) = self {
            if ufw.drops_ipv6() {
                review.problems.push(UFW_DROPS_IPV6.to_owned());
            }
            for port in cluster {
                let command = format!("ufw allow out {}/{}", port.1, ports::name(port.0));
                match ufw.access("output", port, interfaces) {
                    Access::Decided => {}
                    Access::Closed => review.commands.push(command),
                    Access::Limited(scope) | Access::Unclear(scope) => {
                        review.notes.push(format!("did not run `{command}`, because ufw allows traffic only {scope}"));
                    }
                }
            }
        }
        Ok(review)
    }

    /// Handles the closed ports that lack consent or have restrictions, and returns all other published ports.
    fn review_published(&self, needs: &Needs, interfaces: &Interfaces, review: &mut Review) -> Vec<Port> {
        let mut others = Vec::new();
        let mut restricted = Vec::new();
        let mut unapproved = Vec::new();
        for opening in needs.published.iter().flat_map(Opening::split) {
            let port = (opening.protocol, opening.first);
            if self.access(port, interfaces) != Access::Closed {
                others.push(port);
            } else if !needs.approved.iter().any(|approved| approved.covers(&opening)) {
                unapproved.push(opening);
            } else if opening.is_restricted() {
                restricted.push(opening);
            } else {
                others.push(port);
            }
        }

        for opening in Opening::join(restricted) {
            review.commands.extend(match self {
                Self::Ufw(_) => ufw::open_restricted(&opening),
                Self::Firewalld(firewalld) => firewalld.open_restricted(&opening, interfaces),
            });
        }
        for opening in Opening::join(unapproved) {
            let deny = match self {
                Self::Ufw(_) => format!("ufw deny {}", PortRange::from(&opening).format(':')),
                Self::Firewalld(firewalld) => firewalld.deny(&opening, interfaces).join(" && "),
            };
            review.closed.push((opening, deny));
        }
        others
    }

    /// Adds what is to be done about ports that have the same access.
    fn review_ports(&self, access: &Access, group: &BTreeSet<Port>, interfaces: &Interfaces, review: &mut Review) {
        let mut ranges = ports::ranges(group.iter().copied());
        ranges.truncate(RANGES_MAX);
        let Some(first) = ranges.first() else { return };

        let name = self.name();
        let listed = ranges.iter().map(|range| range.format('-')).collect::<Vec<_>>().join(", ");
        let example = self.admit_command(first.first());
        match access {
            Access::Decided => {}
            Access::Closed => review.commands.extend(self.open_ports(&ranges, interfaces)),
            Access::Limited(clients) => review.notes.push(format!(
                "did not open {listed}, because {name} admits selected clients ({clients}): if other clients or nodes \
                 need a port, add a rule such as `{example}`"
            )),
            Access::Unclear(zones) => review.problems.push(format!(
                "{name} has no rule for {listed}, and shoal does not choose between your zones ({zones}): add each \
                 port to the zone of its clients, as in `{example}`"
            )),
        }
    }
}

/// Runs a command without a shell, and returns its standard output.
fn run(command: &str) -> Result<String, FirewallError> {
    let (program, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let reason = match nft::spawn(program, &words(arguments)).and_then(Child::wait_with_output) {
        Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => format!("{:.300} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status),
        Err(error) => error.to_string(),
    };
    Err(FirewallError::Command { command: command.to_owned(), reason })
}

/// Splits a line at its spaces, except between single quotes.
fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (index, part) in line.split('\'').enumerate() {
        if index.is_multiple_of(2) {
            words.extend(part.split_whitespace());
        } else {
            words.push(part);
        }
    }
    words
}
