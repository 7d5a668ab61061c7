//! `shoal doctor`: a line for each thing that is missing on this host, or that a node finds wrong. Fails if there is
//! any.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, ExitCode};

use clap::Parser;
use shoal_node::{UpArgs, apparmor_advice, check_port, selinux_advice};
use shoal_overlay::HostNetworks;

use super::output::Output;
use crate::client::Client;
use crate::demo::preflight;

/// Looks at a host whose node does not run, or is in no shoal.
pub(super) fn before_up(output: &mut Output) -> anyhow::Result<ExitCode> {
    // What `shoal up` would be given by its defaults and variables.
    let args = UpArgs::try_parse_from(["shoal"])?;
    let mut missing =
        preflight::missing(args.data_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new(".")));
    for (program, package, what) in [
        ("nft", "nftables", "tasks have no way out and are not parted"),
        ("tar", "tar", "volumes cannot be exported or moved"),
    ] {
        if Command::new(program).arg("--version").output().is_err() {
            missing.push(format!("{program}: without it {what}; install the package {package}"));
        }
    }
    missing.extend([selinux_advice, apparmor_advice].iter().filter_map(|advice| advice(Path::new("/"))));
    missing.extend(check_port(&args).err().map(|why| format!("{why:#}")));
    let overlap = HostNetworks::read(args.address_pool.unwrap_or_default(), &args.interface).overlap();
    missing.extend(overlap.map(|overlap| format!("{overlap}: found the shoal with --address-pool CIDR")));
    missing.iter().try_for_each(|line| output.line(line))?;
    if missing.is_empty() {
        output.line("This host has all that a node needs: `shoal up` founds a shoal.")?;
    }
    Ok(if missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub(super) async fn run(client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    if client.is_waiting().await? {
        return before_up(output);
    }
    let nodes: BTreeMap<String, Vec<String>> = client.ask("/shoal/doctor").await?;
    for (node, findings) in &nodes {
        if findings.is_empty() {
            output.line(&format!("{node}: ok, short and long packets get to every node that is up, and back"))?;
        }
        for finding in findings {
            output.line(&format!("{node}: {}", finding.replace(char::is_control, " ")))?;
        }
    }
    Ok(if nodes.values().all(Vec::is_empty) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
