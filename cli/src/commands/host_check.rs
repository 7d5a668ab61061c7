//! The part of `shoal doctor` that checks whether this host can run a node.

use std::process::ExitCode;

use shoal_cluster::opening::Opening;

use super::doctor::DoctorArgs;
use super::output::Output;

#[cfg(not(feature = "node"))]
pub(super) fn run(_: &DoctorArgs, _: Vec<Opening>, _: &mut Output) -> anyhow::Result<ExitCode> {
    anyhow::bail!("this program contains only the client: select a cluster with -H or `shoal context use`")
}

/// Checks a host whose node is not running or is not in a cluster. `published` has the ports of its containers.
#[cfg(feature = "node")]
pub(super) fn run(doctor: &DoctorArgs, published: Vec<Opening>, output: &mut Output) -> anyhow::Result<ExitCode> {
    use std::path::Path;
    use std::process::Command;

    use clap::Parser;
    use shoal_node::{UpArgs, apparmor_advice, check_port, limitations, selinux_advice};
    use shoal_overlay::{HostNetworks, has_nft, outdated_software};

    use crate::demo::preflight;

    // These are the arguments that `shoal up` would get from its defaults and the environment.
    let args = UpArgs::try_parse_from(["shoal"])?;
    let existing_directory = args.data_dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let mut problems = preflight::missing(existing_directory);

    let has_tar = Command::new("tar").arg("--version").output().is_ok();
    for (program, is_installed, package, consequence) in [
        ("nft", has_nft(), "nftables", "outbound access and network isolation are disabled"),
        ("tar", has_tar, "tar", "volumes cannot be exported or moved"),
    ] {
        if !is_installed {
            problems.push(format!("{program}: not found, so {consequence}; install the package {package}"));
        }
    }
    problems.extend(outdated_software());
    problems.extend([selinux_advice, apparmor_advice].iter().filter_map(|advice| advice(Path::new("/"))));
    if let Err(error) = check_port(&args) {
        problems.push(format!("{error:#}"));
    }
    if let Some(overlap) = HostNetworks::read(args.address_pool.unwrap_or_default(), &args.interface).overlap() {
        problems.push(format!("{overlap}: create the cluster with `shoal up --address-pool CIDR`"));
    }
    // Only root can read the rules. Other users have already been told to use sudo.
    if nix::unistd::geteuid().is_root() {
        problems.extend(check_firewall(&args, doctor, published, output)?);
        // A node runs without these features, so they must not stop `shoal node add`.
        for limitation in limitations(existing_directory, args.limits_where_possible) {
            output.warning(limitation);
        }
    }

    if problems.is_empty() {
        output.line("This host has everything that a node needs. Run `shoal up` to create a cluster.")?;
        return Ok(ExitCode::SUCCESS);
    }
    output.lines(&problems)?;
    Ok(ExitCode::FAILURE)
}

/// Returns the problems with other firewalls, after adding the missing rules if that was requested.
#[cfg(feature = "node")]
fn check_firewall(
    args: &shoal_node::UpArgs,
    doctor: &DoctorArgs,
    published: Vec<Opening>,
    output: &mut Output,
) -> anyhow::Result<Vec<String>> {
    use anyhow::Context;
    use shoal_api::firewall::FirewallPorts;
    use shoal_overlay::host_firewall::{Needs, closed_container_ports};

    let mut needs = Needs {
        cluster_port: args.listen.port(),
        published,
        nodes: vec![args.listen.ip()],
        interface: Some(args.interface.clone()),
        ..Default::default()
    };
    if !doctor.fix_firewall {
        return Ok([needs.findings(), closed_container_ports()?].concat());
    }

    let closed = needs.closed().context("cannot read the firewall")?;
    let ports = FirewallPorts { published: needs.published.clone(), closed, error: None };
    needs.approved = doctor.ports.choose(&[("this host".to_owned(), ports)].into(), output)?.approved;

    let mut commands = Vec::new();
    let applied = needs.apply(&mut commands);
    for command in commands {
        output.line(&format!("Ran {command}"))?;
    }
    let notes = match applied {
        Ok(notes) => notes,
        Err(error) => return Ok(vec![format!("cannot change the firewall: {:#}", anyhow::Error::new(error))]),
    };

    let findings = [needs.findings(), closed_container_ports()?].concat();
    for note in notes.iter().filter(|note| !findings.contains(note)) {
        output.line(&format!("Note: {note}"))?;
    }
    Ok(findings)
}
