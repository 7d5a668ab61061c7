//! Recognises ufw and firewalld, and finds and runs the commands that allow our traffic.
//!
//! Both firewalls are recognised from the rules in the kernel, so an inactive firewall is left alone. The
//! commands match interfaces instead of addresses. They cover both IP versions, and work before a cluster exists.

mod firewalld;
mod interfaces;
mod ports;
#[cfg(test)]
mod tests;
mod ufw;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Child;

use parking_lot::Mutex;
use shoal_cluster::address::Protocol;
use shoal_sys::error_chain::chain;

use self::firewalld::Firewalld;
pub(super) use self::interfaces::Interfaces;
use self::ports::PortRange;
use self::ufw::Ufw;
use super::foreign;
use super::nft::{self, NftError};
use crate::link::netlink::LinkError;

/// The maximum number of port ranges that are opened in one pass.
const RANGES_MAX: usize = 64;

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
    pub published: BTreeSet<(Protocol, u16)>,
    /// The addresses of the cluster's nodes. They show on which interfaces other nodes connect.
    pub nodes: Vec<IpAddr>,
    /// The name of a TUN that does not exist yet.
    pub interface: Option<String>,
}

impl Needs {
    /// Returns the commands for the missing rules. No word in them needs quotes. This call blocks.
    fn missing(&self) -> Result<Vec<String>, FirewallError> {
        Ok(self.missing_by_firewall()?.into_iter().flat_map(|(_, commands)| commands).collect())
    }

    /// Describes the missing rules for `shoal doctor`. This call blocks.
    pub fn findings(&self) -> Vec<String> {
        let missing = match self.missing_by_firewall() {
            Ok(missing) => missing,
            Err(error) => return vec![format!("cannot check the firewall of this host: {}", chain(&error))],
        };

        let findings = missing.into_iter().map(|(name, commands)| {
            let commands = commands.join(" && ");
            format!("{name} lacks rules that shoal needs: run `shoal doctor --fix-firewall`, or type `{commands}`")
        });
        findings.collect()
    }

    /// Adds the missing rules permanently, and appends each successful command to `done`. This call blocks.
    pub fn apply(&self, done: &mut Vec<String>) -> Result<(), FirewallError> {
        static APPLYING: Mutex<()> = Mutex::new(());
        let _applying = APPLYING.try_lock().ok_or(FirewallError::Busy)?;

        loop {
            let missing = self.missing()?;
            if missing.is_empty() {
                return Ok(());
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

    fn missing_by_firewall(&self) -> Result<Vec<(&'static str, Vec<String>)>, FirewallError> {
        let ruleset = match nft::ruleset() {
            Err(NftError::Missing) => None,
            listed => Some(listed?),
        };

        let mut missing = Vec::new();
        for firewall in Managed::find(ruleset.as_deref())? {
            let mut interfaces = Interfaces::read(&self.nodes)?;
            if let Some(name) = &self.interface {
                interfaces.add_own(name);
            }

            let commands = firewall.missing(self, &interfaces)?;
            if !commands.is_empty() {
                missing.push((firewall.name(), commands));
            }
        }
        Ok(missing)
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

    /// Returns the commands for the missing rules about our interfaces.
    pub(super) fn allow_interfaces(&self, interfaces: &Interfaces) -> Vec<String> {
        match self {
            Self::Ufw(ufw) => ufw.allow_interfaces(interfaces),
            Self::Firewalld(firewalld) => firewalld.allow_interfaces(interfaces),
        }
    }

    /// Returns the commands that open one port, or `None` if the firewall accepts all ports by default.
    pub(super) fn open_port_command(&self, protocol: Protocol, port: u16, interfaces: &Interfaces) -> Option<String> {
        let commands = self.open_ports(&ports::ranges([(protocol, port)]), interfaces);
        (!commands.is_empty()).then(|| commands.join(" && "))
    }

    fn open_ports(&self, ranges: &[PortRange], interfaces: &Interfaces) -> Vec<String> {
        match self {
            Self::Ufw(ufw) => ufw.open_ports(ranges),
            Self::Firewalld(firewalld) => firewalld.open_ports(ranges, interfaces),
        }
    }

    fn missing(&self, needs: &Needs, interfaces: &Interfaces) -> Result<Vec<String>, FirewallError> {
        let mut commands = self.allow_interfaces(interfaces);
        if !commands.is_empty()
            && let Some(name) = &interfaces.similar
        {
            return Err(FirewallError::OtherInterface(name.clone()));
        }

        // Any rule for a port is the operator's decision, even if it closes the port or admits only some clients.
        let cluster = [(Protocol::Tcp, needs.cluster_port), (Protocol::Udp, needs.cluster_port)];
        let mut closed: BTreeSet<_> = needs.published.iter().copied().chain(cluster).collect();
        closed.retain(|port| match self {
            Self::Ufw(ufw) => !ufw.has_rule_for(*port),
            Self::Firewalld(firewalld) => !firewalld.has_rule_for(*port),
        });

        let mut ranges = ports::ranges(closed);
        ranges.truncate(RANGES_MAX);
        if !ranges.is_empty() {
            commands.extend(self.open_ports(&ranges, interfaces));
        }
        if let Self::Ufw(ufw) = self {
            commands.extend(ufw.allow_outgoing(&cluster));
        }
        Ok(commands)
    }
}

/// Runs a command without a shell, and returns its standard output.
fn run(command: &str) -> Result<String, FirewallError> {
    let (program, arguments) = command.split_once(' ').unwrap_or((command, ""));
    let arguments: Vec<&str> = arguments.split_whitespace().collect();

    let reason = match nft::spawn(program, &arguments).and_then(Child::wait_with_output) {
        Ok(output) if output.status.success() => return Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        Ok(output) => format!("{:.300} ({})", String::from_utf8_lossy(&output.stderr).trim(), output.status),
        Err(error) => error.to_string(),
    };
    Err(FirewallError::Command { command: command.to_owned(), reason })
}
