//! Warns when two tasks of a service can write to the same data.

use std::path::Path;

use shoal_cluster::intent::model::constraint::Attribute;
use shoal_cluster::intent::model::service::container::{Mount, MountSource};
use shoal_cluster::intent::model::service::writers::VOLATILE;
use shoal_cluster::intent::model::service::{Mode, PARTITION_LABEL, ServiceSpec};

/// Host directories whose data lasts, but belongs to the machine and not to an application.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/etc", "/tmp", "/var/lib/docker", "/var/log"];

/// A situation in which two tasks write to the same data, with the volume or the host path.
#[derive(Debug, PartialEq, Eq)]
enum Overlap {
    /// Several replicas mount the same volume.
    Replicas(String),
    /// An update starts the new task next to the old task.
    StartFirst(String),
    /// The host path may be on a shared file system.
    Bind(String),
}

/// Returns a warning if a new spec allows two writers. An update gets the warning only if `previous` did not.
pub(crate) fn warning(spec: &ServiceSpec, previous: Option<&ServiceSpec>) -> Option<String> {
    let overlap = overlap(spec)?;
    if previous.and_then(self::overlap).as_ref() == Some(&overlap) {
        return None;
    }

    let name = &spec.name;
    let remedy = format!("set the service label {PARTITION_LABEL}=fenced to prevent this, or =available to accept it");
    Some(match overlap {
        Overlap::Replicas(volume) => format!(
            "all replicas of {name} write to volume {volume}: if each replica needs its own data, name the volume \
             {volume}-{{{{.Task.Slot}}}}"
        ),
        Overlap::StartFirst(volume) => format!(
            "during an update, two tasks of {name} write to volume {volume}: use the update order stop-first if the \
             application does not support this"
        ),
        Overlap::Bind(path) => format!(
            "if {path} is on a shared file system, two tasks of {name} can write to it when a node is unreachable or \
             its daemon is killed: {remedy}"
        ),
    })
}

/// Returns a warning if an update asks for a lease, but replaces no task. A task gets its lease only when it starts.
pub(crate) fn missing_lease(spec: &ServiceSpec, previous: &ServiceSpec) -> Option<String> {
    let gains_lease = spec.has_lease(&spec.task) && !previous.has_lease(&previous.task);
    let name = &spec.name;
    (gains_lease && spec.task == previous.task && !spec.mode.is_job()).then(|| {
        format!(
            "the running tasks of {name} can still run twice if their daemon is killed: to protect them, run \
             `shoal service restart {name}`"
        )
    })
}

/// Returns the most likely way in which two tasks of the service write to the same data.
fn overlap(spec: &ServiceSpec) -> Option<Overlap> {
    if spec.mode.is_global() {
        return None;
    }

    let writable = || spec.task.container.mounts.iter().filter(|mount| !mount.read_only);
    let is_replicated = spec.mode == Mode::Replicated;
    let has_replicas = is_replicated && spec.replicas > 1;
    let volume_name = |mount: &Mount| volume_name(spec, mount);
    if has_replicas && let Some(volume) = writable().filter_map(volume_name).find(|name| !is_per_slot(name)) {
        return Some(Overlap::Replicas(volume));
    }
    if !spec.stops_first() {
        return writable().find_map(volume_name).filter(|_| is_replicated).map(Overlap::StartFirst);
    }

    if spec.labels.contains_key(PARTITION_LABEL) || is_tied_to_one_node(spec) || spec.has_lease(&spec.task) {
        return None;
    }

    // A local volume keeps the service on one node. Replicas that bind the same path already expect other writers.
    let has_local_volume = spec.task.container.volumes_of_slot(1).next().is_some();
    writable().find_map(data_path).filter(|_| is_replicated && !has_replicas && !has_local_volume).map(Overlap::Bind)
}

/// Returns the name of a mount's volume, or its template if tasks get different volumes.
fn volume_name(spec: &ServiceSpec, mount: &Mount) -> Option<String> {
    let MountSource::Volume { name: Some(name), .. } = &mount.source else { return None };
    let template = spec.task.container.varying_template(name);
    Some(template.map_or_else(|| name.to_string(), |template| template.written.clone()))
}

fn is_per_slot(volume: &str) -> bool {
    volume.contains(".Task.")
}

/// Returns the source of a bind mount that may hold application data.
fn data_path(mount: &Mount) -> Option<String> {
    let path = mount.written_path()?;
    let is_system = VOLATILE.iter().chain(&SYSTEM_DIRECTORIES).any(|directory| Path::new(path).starts_with(directory));
    (!is_system && path != "/").then(|| path.to_owned())
}

fn is_tied_to_one_node(spec: &ServiceSpec) -> bool {
    let mut constraints = spec.placement.constraints.iter();
    constraints
        .any(|constraint| constraint.equal && matches!(constraint.attribute, Attribute::Id | Attribute::Hostname))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::swarm::spec::tests::accepted;

    /// Returns the spec of a service with one mount. `fields` are added to the top level of the spec.
    fn service(mount: &Value, fields: Value) -> ServiceSpec {
        let mut spec = json!({"Name": "db", "TaskTemplate": {"ContainerSpec": {"Image": "db:1", "Mounts": [mount]}}});
        for (key, value) in fields.as_object().unwrap() {
            spec[key] = value.clone();
        }
        accepted(spec).unwrap()
    }

    fn volume(name: &str) -> Value {
        json!({"Type": "volume", "Source": name, "Target": "/data"})
    }

    fn bind(path: &str) -> Value {
        json!({"Type": "bind", "Source": path, "Target": "/data"})
    }

    fn share() -> Value {
        let mut share = volume("data");
        let options = json!({"type": "nfs", "device": ":/data", "o": "addr=192.0.2.1"});
        share["VolumeOptions"] = json!({"DriverConfig": {"Name": "local", "Options": options}});
        share
    }

    #[test]
    fn possible_overlaps_are_found() {
        let three = || json!({"Mode": {"Replicated": {"Replicas": 3}}});
        let start_first = json!({"UpdateConfig": {"Order": "start-first"}});
        let partition = |value: &str| json!({"Labels": {"shoal.partition": value}});
        let mut read_only = share();
        read_only["ReadOnly"] = json!(true);

        let cases = [
            (volume("data"), json!({}), None),
            (volume("data"), three(), Some(Overlap::Replicas("data".into()))),
            (volume("data-{{.Task.Slot}}"), three(), None),
            (volume("data"), start_first, Some(Overlap::StartFirst("data".into()))),
            (share(), json!({}), None),
            (share(), partition("fenced"), None),
            (share(), partition("available"), None),
            (share(), json!({"Mode": {"Global": {}}}), None),
            (read_only, three(), None),
            (bind("/mnt/db"), json!({}), Some(Overlap::Bind("/mnt/db".into()))),
            (bind("/mnt/db"), three(), None),
            (bind("/var/run/docker.sock"), json!({}), None),
        ];
        for (mount, fields, expected) in cases {
            assert_eq!(overlap(&service(&mount, fields.clone())), expected, "{mount} {fields}");
        }
    }

    #[test]
    fn update_warns_only_about_a_new_overlap() {
        let local = service(&volume("data"), json!({}));
        let shared = service(&bind("/mnt/db"), json!({}));

        assert!(warning(&shared, None).is_some_and(|warning| warning.contains("shoal.partition=fenced")));
        assert!(warning(&shared, Some(&local)).is_some());
        assert_eq!(warning(&shared, Some(&shared)), None);
    }

    #[test]
    fn fencing_warns_unless_the_tasks_are_replaced_or_have_a_lease() {
        let plain = |mount: &Value| service(mount, json!({}));
        let fenced = |mount: &Value| service(mount, json!({"Labels": {"shoal.partition": "fenced"}}));
        let data = bind("/mnt/db");

        assert!(missing_lease(&fenced(&data), &plain(&data)).unwrap().contains("shoal service restart db"));
        assert_eq!(missing_lease(&fenced(&data), &fenced(&data)), None);
        assert_eq!(missing_lease(&fenced(&data), &plain(&bind("/mnt/old"))), None);
        assert_eq!(missing_lease(&fenced(&share()), &plain(&share())), None);
    }
}
