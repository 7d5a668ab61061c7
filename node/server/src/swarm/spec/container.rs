//! Converts container options between Docker's format and shoal's.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bollard::models::{
    Mount, ResourcesUlimits, TaskSpecContainerSpec, TaskSpecContainerSpecDnsConfig as DnsConfig,
    TaskSpecContainerSpecPrivileges as Privileges, TaskSpecLogDriver as LogDriver,
};
use shoal_api::extra_hosts::parse_address;
use shoal_cluster::intent::model::service::container::{
    ContainerOptions, Dns, ExtraHost, Ulimit, VolumeName, VolumeOptions,
};
use shoal_cluster::intent::model::switch;

use super::accept::{map, texts};
use super::uses::{self, KnownObjects};
use super::{driver, log, mount, profiles, volume_names};
use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

/// The container label that allows set-uid programs to gain privileges. `NoNewPrivileges: false` cannot express this,
/// because Docker clients send that value by default.
pub(super) const NEW_PRIVILEGES: &str = "shoal.new-privileges";

/// Converts a container's options. Labels that stand for an option are removed from `spec`.
pub(super) fn options(
    known: &KnownObjects,
    spec: &mut TaskSpecContainerSpec,
    log_driver: Option<LogDriver>,
) -> Result<ContainerOptions, AcceptError> {
    let privileges = spec.privileges.take().unwrap_or_default();
    let new_privileges = new_privileges(spec, &privileges)?;
    let apparmor = profiles::apparmor(spec, &privileges)?;
    let files = uses::files(known, spec)?;
    let templated_files = files.iter().map(|file| file.id).filter(|id| known.templates.contains(id)).collect();
    let (log, log_driver) = log::accept(log_driver)?;
    let mounts = spec.mounts.take().unwrap_or_default();
    let volume_options = volume_options(&mounts)?;
    let volume_drivers = driver::drivers(&mounts)?;
    let propagation = driver::propagation(&mounts);
    let subpaths = mount::subpaths(&mounts);
    let tmpfs_owners = mount::tmpfs_owners(&mounts)?;
    let mounts = mounts.into_iter().map(mount::accept);

    Ok(ContainerOptions {
        groups: texts("ContainerSpec.Groups", spec.groups.take())?,
        init: spec.init.unwrap_or_default(),
        tty: spec.tty.unwrap_or_default(),
        open_stdin: spec.open_stdin.unwrap_or_default(),
        mounts: mounts.collect::<Result<_, _>>()?,
        files,
        hosts: spec.hosts.iter().flatten().map(|line| host(line)).collect::<Result<_, _>>()?,
        dns: spec.dns_config.take().map_or(Ok(Dns::default()), dns)?,
        capabilities_added: texts("ContainerSpec.CapabilityAdd", spec.capability_add.take())?,
        capabilities_dropped: texts("ContainerSpec.CapabilityDrop", spec.capability_drop.take())?,
        ulimits: spec.ulimits.take().unwrap_or_default().into_iter().map(ulimit).collect(),
        sysctls: map("ContainerSpec.Sysctls", spec.sysctls.take())?,
        new_privileges,
        unfiltered: profiles::is_unfiltered(&privileges),
        log,
        host_network: false,
        generic_resources: BTreeMap::new(),
        volume_options,
        volume_templates: BTreeMap::new(),
        volume_drivers,
        propagation,
        subpaths,
        oom_score_adj: spec.oom_score_adj.unwrap_or_default(),
        seccomp_profile: profiles::seccomp(&privileges)?,
        apparmor,
        log_driver,
        templated_files,
        pins: Vec::new(),
        architecture: None,
        tmpfs_owners,
    })
}

/// Collects the mount options of network shares. A share that is mounted twice must have the same options each time.
fn volume_options(mounts: &[Mount]) -> Result<BTreeMap<VolumeName, VolumeOptions>, AcceptError> {
    let mut all = BTreeMap::new();
    for mount in mounts {
        let Some((name, options)) = mount::volume_options(mount)? else { continue };
        if let Some(other) = all.insert(name.clone(), options.clone()).filter(|other| *other != options) {
            let reason = format!("the volume {name} is mounted from {:?} and from {:?}", other.device, options.device);
            return Err(AcceptError::Invalid { field: "DriverConfig.Options", reason });
        }
    }

    Ok(all)
}

fn new_privileges(spec: &mut TaskSpecContainerSpec, privileges: &Privileges) -> Result<bool, AcceptError> {
    let label = spec.labels.as_mut().and_then(|labels| labels.remove(NEW_PRIVILEGES));
    let is_on = switch::is_on(label.as_ref());
    if is_on && privileges.no_new_privileges == Some(true) {
        let reason = "the label shoal.new-privileges=true contradicts Privileges.NoNewPrivileges".to_owned();
        return Err(AcceptError::Invalid { field: "ContainerSpec.Labels", reason });
    }
    Ok(is_on)
}

/// Parses a hosts entry of the form `ADDRESS NAME…`.
fn host(line: &str) -> Result<ExtraHost, AcceptError> {
    let mut words = line.split_whitespace();
    let address = words.next().unwrap_or_default();
    let invalid = |reason| AcceptError::Invalid { field: "ContainerSpec.Hosts", reason };
    let address = parse_address(&abbreviate(address)).map_err(invalid)?;
    Ok(ExtraHost { address, names: words.map(str::to_owned).collect() })
}

fn dns(config: DnsConfig) -> Result<Dns, AcceptError> {
    let address = |text: &String| {
        let reason = || format!("{:?} is not an IP address", abbreviate(text));
        text.parse().map_err(|_| AcceptError::Invalid { field: "DNSConfig.Nameservers", reason: reason() })
    };

    Ok(Dns {
        nameservers: config.nameservers.iter().flatten().map(address).collect::<Result<_, _>>()?,
        search: texts("DNSConfig.Search", config.search)?,
        options: texts("DNSConfig.Options", config.options)?,
    })
}

fn ulimit(given: ResourcesUlimits) -> Ulimit {
    Ulimit {
        name: given.name.unwrap_or_default().to_ascii_lowercase(),
        soft: given.soft.unwrap_or_default(),
        hard: given.hard.unwrap_or_default(),
    }
}

/// Writes a container's options, except for the log options, into Docker's spec.
pub(super) fn show(options: &ContainerOptions, shown: &mut TaskSpecContainerSpec) {
    let list = |items: &[String]| (!items.is_empty()).then(|| items.to_vec());
    let host = |host: &ExtraHost| format!("{} {}", host.address, host.names.join(" "));
    let hosts: Vec<String> = options.hosts.iter().map(host).collect();
    let mut mounts: Vec<_> =
        options.mounts.iter().map(|mount| driver::show(options, mount::show(mount, &options.volume_options))).collect();
    mount::show_subpaths(&mut mounts, &options.subpaths);
    mount::show_tmpfs_owners(&mut mounts, &options.tmpfs_owners);
    volume_names::restore(&mut mounts, &options.volume_templates);
    let ulimits: Vec<_> = options.ulimits.iter().map(show_ulimit).collect();

    shown.groups = list(&options.groups);
    shown.init = options.init.then_some(true);
    shown.tty = options.tty.then_some(true);
    shown.open_stdin = options.open_stdin.then_some(true);
    shown.mounts = (!mounts.is_empty()).then_some(mounts);
    shown.hosts = list(&hosts);
    shown.dns_config = show_dns(&options.dns);
    uses::show_files(&options.files, shown);
    shown.capability_add = list(&options.capabilities_added);
    shown.capability_drop = list(&options.capabilities_dropped);
    shown.ulimits = (!ulimits.is_empty()).then_some(ulimits);

    let sysctls = options.sysctls.iter().map(|(key, value)| (key.clone(), value.clone()));
    shown.sysctls = (!options.sysctls.is_empty()).then(|| sysctls.collect());
    shown.oom_score_adj = (options.oom_score_adj != 0).then_some(options.oom_score_adj);
    shown.privileges = Some(Privileges { no_new_privileges: Some(!options.new_privileges), ..Privileges::default() });
    profiles::show(options, shown);

    if options.new_privileges {
        shown.labels.get_or_insert_default().insert(NEW_PRIVILEGES.to_owned(), true.to_string());
    }
}

fn show_dns(dns: &Dns) -> Option<DnsConfig> {
    let list = |items: Vec<String>| (!items.is_empty()).then_some(items);
    let config = DnsConfig {
        nameservers: list(dns.nameservers.iter().map(IpAddr::to_string).collect()),
        search: list(dns.search.clone()),
        options: list(dns.options.clone()),
    };
    (config != DnsConfig::default()).then_some(config)
}

fn show_ulimit(ulimit: &Ulimit) -> ResourcesUlimits {
    ResourcesUlimits { name: Some(ulimit.name.clone()), soft: Some(ulimit.soft), hard: Some(ulimit.hard) }
}
