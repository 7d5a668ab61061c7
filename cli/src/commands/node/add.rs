//! `shoal node add` installs shoal on a machine through SSH, and makes the machine create or join a cluster.

mod install;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use shoal_api::status::NewToken;
use shoal_client::models::MembershipRequest;
use shoal_client::{Client, ClientError};
use shoal_cluster::address::Pool;
use shoal_cluster::name::Name;
use tokio::time::sleep;

use super::{NodeUpdateArgs, store};
use crate::commands::doctor;
use crate::commands::join_token::Role;
use crate::commands::machines::discovery::{ADDRESS_LABEL, recorded_address};
use crate::commands::machines::health::POLL_INTERVAL;
use crate::commands::machines::script;
use crate::commands::output::Output;
use crate::remote::contexts::{self, Contexts, HOSTS_MAX};
use crate::remote::host::SshHost;
use crate::remote::session::ssh_host;
use crate::remote::ssh;
use crate::remote::standing::Standing;
use crate::remote::target::{Target, TargetArgs};

/// The token is used immediately. The margin is for managers whose clocks differ.
const TOKEN_VALID_MS: u64 = 10 * 60 * 1000;
const SEEDS_MAX: usize = 8;
/// Time that a new node and the cluster get to learn about each other.
const LISTED_TIMEOUT: Duration = Duration::from_secs(30);
/// The data directory of a node on this machine, unless it was started with another.
const LOCAL_DATA: &str = "/var/lib/shoal";

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Role of the new node.
    #[arg(long, value_enum, default_value_t = Role::Manager)]
    role: Role,
    /// Name of the new node [default: its host name].
    #[arg(long, value_name = "NODE_NAME", value_parser = Name::new)]
    name: Option<Name>,
    /// Address that other nodes use to reach the new node.
    #[arg(long, value_name = "ADDRESS")]
    advertise_addr: Option<IpAddr>,
    /// Address at which the new node reaches a manager (repeatable) [default: the addresses of the managers].
    #[arg(long, value_name = "HOST:PORT")]
    seed: Vec<String>,
    /// IPv4 network for the tasks of all nodes. Only used when creating a cluster [default: 10.64.0.0/10].
    #[arg(long, value_name = "CIDR")]
    address_pool: Option<Pool>,
    /// Build of shoal to install if the machine has none: a binary, an archive, a Debian package, or a directory with
    /// the files of a release (repeatable). The build for the machine's architecture is used [default: this program,
    /// or a release archive in its directory].
    #[arg(long, env = "SHOAL_NODE_BINARY", value_name = "FILE")]
    binary: Vec<PathBuf>,
    /// Add the rules that shoal needs to the machine's ufw or firewalld. A published port is opened only if you
    /// confirm it on a terminal or name it with `--open`.
    #[arg(long)]
    fix_firewall: bool,
    #[command(flatten)]
    ports: doctor::OpenArgs,
    /// Do not check the machine with `shoal doctor`.
    #[arg(long)]
    skip_checks: bool,
    /// Machine to add, as `[ssh://][USER@]HOST[:PORT]`. The user must be root, or have sudo without a password.
    #[arg(value_name = "USER@HOST")]
    host: SshHost,
}

/// The manager through which the machine joins.
struct Manager {
    client: Client,
    standing: Standing,
}

pub(in crate::commands) async fn run(
    args: &AddArgs,
    selection: &TargetArgs,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    // Commands that run in parallel must not create one cluster each. The first saves its context under this lock.
    let mut target = selection.resolve()?;
    let mut creation_lock = None;
    if may_create_cluster(&target) {
        creation_lock = Some(contexts::lock("new-cluster.lock")?);
        target = selection.resolve()?;
    }

    let manager = find_manager(&target).await.context("cannot reach the cluster, so nothing was changed")?;
    let _creation_lock = creation_lock.filter(|_| manager.is_none());
    ensure!(manager.is_some() || args.role == Role::Manager, "the first node of a cluster must be a manager");

    let pool = match &manager {
        Some(manager) => manager.standing.pool.as_deref().and_then(|pool| pool.parse().ok()),
        None => args.address_pool,
    };
    let session = Arc::new(install::run(args, pool, output).await?);
    let client = Client::new(session.clone());
    let entered = enter(args, &client, manager.as_ref(), output).await;

    let mut code = ExitCode::SUCCESS;
    if let Ok(standing) = &entered {
        let manager = manager.as_ref().map_or(&client, |manager| &manager.client);
        if let Err(error) = record_address(manager, standing, &session.host).await {
            output.warning(format!("cannot store the SSH address in the node's label {ADDRESS_LABEL}: {error:#}"));
        }
        if args.fix_firewall && !open_published_ports(&client, standing, &args.ports, output).await {
            code = ExitCode::FAILURE;
        }
    }

    // The script on the host undoes the installation now, unless the node is in a cluster.
    let exit = session.finish().await;
    let step = if manager.is_some() { "Joining the cluster" } else { "Creating a cluster" };
    let standing = entered.map_err(|error| failure(args, step, &format!("{error:#}\n{}", exit.message)))?;
    for line in exit.message.lines() {
        if let Some(("warning", text)) = line.strip_prefix(ssh::MESSAGE_PREFIX).map(script::parse) {
            output.warning(text);
        }
    }

    let is_saved = manager.is_none() || matches!(target, Target::Context(..));
    if standing.is_manager && is_saved {
        save(&target, &session.host, &standing, output).context("the node was added, but the context was not saved")?;
    }
    Ok(code)
}

/// Stores the machine's SSH address for upgrades and reboots, unless the node already has an address.
async fn record_address(manager: &Client, standing: &Standing, host: &SshHost) -> anyhow::Result<()> {
    let started = Instant::now();
    let node = loop {
        match manager.node(&standing.id).await {
            Err(error) if error.is_status(404) && started.elapsed() < LISTED_TIMEOUT => sleep(POLL_INTERVAL).await,
            found => break found?,
        }
    };

    if recorded_address(&node).is_none() {
        let label_add = vec![format!("{ADDRESS_LABEL}={host}")];
        store(&NodeUpdateArgs { label_add, node: standing.id.clone(), ..NodeUpdateArgs::default() }, manager).await?;
    }
    Ok(())
}

/// Offers to open the cluster's published ports, which were unknown before the join. Returns `true` on success.
async fn open_published_ports(
    client: &Client,
    standing: &Standing,
    ports: &doctor::OpenArgs,
    output: &mut Output,
) -> bool {
    let started = Instant::now();
    while started.elapsed() < LISTED_TIMEOUT && !client.status().await.is_ok_and(|status| status.node.settled) {
        sleep(POLL_INTERVAL).await;
    }

    doctor::fix_firewall(client, Some(&standing.name), ports, output).await.unwrap_or_else(|error| {
        output.warning(format!("the node was added, but its firewall may block published ports: {error:#}"));
        false
    })
}

fn failure(args: &AddArgs, step: &str, reason: &str) -> anyhow::Error {
    anyhow!("cannot add {}: the step \"{step}\" failed:\n{}", args.host, reason.trim())
}

fn may_create_cluster(target: &Target) -> bool {
    match target {
        Target::Default => true,
        Target::Context(_, context) => context.hosts.is_empty(),
        Target::Socket(_) | Target::Host(_) => false,
    }
}

/// Returns `None` if there is no cluster yet. A cluster that does not respond is an error.
async fn find_manager(target: &Target) -> anyhow::Result<Option<Manager>> {
    let is_default = matches!(target, Target::Default);
    if may_create_cluster(target) && !is_default {
        return Ok(None);
    }

    let client = match target.connect().await {
        Err(error) if is_default => {
            let is_member = Path::new(LOCAL_DATA).join("identity").try_exists().unwrap_or(true);
            if matches!(error.downcast_ref(), Some(ClientError::NotRunning(_))) && !is_member {
                return Ok(None);
            }
            return Err(error.context(
                "this machine has a node of its own (for a separate cluster, run `shoal context create NAME` and \
                 `shoal context use NAME` first)",
            ));
        }
        client => client?,
    };

    let standing = Standing::of(&client).await?;
    if is_default && standing.is_waiting() {
        return Ok(None);
    }
    standing.check_manager(None)?;
    Ok(Some(Manager { client, standing }))
}

/// Makes the node create or join the cluster, unless it is a member already.
async fn enter(
    args: &AddArgs,
    client: &Client,
    manager: Option<&Manager>,
    output: &mut Output,
) -> anyhow::Result<Standing> {
    let role = |standing: &Standing| if standing.is_manager { "manager" } else { "worker" };

    let before = Standing::of(client).await?;
    if !before.is_waiting() {
        match manager {
            Some(manager) => before.check_member(manager.standing.cluster.as_deref())?,
            None => before.check_manager(None)?,
        }
        output.line(&format!("{} is already a {} of the cluster.", before.name, role(&before)))?;
        return Ok(before);
    }

    let mut request = MembershipRequest {
        node_name: args.name.clone(),
        advertise_addr: args.advertise_addr,
        ..MembershipRequest::default()
    };
    if let Some(manager) = manager {
        output.note("Joining the cluster");
        let is_manager = args.role == Role::Manager;
        let wanted = NewToken { manager: is_manager, rotate: false, valid_ms: Some(TOKEN_VALID_MS), uses: Some(1) };
        let join = manager.client.create_join_token(&wanted).await.context("cannot create a join token")?;

        let seeds = if args.seed.is_empty() { seeds(manager, &join.seed).await } else { args.seed.clone() };
        request.remote_addrs.clone_from(&seeds);
        request.join_token = if is_manager { join.manager } else { join.worker };
        client.join_cluster(&request).await.map_err(|error| {
            anyhow!("{error}\nThe machine must reach a manager at {}. --seed sets other addresses.", seeds.join(" or "))
        })?;
    } else {
        output.note("Creating a cluster");
        request.default_addr_pool.extend(args.address_pool.map(|pool| pool.to_string()));
        client.init_cluster(&request).await?;
    }

    // A new manager reports itself as a worker until it has received the cluster's keys.
    let after = Standing { is_manager: args.role == Role::Manager, ..Standing::of(client).await? };
    let cluster = if manager.is_some() { "the" } else { "a new" };
    output.line(&format!("{} is now a {} of {cluster} cluster.", after.name, role(&after)))?;
    Ok(after)
}

/// Lists the addresses to join through. In a cloud, a manager may know only its private address, so the list includes
/// the address that SSH uses. A wrong address is harmless, because the token identifies the cluster's CA.
async fn seeds(manager: &Manager, advertised: &str) -> Vec<String> {
    let mut candidates = Vec::new();
    if let Some(host) = ssh_host(&manager.client)
        && let Some(name) = ssh::Settings::of(host).await.get("hostname")
        && let Some((_, port)) = advertised.rsplit_once(':')
    {
        candidates.push(if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") });
    }

    let mut seeds = vec![advertised.to_owned()];
    for candidate in candidates.iter().chain(&manager.standing.managers) {
        if seeds.len() < SEEDS_MAX && !seeds.contains(candidate) {
            seeds.push(candidate.clone());
        }
    }
    seeds
}

/// Adds a manager to the selected context. If no context is selected, switches to a context for the node's cluster.
fn save(target: &Target, host: &SshHost, standing: &Standing, output: &mut Output) -> anyhow::Result<()> {
    let name = Contexts::update(|stored| {
        let name = match target {
            Target::Context(name, _) => name.clone(),
            _ => stored.current.insert(name_for(&stored.contexts, standing)).clone(),
        };

        let context = stored.contexts.entry(name.clone()).or_default();
        context.cluster.clone_from(&standing.cluster);
        if context.hosts.len() < HOSTS_MAX {
            context.add(host.clone())?;
        }
        Ok(name)
    })?;

    if !matches!(target, Target::Context(..)) {
        output.note(&format!("Commands now use this cluster, through the context \"{name}\". Try `shoal node ls`."));
    }
    Ok(())
}

/// Returns the name of an existing context for the node's cluster, or an unused name.
fn name_for(contexts: &BTreeMap<String, contexts::Context>, standing: &Standing) -> String {
    if let Some((name, _)) = contexts.iter().find(|(_, context)| context.cluster == standing.cluster) {
        return name.clone();
    }

    let mut name = "cluster".to_owned();
    let mut number = 1;
    while contexts.contains_key(&name) {
        number += 1;
        name = format!("cluster-{number}");
    }
    name
}
