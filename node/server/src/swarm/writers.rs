//! Keeps updates from running two tasks of a service on the same data.

use shoal_cluster::intent::model::claims::Claims;
use shoal_cluster::intent::model::service::mounts::MountClass;
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::intent::model::service::{Mode, ServiceSpec};
use shoal_cluster::intent::model::update::UpdateOrder;

use crate::http::error::ApiError;

/// Returns an error if the updates or rollbacks of a spec would have two writers, unless `previous` has them too.
pub(crate) fn check_overlap(spec: &ServiceSpec, previous: Option<&ServiceSpec>) -> Result<(), ApiError> {
    let Some(data) = overlap(spec) else { return Ok(()) };
    if previous.and_then(overlap).as_ref() == Some(&data) {
        return Ok(());
    }

    Err(ApiError::Conflict(format!(
        "with the order start-first, two tasks of {} would write to {data}, which corrupts a database: use the order \
         stop-first for updates and rollbacks. If they can share it, add the service label \
         {WRITERS_LABEL}={MANY_WRITERS}",
        spec.name
    )))
}

/// Returns a warning if an update asks for a lease, but replaces no task. A task gets its lease only when it starts.
pub(crate) fn missing_lease(spec: &ServiceSpec, previous: &ServiceSpec, claims: Claims<'_>) -> Option<String> {
    let gains_lease = spec.has_lease(&spec.task, claims) && !previous.has_lease(&previous.task, claims);
    let name = &spec.name;
    (gains_lease && spec.task == previous.task && !spec.mode.is_job()).then(|| {
        format!(
            "the running tasks of {name} can still run twice if their daemon is killed: to protect them, run \
             `shoal service restart {name}`"
        )
    })
}

/// Names a volume or a host path that has one writer, except while an update starts a task next to the old task.
fn overlap(spec: &ServiceSpec) -> Option<String> {
    let stops_first = spec.stops_first() && spec.rollback.order == UpdateOrder::StopFirst;
    if spec.mode != Mode::Replicated || stops_first || spec.allows_many_writers() {
        return None;
    }

    let container = &spec.task.container;
    container.classified().filter(|(mount, _)| mount.keeps_writes()).find_map(|(_, class)| match class {
        MountClass::HostPath(path) => Some(format!("host path {path}")),
        MountClass::Volume(name) | MountClass::Share(name) => match container.varying_template(name) {
            Some(template) => Some(format!("volume {}", template.written)),
            // Several replicas write to this volume all the time.
            None if spec.replicas > 1 => None,
            None => Some(format!("volume {name}")),
        },
        MountClass::NotData | MountClass::HostObject | MountClass::HostFiles(_) | MountClass::Anonymous => None,
    })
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
    fn only_start_first_updates_overlap() {
        let start_first = || json!({"UpdateConfig": {"Order": "start-first"}});
        let three = || json!({"UpdateConfig": {"Order": "start-first"}, "Mode": {"Replicated": {"Replicas": 3}}});
        let many = json!({"UpdateConfig": {"Order": "start-first"}, "Labels": {"shoal.writers": "many"}});
        let mut read_only = share();
        read_only["ReadOnly"] = json!(true);

        let cases = [
            (volume("data"), json!({}), None),
            (volume("data"), start_first(), Some("volume data")),
            (volume("data"), json!({"RollbackConfig": {"Order": "start-first"}}), Some("volume data")),
            (volume("data"), many, None),
            (volume("data-{{.Task.Slot}}"), three(), Some("volume data-{{.Task.Slot}}")),
            (share(), start_first(), Some("volume data")),
            (share(), three(), None),
            (read_only, start_first(), None),
            (bind("/mnt/db"), json!({}), None),
            (bind("/mnt/db"), start_first(), Some("host path /mnt/db")),
            (bind("/var/run/docker.sock"), start_first(), None),
        ];
        for (mount, fields, expected) in cases {
            assert_eq!(overlap(&service(&mount, fields.clone())).as_deref(), expected, "{mount} {fields}");
        }
    }

    #[test]
    fn only_a_new_overlap_is_an_error() {
        let stop_first = service(&volume("data"), json!({}));
        let start_first = service(&volume("data"), json!({"UpdateConfig": {"Order": "start-first"}}));

        assert!(check_overlap(&start_first, None).unwrap_err().to_string().contains("stop-first"));
        assert!(check_overlap(&start_first, Some(&stop_first)).is_err());
        assert!(check_overlap(&start_first, Some(&start_first)).is_ok());
    }

    #[test]
    fn fencing_warns_unless_the_tasks_are_replaced_or_have_a_lease() {
        let plain = |mount: &Value| service(mount, json!({}));
        let fenced = |mount: &Value| service(mount, json!({"Labels": {"shoal.partition": "fenced"}}));
        let data = bind("/mnt/db");
        let views = shoal_engine::testing::views();
        let missing_lease = |spec: &ServiceSpec, previous: &ServiceSpec| missing_lease(spec, previous, views.claims());

        assert!(missing_lease(&fenced(&data), &plain(&data)).unwrap().contains("shoal service restart db"));
        assert_eq!(missing_lease(&fenced(&data), &fenced(&data)), None);
        assert_eq!(missing_lease(&fenced(&data), &plain(&bind("/mnt/old"))), None);
        assert_eq!(missing_lease(&fenced(&share()), &plain(&share())), None);
    }
}
