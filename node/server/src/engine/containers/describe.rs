//! Describes the container of a task, from the details that its node sends and from the views.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use bollard::models::MountPoint;
use shoal_cluster::Views;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::intent::model::service::container::ContainerOptions;
use shoal_cluster::intent::model::service::network::split_port_name;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::view::TaskView;
use shoal_containers::{ContainerSpec, Mount, MountSource, Runtime};
use shoal_engine::container::config::Propagation;
use shoal_engine::container::description::{Description, NetworkSettings, ShownSource, mount_point};
use shoal_engine::container::{Settings, State, Status};
use shoal_engine::executor::{CONTAINERS, settings};
use shoal_engine::tasks::Details;
use shoal_engine::volumes::Volumes;
use shoal_operations::describe::names::image_text;
use shoal_operations::describe::tasks::{labels, spec_of_task};

use super::image_named;
use crate::engine::ContainerAccess;
use crate::lookup;
use crate::networks::attachments;
use crate::swarm::ports;

/// The exit code of a finished task whose real code is unknown.
const KILLED: i32 = 137;

/// `stored` has the container's [stored settings](settings::stored), if there are any.
pub(super) async fn task(
    node: &ContainerAccess,
    views: &Views,
    task: &TaskView,
    details: &Details,
    stored: Option<Settings>,
) -> Description {
    let id = task.report.id.to_string();
    let spec = &details.spec;
    let options = spec_of_task(views, task).map(|spec| &spec.container);
    let mut settings = match stored {
        Some(stored) => stored,
        None => reconstruct(node, views, task, spec).await,
    };
    let network = network(views, task, &settings, details.pid);

    // Lookups and events take these from the views, where they change when the service is removed.
    settings.name = lookup::container_name(views, task);
    settings.config.labels.extend(labels(views, task));

    // The cluster has made these choices, so they are not among the stored settings.
    settings.host.network_mode = network.networks.keys().next().map_or(BUILT_IN, String::as_str).to_owned();
    settings.host.cgroup_parent.clone_from(&spec.cgroup_parent);
    settings.host.tmpfs = Some(tmpfs_targets(spec));
    settings.host.port_bindings.clone_from(&network.ports);
    settings.host.port_bindings.retain(|_, bindings| bindings.is_some());

    let about = &node.cluster.about;
    Description {
        created_ms: created_ms(task, details),
        settings,
        state: state(&task.report, details),
        mounts: spec.mounts.iter().map(|one| mount(one, options)).collect(),
        network,
        is_task: true,
        is_stopping: task.report.state == TaskState::Stopping,
        writable_layer: (task.node == about.id).then(|| Runtime::written(&about.data_dir.join(CONTAINERS), &id)),
        id,
        ..Description::default()
    }
}

pub(super) fn created_ms(task: &TaskView, details: &Details) -> u64 {
    if details.started_at_ms > 0 { details.started_at_ms } else { task.report.since_ms }
}

async fn reconstruct(node: &ContainerAccess, views: &Views, task: &TaskView, spec: &ContainerSpec) -> Settings {
    let requested = spec_of_task(views, task);
    let image = match requested {
        Some(requested) => image_named(node, &image_text(&requested.image)).await,
        None => None,
    };

    settings::reconstruct(spec, requested, image.as_ref())
}

fn state(report: &TaskReport, details: &Details) -> State {
    let mut state = State { started_ms: details.started_at_ms, ..State::default() };
    if let Some(exit) = &details.exit {
        state.record_exit(exit);
    } else if report.state.is_final() {
        state.status = Status::Exited;
        state.exit_code = report.exit_code.unwrap_or(KILLED);
        state.finished_ms = report.since_ms;
    } else if details.pid.is_some() {
        state.status = Status::Running;
        state.pid = details.pid;
    }
    State { health: details.health.clone(), ..state }
}

fn network(views: &Views, task: &TaskView, settings: &Settings, pid: Option<i32>) -> NetworkSettings {
    let mut network = NetworkSettings::new(&task.report.id.to_string(), pid);
    network.networks = attachments::of_container(views, task);
    for port in settings.config.exposed_ports.keys() {
        let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        if let Ok(number) = number.parse::<u16>() {
            network.ports.insert(format!("{number}/{protocol}"), None);
        }
    }

    let on_host = lookup::service_of(views, task).and_then(|service| ports::of_task(views, service)?.ports);
    for port in on_host.into_iter().flatten() {
        let (Some(number), Some(protocol)) = (port.target_port, port.protocol) else { continue };
        let key = format!("{number}/{protocol}");
        network.ports.entry(key.clone()).or_default();
        if let Some(published) = port.published_port {
            let (_, address) = split_port_name(port.name.as_deref().unwrap_or_default());
            network.publish(key, address.unwrap_or(Ipv4Addr::UNSPECIFIED.into()).to_string(), published.to_string());
        }
    }
    network
}

fn tmpfs_targets(spec: &ContainerSpec) -> BTreeMap<String, String> {
    let in_memory = spec.mounts.iter().filter(|mount| matches!(mount.source, MountSource::Tmpfs { .. }));
    in_memory.map(|mount| (mount.target.clone(), String::new())).collect()
}

/// `options` is `None` if the task's revision has left the service's history.
fn mount(mount: &Mount, options: Option<&ContainerOptions>) -> MountPoint {
    let target = &mount.target;
    let is_shared = options.and_then(|options| options.propagation.get(target)).is_some_and(|mode| mode.is_shared());
    let driver =
        options.and_then(|options| options.volume_drivers.get(target)).map_or("local", |driver| driver.plugin());

    let name;
    let source = match &mount.source {
        MountSource::Bind(path) => ShownSource::Bind { path, propagation: Propagation::Rprivate },
        MountSource::BindSlave(path) if is_shared => ShownSource::Bind { path, propagation: Propagation::Rshared },
        MountSource::BindSlave(path) => ShownSource::Bind { path, propagation: Propagation::Rslave },
        MountSource::Volume { directory, .. } => {
            name = Volumes::name_at(directory);
            ShownSource::Volume { path: directory, name: name.as_ref().map(|name| name.as_str()), driver }
        }
        MountSource::Tmpfs { .. } => ShownSource::Tmpfs,
    };

    // As for `--mount`, only `RW` shows whether a mount is read-only. The volumes of an image have no mode.
    let is_requested = options.is_some_and(|options| options.mounts.iter().any(|mount| mount.target == *target));
    let mode = if is_requested && matches!(source, ShownSource::Volume { .. }) { "z" } else { "" };
    mount_point(source, target, mode, mount.readonly)
}
