//! Resolves a task's settings, and builds its container spec with the cluster's network, volumes and lease.

use std::net::IpAddr;
use std::path::PathBuf;

use shoal_api::devices::DeviceRequest;
use shoal_api::extra_hosts::HOST_GATEWAY;
use shoal_cluster::TaskOrder;
use shoal_cluster::address::Addresses;
use shoal_cluster::intent::model::service::container::Dns;
use shoal_cluster::intent::model::service::devices::{DeviceName, GPU};
use shoal_cluster::intent::model::service::generic::Supply;
use shoal_cluster::intent::model::service::runtime::AppArmor;
use shoal_cluster::plan::names::ZONE;
use shoal_containers::{self as runtime, ContainerSpec, Lease};
use shoal_images::Image;

use super::files::TaskFiles;
use super::settings::{self, SwarmLabels};
use super::{Executor, health, logs, options, socket, template, volumes};
use crate::container::config::default_hostname;
use crate::container::signal::signal_or_default;
use crate::container::spec::Defaults;
use crate::container::{Settings, docker_paths, non_empty, resolver};
use crate::volumes::anonymous::recovery::SlotMount;

/// The default options in `resolv.conf`. With `ndots:1`, names without a dot are tried in the search domains first.
const OPTIONS: &str = "ndots:1 timeout:2 attempts:3";
/// How long a task of a fenced service keeps running without this daemon. Other nodes wait longer than this
/// ([`shoal_cluster::limits::FENCE`]) before they replace the task.
const LEASE_MS: u64 = 20_000;

/// Returns the settings of a task whose templates have been expanded.
///
/// The image's stop signal, health check and volumes are also added to the order, where a later daemon finds them.
pub(super) fn resolve(
    executor: &Executor,
    order: &mut TaskOrder,
    image: &Image,
    layers: &[PathBuf],
) -> Result<Settings, String> {
    let mut settings = settings::requested(&order.spec);
    settings.name = template::task_name(order, executor.template_context(&executor.views.borrow(), order));
    settings.image_id = image.config_digest.to_string();
    settings.host.device_requests = device_requests(order);

    let config = &mut settings.config;
    let labels = SwarmLabels {
        node: executor.node,
        service: order.service,
        service_name: order.service_name.to_string(),
        task: order.id,
        task_name: settings.name.clone(),
    };
    labels.add_to(&mut config.labels);
    if config.hostname.is_empty() {
        config.hostname = default_hostname(&order.id.to_string(), &settings.host);
    }
    config.merge_environment(&task_variables(executor, order));
    config.merge_image(image);

    order.spec.stop_signal = non_empty(&config.stop_signal).map(str::to_owned);
    order.spec.health = health::resolve(order.spec.health.as_ref(), config);
    volumes::add_from_image(&mut order.spec.container, &config.volumes, layers)?;
    Ok(settings)
}

/// Returns the request for the CDI devices that a task shares, and for those among its generic resources.
fn device_requests(order: &TaskOrder) -> Option<Vec<DeviceRequest>> {
    let mut names = order.spec.shared_devices();
    for supply in order.resources.values() {
        if let Supply::Named(units) = supply {
            names.extend(units.iter().filter_map(|unit| DeviceName::parse(unit)));
        }
    }

    let mut requests = Vec::new();
    if let Some(vendor) = order.spec.gpu_vendor() {
        let gpus: Vec<DeviceName> = names.extract_if(.., |name| name.kind == GPU).collect();
        if !gpus.is_empty() {
            requests.push(DeviceRequest { driver: vendor.to_owned(), ..DeviceRequest::named(gpus) });
        }
    }
    if !names.is_empty() {
        requests.push(DeviceRequest::named(names));
    }
    (!requests.is_empty()).then_some(requests)
}

/// Returns the variables that describe a task to its own processes.
fn task_variables(executor: &Executor, order: &TaskOrder) -> Vec<String> {
    let mut addresses = Vec::new();
    if !order.spec.container.host_network {
        addresses.extend(order.addresses.iter().map(|address| address.to_string()));
    }

    let mut variables = vec![
        format!("SHOAL_NODE={}", executor.node_name),
        format!("SHOAL_SERVICE={}", order.service_name),
        format!("SHOAL_TASK={}", order.id),
        format!("SHOAL_SLOT={}", order.slot),
        format!("SHOAL_ADDRESSES={}", addresses.join(",")),
    ];
    for (kind, units) in &order.resources {
        variables.push(format!("DOCKER_RESOURCE_{}={units}", kind.to_ascii_uppercase()));
    }
    variables
}

/// Returns the container spec for `order`. `dns` is the address of the node's DNS server.
pub(super) fn container(
    executor: &Executor,
    order: &TaskOrder,
    settings: &Settings,
    layers: Vec<PathBuf>,
    dns: Addresses,
    of_slot: &[SlotMount],
) -> Result<ContainerSpec, String> {
    let task = &order.spec;
    let has_default_profile = task.container.apparmor == Some(AppArmor::Default);
    let defaults = Defaults {
        cgroup_parent: &executor.cgroup_parent,
        limits_where_possible: executor.limits_where_possible,
        apparmor: if has_default_profile { runtime::AppArmor::BuiltIn } else { runtime::AppArmor::Inherited },
    };

    let mut spec = settings.spec(&order.id.to_string(), &defaults).map_err(|error| error.to_string())?;
    spec.layers = layers;
    let reserved = executor.views.borrow().service(&order.service).map(|service| service.spec.reserved.memory_bytes);
    spec.oom_score_adj = runtime::reserve::oom_score(spec.oom_score_adj, reserved.unwrap_or(0));
    if logs::has_default_limits(order) {
        spec.log = executor.log_archive.task_limits();
    }
    spec.labels.clone_from(&task.labels);
    spec.lease = order.fenced.then(|| Lease {
        file: executor.lease.clone(),
        timeout_ms: LEASE_MS,
        signal: stop_signal(order),
        grace_ms: task.stop_grace_ms,
    });

    if spec.host_network {
        let of_host = std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
        spec.resolv_conf = resolver::resolv_conf(&of_host, &task.container.dns);
    } else {
        spec.resolv_conf = resolv_conf(dns, &task.container.dns);
        // Scripts expect `hostname -i` to print a single address, so the IPv6 address is listed only without IPv4.
        spec.hosts.extend(order.addresses.iter().next().map(|address| (address, spec.hostname.clone())));
    }

    options::apply(task, &mut spec, &TaskFiles::directory(executor, order), |number, name| match name {
        Some(name) => executor.volumes.path(name),
        None => match of_slot.iter().find(|mount| mount.number == number) {
            Some(mount) => executor.volumes.path(mount.name.as_str()),
            None => executor.volumes.path_of_task(&order.id, number),
        },
    })?;
    socket::mount_read_only(order, &mut spec, &executor.socket);
    docker_paths::substitute(&mut spec, &executor.socket, executor.volumes.directory());
    resolve_host_gateway(&mut spec.hosts, dns);

    settings.store_log_context(&mut spec)?;
    settings::store(settings, &mut spec);
    Ok(spec)
}

/// Replaces the `host-gateway` placeholder with the node's overlay address.
fn resolve_host_gateway(hosts: &mut [(IpAddr, String)], node: Addresses) {
    for (address, _) in hosts.iter_mut().filter(|(address, _)| *address == HOST_GATEWAY) {
        *address = node.iter().next().unwrap_or(HOST_GATEWAY);
    }
}

/// Returns the container's `resolv.conf`, which points to the node's DNS server.
///
/// The search list starts with the cluster's zone, followed by the service's search domains or else the host's.
fn resolv_conf(server: Addresses, service_dns: &Dns) -> String {
    let server = server.iter().next().map_or_default(|address| format!("nameserver {address}\n"));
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
    fn task_outwaits_a_silent_upstream() {
        let seconds = OPTIONS.split(' ').find_map(|option| option.strip_prefix("timeout:")).unwrap();
        let patience_ms = seconds.parse::<u128>().unwrap() * 1_000;
        assert!(shoal_dns::DnsConfig::default().forward_timeout.as_millis() + 500 <= patience_ms);
    }

    #[test]
    fn host_gateway_resolves_to_the_node() {
        let line = |address: &str, name: &str| (address.parse::<IpAddr>().unwrap(), name.to_owned());
        let mut hosts = vec![line("10.64.7.2", "task"), (HOST_GATEWAY, "host.docker.internal".to_owned())];
        resolve_host_gateway(&mut hosts, Addresses { v4: Some(Ipv4Addr::new(10, 64, 7, 1)), v6: Ipv6Addr::LOCALHOST });
        assert_eq!(hosts, [line("10.64.7.2", "task"), line("10.64.7.1", "host.docker.internal")]);
    }
}
