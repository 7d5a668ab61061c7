//! Finds the SSH address of each node. An address counts only if the node behind it reports the expected ID.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use bollard::models::Node;
use shoal_client::Client;

use super::script;
use crate::commands::output::Output;
use crate::remote::host::SshHost;
use crate::remote::session::{READY, Session};
use crate::remote::standing::Standing;
use crate::remote::target::Target;

/// The node label in which `node add` stores the machine's SSH address.
pub const ADDRESS_LABEL: &str = "shoal.ssh";

/// The machine of a node.
#[derive(Clone, Debug)]
pub struct Machine {
    pub id: String,
    pub name: String,
    pub host: SshHost,
    pub facts: Facts,
}

/// The findings of `describe.sh`.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub architecture: String,
    pub boot_id: String,
    /// Whether a Debian package owns the binary.
    pub is_packaged: bool,
    pub is_service_active: bool,
    pub is_service_enabled: bool,
    pub needs_reboot: bool,
}

/// Describes the machine at an address, and connects to its node.
pub async fn describe(host: &SshHost, output: &mut Output) -> anyhow::Result<(Machine, Client)> {
    let mut command = script::start(host, include_str!("describe.sh"), &[]).await?;
    let mut facts = Facts::default();
    loop {
        let Some(message) = command.message().await else { return Err(command.finish().await.into()) };
        match script::parse(&message) {
            (READY, _) => break,
            ("busy", _) => output.note(&format!("Waiting for an earlier command to finish on {host}")),
            ("architecture", name) => name.clone_into(&mut facts.architecture),
            ("boot", id) if !id.contains('\0') => id.clone_into(&mut facts.boot_id),
            ("packaged", _) => facts.is_packaged = true,
            ("active", _) => facts.is_service_active = true,
            ("enabled", _) => facts.is_service_enabled = true,
            ("reboot-required", _) => facts.needs_reboot = true,
            _ => bail!("unexpected response from the host"),
        }
    }

    let client = Client::new(Arc::new(Session::over(host.clone(), command).await?));
    let standing = Standing::of(&client).await?;
    standing.check_member(None)?;
    Ok((Machine { id: standing.id, name: standing.name, host: host.clone(), facts }, client))
}

pub fn recorded_address(node: &Node) -> Option<SshHost> {
    node.spec.as_ref()?.labels.as_ref()?.get(ADDRESS_LABEL)?.parse().ok()
}

/// Returns the machine of each node. Fails unless all are found.
pub async fn find(
    nodes: &[Node],
    given: &[SshHost],
    target: &Target,
    output: &mut Output,
) -> anyhow::Result<Vec<Machine>> {
    let mut search = Search::default();
    for host in given {
        let (machine, _) = describe(host, output).await.with_context(|| format!("cannot use {host}"))?;
        search.results.insert(host.to_string(), Ok(machine));
    }

    let mut known = given.to_vec();
    match target {
        Target::Host(host) => known.push(host.clone()),
        Target::Context(_, context) => known.extend_from_slice(&context.hosts),
        Target::Default | Target::Socket(_) => {}
    }

    let mut machines = Vec::new();
    let mut missing = Vec::new();
    for node in nodes {
        match search.find(node, &known, output).await {
            Ok(machine) => machines.push(machine),
            Err(error) => missing.push(error.to_string()),
        }
    }

    output.clear_progress();
    ensure!(
        missing.is_empty(),
        "{}\nNothing was changed. Pass each missing address with `--ssh USER@HOST`, or store it with \
         `shoal node update --label-add {ADDRESS_LABEL}=USER@HOST NODE`.",
        missing.join("\n")
    );
    Ok(machines)
}

/// Tries each address only once, because hosts may block a client after a few failed logins.
#[derive(Default)]
struct Search {
    results: BTreeMap<String, anyhow::Result<Machine>>,
}

impl Search {
    async fn find(&mut self, node: &Node, known: &[SshHost], output: &mut Output) -> anyhow::Result<Machine> {
        let name = node.description.as_ref().and_then(|about| about.hostname.as_deref()).unwrap_or_default();
        let mut reasons = String::new();
        for host in candidates(node, known) {
            let address = host.to_string();
            if !self.results.contains_key(&address) {
                output.progress(&format!("connecting to {host}…"));
                self.results.insert(address.clone(), describe(&host, output).await.map(|(machine, _)| machine));
            }

            match &self.results[&address] {
                Ok(machine) if node.id.as_ref() == Some(&machine.id) => return Ok(machine.clone()),
                Ok(_) if known.contains(&host) => {}
                Ok(other) => reasons.push_str(&format!("\n  {host}: this is another node, {}", other.name)),
                Err(error) => reasons.push_str(&format!("\n  {host}: {error:#}")),
            }
        }
        bail!("cannot reach the machine of {name}:{reasons}")
    }
}

/// Lists the addresses to try. The user's own addresses come first, because the label may name another user's login.
fn candidates(node: &Node, known: &[SshHost]) -> Vec<SshHost> {
    let advertised = node.status.as_ref().and_then(|status| status.addr.as_ref()?.parse().ok());
    let guessed = advertised.map(|address| SshHost::at(address, known.first()));

    let mut hosts = known.to_vec();
    for host in [recorded_address(node), guessed].into_iter().flatten() {
        if !hosts.contains(&host) {
            hosts.push(host);
        }
    }
    hosts
}
