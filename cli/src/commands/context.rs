//! `shoal context` manages the clusters that this client knows.

use std::process::ExitCode;

use anyhow::ensure;
use clap::Subcommand;
use serde_json::json;
use shoal_api::SOCKET;

use super::examples;
use super::format::{FormatArgs, InspectArgs};
use super::output::Output;
use crate::remote::contexts::{Contexts, DEFAULT, parse_name};
use crate::remote::host::SshHost;
use crate::remote::target::{Target, TargetArgs};

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub enum ContextCommand {
    /// Create a context from the managers of a cluster.
    ///
    /// Commands use the first manager that responds. In a context without hosts, `shoal node add` creates a cluster.
    #[command(after_help = examples::CONTEXT_CREATE)]
    Create {
        /// Context name.
        #[arg(value_parser = parse_name)]
        name: String,
        /// Managers, each as `[ssh://][USER@]HOST[:PORT][/SOCKET]`.
        #[arg(value_name = "HOST")]
        hosts: Vec<SshHost>,
    },
    /// Add managers to a context, or remove them from it. The cluster does not change.
    Update {
        /// Add a manager (repeatable).
        #[arg(long, value_name = "HOST", required_unless_present = "host_rm")]
        host_add: Vec<SshHost>,
        /// Remove a manager (repeatable).
        #[arg(long, value_name = "HOST")]
        host_rm: Vec<SshHost>,
        /// Context name.
        name: String,
    },
    /// Set the current context.
    Use {
        /// Context name, or `default` for the node on this machine.
        name: String,
    },
    /// Print the name of the context that commands use.
    Show,
    /// List contexts.
    #[command(visible_alias = "list")]
    Ls {
        /// Only show names.
        #[arg(short, long)]
        quiet: bool,
        #[command(flatten)]
        format: FormatArgs,
    },
    /// Show detailed information about contexts as JSON.
    Inspect {
        #[command(flatten)]
        how: InspectArgs,
        /// Context names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Remove contexts. Their clusters keep running.
    #[command(visible_alias = "remove")]
    Rm {
        /// Remove a context even if it is the current context.
        #[arg(short, long)]
        force: bool,
        /// Context names.
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
}

pub fn run(command: ContextCommand, target: &TargetArgs) -> anyhow::Result<ExitCode> {
    super::wait_for(async { execute(command, target, &mut Output::new()).map(|()| ExitCode::SUCCESS) })
}

fn execute(command: ContextCommand, target: &TargetArgs, output: &mut Output) -> anyhow::Result<()> {
    match command {
        ContextCommand::Create { name, hosts } => {
            Contexts::update(|stored| {
                let previous = stored.contexts.insert(name.clone(), Default::default());
                ensure!(previous.is_none(), "context {name} already exists: change it with `shoal context update`");
                change_hosts(stored, &name, hosts, &[])
            })?;
            output.line(&name)?;
        }
        ContextCommand::Update { host_add, host_rm, name } => {
            Contexts::update(|stored| change_hosts(stored, &name, host_add, &host_rm))?;
            output.line(&name)?;
        }
        ContextCommand::Use { name } => select(&name, target, output)?,
        ContextCommand::Show => output.line(&effective_name(target)?)?,
        ContextCommand::Ls { quiet, format } => list(quiet, &format, target, output)?,
        ContextCommand::Inspect { how, names } => inspect(&names, &how, output)?,
        ContextCommand::Rm { force, names } => {
            Contexts::update(|stored| names.iter().try_for_each(|name| remove(stored, name, force)))?;
            output.lines(&names)?;
        }
    }
    Ok(())
}

fn change_hosts(stored: &mut Contexts, name: &str, added: Vec<SshHost>, removed: &[SshHost]) -> anyhow::Result<()> {
    let context = stored.named(name)?;
    for host in removed {
        ensure!(context.hosts.contains(host), "context {name} does not list {host}: see `shoal context ls`");
    }

    context.hosts.retain(|host| !removed.contains(host));
    for host in added {
        context.add(host)?;
    }
    if context.hosts.is_empty() {
        context.cluster = None;
    }
    Ok(())
}

fn select(name: &str, target: &TargetArgs, output: &mut Output) -> anyhow::Result<()> {
    Contexts::update(|stored| {
        if name != DEFAULT {
            stored.named(name)?;
        }
        stored.current = (name != DEFAULT).then(|| name.to_owned());
        Ok(())
    })?;

    output.line(name)?;
    if !effective_name(target).is_ok_and(|effective| effective == name) {
        output.warning("SHOAL_SOCKET, SHOAL_HOST or SHOAL_CONTEXT is set, and has priority over the current context");
    }
    Ok(())
}

fn effective_name(target: &TargetArgs) -> anyhow::Result<String> {
    Ok(match target.resolve()? {
        Target::Context(name, _) => name,
        _ => DEFAULT.to_owned(),
    })
}

fn list(quiet: bool, format: &FormatArgs, target: &TargetArgs, output: &mut Output) -> anyhow::Result<()> {
    let current = effective_name(target).unwrap_or_default();
    let row = |name: &str, hosts| [name.to_owned(), if name == current { "*" } else { "" }.to_owned(), hosts];

    let mut rows = vec![row(DEFAULT, format!("unix://{SOCKET}"))];
    for (name, context) in Contexts::load()?.contexts {
        let hosts: Vec<String> = context.hosts.into_iter().map(String::from).collect();
        rows.push(row(&name, hosts.join(", ")));
    }

    if quiet {
        for [name, ..] in &rows {
            output.line(name)?;
        }
    } else {
        format.table([("NAME", "Name"), ("CURRENT", "Current"), ("HOSTS", "Hosts")], &rows, output)?;
    }
    Ok(())
}

fn inspect(names: &[String], how: &InspectArgs, output: &mut Output) -> anyhow::Result<()> {
    let mut stored = Contexts::load()?;
    let mut shown = Vec::new();
    for name in names {
        if name == DEFAULT {
            shown.push(json!({ "Name": name, "Hosts": [format!("unix://{SOCKET}")], "ClusterID": null }));
        } else {
            let context = stored.named(name)?;
            shown.push(json!({ "Name": name, "Hosts": context.hosts, "ClusterID": context.cluster }));
        }
    }
    how.print(&shown, output)?;
    Ok(())
}

fn remove(stored: &mut Contexts, name: &str, force: bool) -> anyhow::Result<()> {
    stored.named(name)?;
    let was_current = stored.current.take_if(|current| current == name).is_some();
    ensure!(force || !was_current, "{name} is the current context: switch with `shoal context use`, or add --force");

    stored.contexts.remove(name);
    Ok(())
}
