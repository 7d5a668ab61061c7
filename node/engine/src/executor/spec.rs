//! Builds a container spec from a task order and its image, following Docker's rules.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use oci_spec::image::ImageConfiguration;
use shoal_api::extra_hosts::HOST_GATEWAY;
use shoal_cluster::TaskOrder;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::TaskSpec;
use shoal_cluster::intent::model::service::container::Dns;
use shoal_cluster::plan::names::ZONE;
use shoal_containers::{ContainerSpec, Lease};
use shoal_dns::SHORT_ID_CHARS;
use shoal_images::Image;

use super::files::TaskFiles;
use super::{Executor, health, options, template};
use crate::container::logs::{LogContext, LogOptions};
use crate::container::signal::signal_or_default;
use crate::container::{docker_paths, resolver};

/// The default options in `resolv.conf`. With `ndots:1`, names without a dot are tried in the search domains first.
const OPTIONS: &str = "ndots:1 timeout:2 attempts:3";
/// How long a task of a fenced service keeps running without this daemon. Other nodes wait longer than this
/// ([`shoal_cluster::limits::FENCE`]) before they replace the task.
const LEASE_MS: u64 = 20_000;

/// Returns the container spec for `order`. `dns` is the address of the node's DNS server.
pub(super) fn container(
    executor: &Executor,
    order: &TaskOrder,
    image: &Image,
    layers: Vec<PathBuf>,
    dns: Addresses,
) -> Result<ContainerSpec, String> {
    let mut spec = base(executor, order, &image.config, layers, dns);
    if order.spec.container.host_network {
        use_host_network(&order.spec, &mut spec);
    }
    options::apply(&order.spec, &mut spec, &TaskFiles::directory(executor, order), |number, name| match name {
        Some(name) => executor.volumes.path(name),
        None => executor.volumes.path_of_task(&order.id, number),
    })?;

    docker_paths::substitute(&mut spec, &executor.socket, executor.volumes.directory());
    store_log_context(executor, order, image, &mut spec)?;
    resolve_host_gateway(&mut spec.hosts, dns);
    spec.limits.where_possible = executor.limits_where_possible;
    Ok(spec)
}

/// Stores the tag and the attributes of the container's log lines in its spec.
fn store_log_context(
    executor: &Executor,
    order: &TaskOrder,
    image: &Image,
    spec: &mut ContainerSpec,
) -> Result<(), String> {
    let name = template::task_name(order, executor.template_context(&executor.views.borrow(), order));
    let swarm = [
        ("com.docker.swarm.node.id", executor.node.to_string()),
        ("com.docker.swarm.service.id", order.service.to_string()),
        ("com.docker.swarm.service.name", order.service_name.to_string()),
        ("com.docker.swarm.task", String::new()),
        ("com.docker.swarm.task.id", order.id.to_string()),
        ("com.docker.swarm.task.name", name.clone()),
    ];

    let image_labels = image.config.config().as_ref().and_then(|config| config.labels().clone());
    let mut labels: BTreeMap<String, String> = image_labels.into_iter().flatten().collect();
    labels.extend(order.spec.labels.clone());
    labels.extend(swarm.map(|(key, value)| (key.to_owned(), value)));

    let image_name = order.spec.image.reference.clone();
    let context = LogContext { name, image_name, image_id: image.config_digest.to_string(), ..LogContext::default() };
    context.store(&LogOptions::parse(&order.spec.container)?, &labels, spec)
}

/// Replaces the `host-gateway` placeholder with the node's overlay address.
fn resolve_host_gateway(hosts: &mut [(IpAddr, String)], node: Addresses) {
    for (address, _) in hosts.iter_mut().filter(|(address, _)| *address == HOST_GATEWAY) {
        *address = node.iter().next().unwrap_or(HOST_GATEWAY);
    }
}

/// Replaces the settings that [`base`] has derived from the task's overlay addresses.
fn use_host_network(task: &TaskSpec, spec: &mut ContainerSpec) {
    let host_name = || nix::unistd::gethostname().ok()?.into_string().ok();
    if let Some(name) = task.hostname.clone().or_else(host_name) {
        spec.hostname = name;
    }

    spec.hosts.clear();
    spec.resolv_conf =
        resolver::resolv_conf(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default(), &task.container.dns);
}

fn base(
    executor: &Executor,
    order: &TaskOrder,
    image: &ImageConfiguration,
    layers: Vec<PathBuf>,
    dns: Addresses,
) -> ContainerSpec {
    let config = image.config().clone().unwrap_or_default();
    let spec = &order.spec;
    let id = order.id.to_string();
    let hostname = spec.hostname.clone().unwrap_or_else(|| id[..SHORT_ID_CHARS].to_owned());
    let addresses: Vec<String> =
        order.addresses.iter().filter(|_| !spec.container.host_network).map(|address| address.to_string()).collect();
    let env = [
        ("SHOAL_NODE", executor.node_name.clone()),
        ("SHOAL_SERVICE", order.service_name.to_string()),
        ("SHOAL_TASK", id.clone()),
        ("SHOAL_SLOT", order.slot.to_string()),
        ("SHOAL_ADDRESSES", addresses.join(",")),
    ];
    let env = env.into_iter().map(|(name, value)| format!("{name}={value}"));
    let resources = order.resources.iter();
    let env =
        env.chain(resources.map(|(kind, units)| format!("DOCKER_RESOURCE_{}={units}", kind.to_ascii_uppercase())));

    ContainerSpec {
        labels: spec.labels.clone().into_iter().collect(),
        layers,
        args: command(order, config.entrypoint().as_deref(), config.cmd().as_deref()),
        env: environment(config.env().iter().flatten().cloned().chain(env), &spec.env),
        cwd: spec.workdir.clone().or_else(|| config.working_dir().clone()).unwrap_or_default(),
        user: spec.user.clone().or_else(|| config.user().clone()).unwrap_or_default(),
        resolv_conf: resolv_conf(dns, &spec.container.dns),
        // Scripts expect `hostname -i` to print a single address, so the IPv6 address is listed only without IPv4.
        hosts: order.addresses.iter().take(1).map(|address| (address, hostname.clone())).collect(),
        hostname,
        cgroup_parent: executor.cgroup_parent.clone(),
        lease: order.fenced.then(|| Lease {
            file: executor.lease.clone(),
            timeout_ms: LEASE_MS,
            signal: stop_signal(order),
            grace_ms: spec.stop_grace_ms,
        }),
        id,
        ..ContainerSpec::default()
    }
}

/// Fills in the stop signal and the health check from the image, where the service does not set them.
///
/// Both are stored in the order, because a restarted daemon reads them from there.
pub(super) fn apply_image_defaults(order: &mut TaskOrder, image: &Image) {
    let signal = || image.config.config().as_ref().and_then(|config| config.stop_signal().clone());
    order.spec.stop_signal = order.spec.stop_signal.take().or_else(signal);
    order.spec.health = health::complete(order.spec.health.as_ref(), &image.docker);
}

/// Returns the inherited environment variables, followed by the service's own.
///
/// As in Docker, a name without a value removes the inherited variable.
fn environment(inherited: impl Iterator<Item = String>, own: &[String]) -> Vec<String> {
    let is_kept = |entry: &String| !own.iter().any(|own| entry.split('=').next() == Some(own.as_str()));
    inherited.filter(is_kept).chain(own.iter().filter(|entry| entry.contains('=')).cloned()).collect()
}

/// Returns the command line. A command in the service replaces both the image's entrypoint and its arguments.
fn command(order: &TaskOrder, entrypoint: Option<&[String]>, cmd: Option<&[String]>) -> Vec<String> {
    let spec = &order.spec;
    if !spec.command.is_empty() {
        return [&spec.command[..], &spec.args[..]].concat();
    }

    let args = if spec.args.is_empty() { cmd.unwrap_or_default() } else { &spec.args[..] };
    [entrypoint.unwrap_or_default(), args].concat()
}

/// Returns the container's `resolv.conf`, which points to the node's DNS server.
///
/// The search list starts with the cluster's zone, followed by the service's search domains or else the host's.
fn resolv_conf(server: Addresses, service_dns: &Dns) -> String {
    let server = server.iter().next().map_or_else(String::new, |address| format!("nameserver {address}\n"));
    let domains =
        if service_dns.search.is_empty() { shoal_sys::host::search_domains() } else { service_dns.search.clone() };
    let search = [&[ZONE.to_owned()][..], &domains].concat().join(" ");
    let options = if service_dns.options.is_empty() { OPTIONS.to_owned() } else { service_dns.options.join(" ") };
    format!("{server}search {search}\noptions {options}\n")
}

/// Returns the number of the task's stop signal.
pub(super) fn stop_signal(order: &TaskOrder) -> i32 {
    signal_or_default(order.spec.stop_signal.as_deref())
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;

    #[test]
    fn name_without_value_unsets_variable() {
        let given = ["A=1", "AB=2", "HTTP_PROXY=http://image:1"].map(str::to_owned);
        let own = ["HTTP_PROXY", "A=3", "GONE"].map(str::to_owned);
        assert_eq!(environment(given.into_iter(), &own), ["A=1", "AB=2", "A=3"]);
    }

    #[test]
    fn host_gateway_resolves_to_the_node() {
        let line = |address: &str, name: &str| (address.parse::<IpAddr>().unwrap(), name.to_owned());
        let mut hosts = vec![line("10.64.7.2", "task"), (HOST_GATEWAY, "host.docker.internal".to_owned())];
        resolve_host_gateway(&mut hosts, Addresses { v4: Some(Ipv4Addr::new(10, 64, 7, 1)), v6: Ipv6Addr::LOCALHOST });
        assert_eq!(hosts, [line("10.64.7.2", "task"), line("10.64.7.1", "host.docker.internal")]);
    }
}
