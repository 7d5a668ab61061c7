//! Selects the node that a command talks to, from the global options, the environment and the current context.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::slice;

use anyhow::{Context as _, ensure};
use clap::Args;
use shoal_api::{SOCKET, typos};
use shoal_client::Client;

use super::contexts::{Context, Contexts, DEFAULT};
use super::failover;
use super::host::SshHost;
use super::session::ssh_host;
use super::standing::Standing;

/// The environment variables that select a node.
const VARIABLES: [&str; 4] = ["SHOAL_SOCKET", "SHOAL_HOST", "SHOAL_CONTEXT", "SHOAL_CONFIG"];

#[derive(Debug, Args)]
pub struct TargetArgs {
    /// Path of the node's API socket. Has priority over SHOAL_HOST and contexts [default: /run/shoal/shoal.sock].
    #[arg(long, global = true, env = "SHOAL_SOCKET", value_name = "PATH")]
    socket: Option<PathBuf>,
    /// Node to connect to, as `ssh://[USER@]HOST[:PORT][/SOCKET]` or `unix://PATH`. Must come before the command
    /// [default: $SHOAL_HOST].
    #[arg(short = 'H', long, value_name = "URL", value_parser = parse_host, conflicts_with = "context")]
    host: Option<Target>,
    /// Context to use. Must come before the command [default: $SHOAL_CONTEXT, or the current context].
    #[arg(short, long, value_name = "NAME")]
    context: Option<String>,
}

#[derive(Clone, Debug)]
pub enum Target {
    /// The node on this machine, at the default socket.
    Default,
    Socket(PathBuf),
    Host(SshHost),
    Context(String, Context),
}

impl TargetArgs {
    /// Returns the socket for a command that always runs on this machine, whichever context is current.
    pub fn local_socket(&self) -> anyhow::Result<PathBuf> {
        let is_local = matches!(self.host, None | Some(Target::Socket(_)))
            && self.context.as_deref().is_none_or(|name| name == DEFAULT);
        ensure!(is_local, "this command only runs on this machine: to set up another machine, use `shoal node add`");

        Ok(match (&self.socket, &self.host) {
            (Some(socket), _) | (None, Some(Target::Socket(socket))) => socket.clone(),
            _ => SOCKET.into(),
        })
    }

    pub fn resolve(&self) -> anyhow::Result<Target> {
        if let Some(socket) = &self.socket {
            ensure!(
                self.host.is_none() && self.context.is_none(),
                "-H and --context conflict with --socket and SHOAL_SOCKET: remove one of them"
            );
            return Ok(Target::Socket(socket.clone()));
        }
        if let Some(host) = &self.host {
            return Ok(host.clone());
        }

        check_variables()?;
        let variable = |name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()).filter(|v| !v.is_empty());
        if let Some(host) = variable("SHOAL_HOST").filter(|_| self.context.is_none()) {
            return parse_host(&host).map_err(anyhow::Error::msg).context("invalid SHOAL_HOST");
        }

        let requested = self.context.clone().or_else(|| variable("SHOAL_CONTEXT"));
        if requested.as_deref() == Some(DEFAULT) {
            return Ok(Target::Default);
        }

        let mut stored = Contexts::load()?;
        let Some(name) = requested.or(stored.current.take()) else { return Ok(Target::Default) };
        let context = stored.named(&name)?.clone();
        Ok(Target::Context(name, context))
    }
}

/// Rejects misspelt variables, which could send a command to the wrong cluster. Other unknown variables may be
/// meant for a Compose file or the daemon.
fn check_variables() -> anyhow::Result<()> {
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy();
        if let Some(intended) = typos::closest(&name, VARIABLES, 1)
            && intended != name
        {
            anyhow::bail!(
                "the variable {} has no effect: did you mean {intended}? Rename or unset it",
                name.escape_debug()
            );
        }
    }
    Ok(())
}

fn parse_host(text: &str) -> Result<Target, String> {
    match text.strip_prefix("unix://") {
        Some("") => Ok(Target::Socket(SOCKET.into())),
        Some(path) => Ok(Target::Socket(path.into())),
        None => text.parse().map(Target::Host),
    }
}

impl Target {
    /// Fails if the node depends on which manager responds first.
    pub fn check_single_node(&self) -> anyhow::Result<()> {
        match self {
            Self::Context(name, context) if context.hosts.len() > 1 => Err(ambiguous_context(name)),
            _ => Ok(()),
        }
    }

    pub async fn connect(&self) -> anyhow::Result<Client> {
        match self {
            Self::Default => Ok(Client::connect(Path::new(SOCKET)).await?),
            Self::Socket(socket) => Ok(Client::connect(socket).await?),
            Self::Host(host) => Ok(failover::connect(slice::from_ref(host), async |_| Ok(())).await?.0),
            Self::Context(name, context) => {
                connect_to_manager(name, context).await.with_context(|| format!("context {name}"))
            }
        }
    }
}

/// Returns the error for a command that must not run on whichever manager a context selects.
pub fn ambiguous_context(name: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "this command applies to one node, but the context {name} can select any manager: choose the node with \
         `shoal -H ssh://HOST`, or this machine with `shoal --context default`"
    )
}

async fn connect_to_manager(name: &str, context: &Context) -> anyhow::Result<Client> {
    let first = context.hosts.first().context("it has no hosts yet: add one with `shoal node add USER@HOST`")?;
    let check = async |client: &Client| {
        let standing = Standing::of(client).await?;
        standing.check_manager(context.cluster.as_deref())?;
        Ok(standing.cluster)
    };
    let (client, cluster) = failover::connect(&context.hosts, check).await?;

    let used = ssh_host(&client).unwrap_or(first);
    if used != first {
        note(&format!("Using {used}, because {first} is slow or unavailable."));
    }
    if used != first || context.cluster.is_none() {
        // A context in a read-only directory still works.
        let _ = Contexts::update(|stored| {
            let context = stored.named(name)?;
            if context.hosts.contains(used) {
                context.hosts.sort_by_key(|host| host != used);
                context.cluster = cluster;
            }
            Ok(())
        });
    }
    Ok(client)
}

fn note(text: &str) {
    // If standard error is closed, there is nowhere to report that.
    let _ = writeln!(std::io::stderr(), "{text}");
}
