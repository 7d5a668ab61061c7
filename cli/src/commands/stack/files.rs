//! Compose files: how they are read, and `shoal stack config`, which asks no node and changes nothing.

use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use bollard::models::ServiceSpec;
use clap::Args;
use serde_json::json;
use shoal_node::check_alone;

use super::name::StackName;
use crate::commands::input;
use crate::commands::output::Output;
use crate::compose::{self, FILE_BYTES_MAX, Network, SecretOrConfig, Stack, Surroundings};

/// Which Compose files to check.
#[derive(Debug, Args)]
pub struct ConfigArgs {
    /// Compose file, `-` for standard input; later files override earlier ones (repeat for several).
    #[arg(short = 'c', long = "compose-file", value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The stack's name, which prefixes the names of everything in it.
    #[arg(default_value = "stack")]
    stack: StackName,
}

pub(super) fn config(args: &ConfigArgs) -> anyhow::Result<ExitCode> {
    let stack = read(&args.files, args.stack.as_str())?;
    let mut output = Output::new();
    stack.warnings.iter().for_each(|warning| output.note(&format!("warning: {warning}")));
    output.json(&shown(&stack))?;
    Ok(ExitCode::SUCCESS)
}

/// Reads Compose files with the variables of this process; the files that they name are looked for beside the first.
/// Services are checked as a node would.
pub(super) fn read(files: &[PathBuf], stack: &str) -> anyhow::Result<Stack> {
    read_with(files, stack, &|spec| check_alone(spec).map_err(|why| why.to_string()))
}

/// Reads them with another check of services.
pub(in crate::commands) fn read_with(
    files: &[PathBuf],
    stack: &str,
    check: &dyn Fn(&ServiceSpec) -> Result<(), String>,
) -> anyhow::Result<Stack> {
    let texts = files.iter().map(|path| input::text(path, FILE_BYTES_MAX)).collect::<anyhow::Result<Vec<_>>>()?;
    let folder = files.first().and_then(|path| path.parent()).unwrap_or(Path::new(""));
    let absolute = std::path::absolute(folder.join("."))?;
    let surroundings = Surroundings {
        stack,
        check,
        folder: &absolute,
        variables: &|name| std::env::var(name).ok(),
        read: &|path, bytes_max| {
            let bytes = input::limited(std::fs::File::open(folder.join(path))?, bytes_max)?;
            bytes.ok_or_else(|| io::Error::other(format!("it has more than {bytes_max} bytes")))
        },
    };
    let names: Vec<String> = files.iter().map(|path| path.display().to_string()).collect();
    compose::read(&texts, &surroundings).with_context(|| names.join(", "))
}

/// Returns a stack as JSON; of secrets and configs no byte is shown.
fn shown(stack: &Stack) -> serde_json::Value {
    let blob =
        |blob: &SecretOrConfig| json!({ "Name": blob.name, "Labels": blob.labels, "External": blob.data.is_none() });
    let network = |network: &Network| {
        json!({
            "Name": network.name,
            "Labels": network.labels,
            "External": network.external,
            "Attachable": network.attachable,
            "Internal": network.internal,
        })
    };
    json!({
        "Services": stack.services,
        "Networks": stack.networks.iter().map(network).collect::<Vec<_>>(),
        "Secrets": stack.secrets.iter().map(blob).collect::<Vec<_>>(),
        "Configs": stack.configs.iter().map(blob).collect::<Vec<_>>(),
    })
}
