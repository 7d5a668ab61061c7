//! `shoal inspect` finds objects of any type by name or ID, and prints them as JSON.

use std::process::ExitCode;

use anyhow::{bail, ensure};
use clap::{Args, ValueEnum};
use serde_json::Value;
use shoal_client::Client;
use shoal_client::options::Resource;

use super::format::InspectArgs;
use super::objects::Failures;
use super::output::Output;

/// The statuses for a name that is invalid for a type, for a missing object, and for a type that needs a manager.
const NO_MATCH_STATUSES: [u16; 3] = [400, 404, 503];

#[derive(Debug, Args)]
pub struct InspectAnyArgs {
    #[command(flatten)]
    how: InspectArgs,
    /// Look only for objects of this type. By default, the types are tried in the listed order.
    #[arg(long = "type", value_enum, value_name = "TYPE")]
    kind: Option<Kind>,
    /// Object names or IDs.
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Container,
    Image,
    Network,
    Volume,
    Service,
    Task,
    Node,
    Secret,
    Config,
}

impl Kind {
    fn resource(self) -> Resource {
        match self {
            Self::Container => Resource::Container,
            Self::Image => Resource::Image,
            Self::Network => Resource::Network,
            Self::Volume => Resource::Volume,
            Self::Service => Resource::Service,
            Self::Task => Resource::Task,
            Self::Node => Resource::Node,
            Self::Secret => Resource::Secret,
            Self::Config => Resource::Config,
        }
    }
}

pub(super) async fn run(args: &InspectAnyArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut objects = Vec::new();
    let mut failures = Failures::default();
    for name in &args.names {
        match find(name, args.kind, client).await {
            Ok(object) => objects.push(object),
            Err(error) => failures.add(error, output),
        }
    }

    args.how.print(&objects, output)?;
    failures.done()
}

async fn find(name: &str, kind: Option<Kind>, client: &Client) -> anyhow::Result<Value> {
    ensure!(!name.is_empty(), "the name is empty");
    if let Some(kind) = kind {
        return Ok(client.inspect(kind.resource(), name).await?);
    }

    for &kind in Kind::value_variants() {
        match client.inspect(kind.resource(), name).await {
            // The node accepts the name of a service for any of the service's containers.
            Ok(object) if kind == Kind::Container && service_of(&object) == Some(name) => {}
            Ok(object) => return Ok(object),
            // Images need no manager, so the node itself is unavailable, and the object may well exist.
            Err(error) if kind == Kind::Image && error.is_status(503) => return Err(error.into()),
            Err(error) if NO_MATCH_STATUSES.iter().any(|status| error.is_status(*status)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    bail!("no such object: {name}")
}

fn service_of(container: &Value) -> Option<&str> {
    container["Config"]["Labels"]["com.docker.swarm.service.name"].as_str()
}
