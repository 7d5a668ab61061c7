//! `shoal info` describes a node, with the field names of `docker info`.

use std::process::ExitCode;

use clap::Args;
use serde_json::Value;
use shoal_api::units::memory_size;
use shoal_client::Client;

use super::format;
use super::output::Output;

/// The heading of each line, and the JSON pointer to its value.
const LINES: &[(&str, &str)] = &[
    ("Name", "/Name"),
    ("Containers", "/Containers"),
    (" Running", "/ContainersRunning"),
    (" Paused", "/ContainersPaused"),
    (" Stopped", "/ContainersStopped"),
    ("Images", "/Images"),
    ("Server Version", "/ServerVersion"),
    ("Storage Driver", "/Driver"),
    ("Logging Driver", "/LoggingDriver"),
    ("Cgroup Version", "/CgroupVersion"),
    ("Swarm", "/Swarm/LocalNodeState"),
    (" NodeID", "/Swarm/NodeID"),
    (" Is Manager", "/Swarm/ControlAvailable"),
    (" Managers", "/Swarm/Managers"),
    (" Nodes", "/Swarm/Nodes"),
    (" Node Address", "/Swarm/NodeAddr"),
    ("Kernel Version", "/KernelVersion"),
    ("Operating System", "/OperatingSystem"),
    ("Architecture", "/Architecture"),
    ("Data Directory", "/DockerRootDir"),
    ("CPUs", "/NCPU"),
];

#[derive(Debug, Args)]
pub struct InfoArgs {
    /// Format the output: 'json' for all fields, or a Go template such as '{{.Swarm.NodeID}}'.
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

pub(super) async fn run(args: &InfoArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let info = client.info_json().await?;
    if let Some(template) = &args.format {
        format::each(template, &[info], output)?;
        return Ok(ExitCode::SUCCESS);
    }

    for (heading, pointer) in LINES {
        match info.pointer(pointer) {
            Some(Value::String(text)) if !text.is_empty() => output.line(&format!("{heading}: {text}"))?,
            Some(value @ (Value::Number(_) | Value::Bool(_))) => output.line(&format!("{heading}: {value}"))?,
            _ => {}
        }
    }
    if let Some(bytes) = info["MemTotal"].as_u64() {
        output.line(&format!("Total Memory: {}", memory_size(bytes)))?;
    }

    for warning in info["Warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        output.note(warning);
    }
    Ok(ExitCode::SUCCESS)
}
