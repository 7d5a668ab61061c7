//! Handles `GET /containers/{id}/json` with the details from the container's node.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde_json::{Map, Value, json};
use shoal_api::timestamp::rfc3339;
use shoal_cluster::Views;
use shoal_cluster::intent::model::object::BUILT_IN;
use shoal_cluster::intent::model::service::container::ContainerOptions;
use shoal_cluster::view::TaskView;
use shoal_containers::{ContainerSpec, Mount, MountSource};
use shoal_engine::container::health::{Health, OUTPUT_BYTES_MAX, PROBES_KEPT, Probe};
use shoal_engine::tasks::{Details, TaskRequest, TaskResponse};
use shoal_operations::describe::names::image_text;
use shoal_operations::describe::tasks::{labels, spec_of_task};

use super::list::{Container, Port};
use super::{Target, ask, details, image_named, target};
use crate::engine::{ContainerAccess, standalone, volumes};
use crate::http::error::ApiError;
use crate::http::params::{Params, Segment};
use crate::lookup;
use crate::networks::attachments;
use crate::swarm::spec::{answer, security_options, show_log};
use crate::swarm::tasks;

/// Docker's placeholder for a time that is not set.
const NEVER: &str = "0001-01-01T00:00:00Z";
/// How long to wait for the counters of a container whose shim does not respond.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

/// `GET /containers/{id}/json?size`
pub(crate) async fn inspect(
    State(node): State<ContainerAccess>,
    Segment(id): Segment,
    params: Params,
) -> Result<Json<Value>, ApiError> {
    let container = match target(&node, &id)? {
        Target::Task(task) => return of_task(node, task).await,
        Target::Standalone(container) => container,
    };

    let mut shown = standalone::show::inspect(&node, &container);
    if params.flag("size") {
        standalone::show::listed(&node, &container).add_sizes(&mut shown).await;
    }
    Ok(Json(shown))
}

async fn of_task(node: ContainerAccess, task: TaskView) -> Result<Json<Value>, ApiError> {
    let details = details(&node.cluster, &task).await?;
    let views = node.cluster.views();
    let name = spec_of_task(&views, &task).map(|spec| image_text(&spec.image)).unwrap_or_default();
    let image = image_named(&node, &name).await.map(Arc::new);
    let is_running = details.pid.is_some();
    let mut shown = show(&views, &Container { task: &task, details, image });
    if let Some(spec) = spec_of_task(&views, &task) {
        show_options(&spec.container, &mut shown);
    }
    if is_running && has_oom_kills(&node, &task).await {
        shown["State"]["OOMKilled"] = true.into();
    }

    // `docker inspect TASK` tries containers first, and a task shares its container's ID. Add the task's fields.
    let as_task = tasks::find(&views, &task.report.id.to_string(), Some(task.node));
    if let Some(Json(Value::Object(fields))) = as_task.map(|task| answer(&node.cluster, &task)).transpose()? {
        for (name, value) in fields {
            if name != "Name" {
                shown[name] = value;
            }
        }
    }

    Ok(Json(shown))
}

/// Adds the options that the details from another node do not include.
fn show_options(options: &ContainerOptions, shown: &mut Value) {
    let host = &mut shown["HostConfig"];
    host["OomScoreAdj"] = options.oom_score_adj.into();
    host["SecurityOpt"] = security_options(options).into();
    if let Some(driver) = show_log(options).filter(|_| options.log_driver.is_some()) {
        host["LogConfig"] = json!({ "Type": driver.name, "Config": driver.options });
    }
}

/// Returns `true` if the kernel has killed a process of a running container for lack of memory.
async fn has_oom_kills(node: &ContainerAccess, task: &TaskView) -> bool {
    let response = tokio::time::timeout(SAMPLE_TIMEOUT, ask(&node.cluster, task, TaskRequest::Sample)).await;
    matches!(response, Ok(Ok(TaskResponse::Sample(sample))) if sample.stats.oom_kills > 0)
}

fn show(views: &Views, container: &Container<'_>) -> Value {
    let Container { task, details, .. } = container;
    let spec = &details.spec;
    let image = spec_of_task(views, task).map(|spec| &spec.image);
    let digest = container.image_id().or_else(|| image?.digest.clone()).unwrap_or_default();
    let networks = attachments::of_container(views, task);

    let port = |(protocol, number, published): Port| {
        let bound = published.map(|public| json!([{ "HostIp": "0.0.0.0", "HostPort": public.to_string() }]));
        (format!("{number}/{protocol}"), bound)
    };

    let node = views.member(&task.node).map_or_else(String::new, |member| member.meta.name.to_string());
    json!({
            "Id": spec.id,
            "Name": format!("/{}", lookup::container_name(views, task)),
            "Created": time(details.started_at_ms),
            "Path": spec.args.first(),
            "Args": spec.args.get(1..),
            "State": state(details),
            "Image": digest,
            "RestartCount": 0,
            "Driver": "overlayfs",
            "Platform": "linux",
            "ExecIDs": null,
            "HostConfig": host_config(spec, networks.keys().next().map_or(BUILT_IN, String::as_str)),
            "Mounts": spec.mounts.iter().map(mount).collect::<Vec<_>>(),
            "Config": {
                "Hostname": spec.hostname,
                "User": spec.user,
                "Tty": spec.tty,
                "OpenStdin": spec.stdin,
                "AttachStdin": false,
                "AttachStdout": false,
                "AttachStderr": false,
                "Env": spec.env,
                "Cmd": spec.args,
                "Entrypoint": null,
                "Image": image.map(image_text).unwrap_or_default(),
                "WorkingDir": spec.cwd,
                "Labels": labels(views, task),
            },
            "NetworkSettings": {
                "Ports": container.ports(views).into_iter().map(port).collect::<Value>(),
                "Networks": networks,
            },
    // This field is shoal's own. Docker Engine only knows about local containers.
            "Node": { "ID": task.node.to_string(), "Name": node },
        })
}

/// Builds a container's `State`, including its health if it has a health check.
fn state(details: &Details) -> Value {
    let exit = details.exit.as_ref();
    let status = match (details.pid, exit) {
        (Some(_), _) => "running",
        (None, Some(_)) => "exited",
        (None, None) => "created",
    };

    let mut state = json!({
        "Status": status,
        "Running": details.pid.is_some(),
        "Paused": false,
        "Restarting": false,
        "OOMKilled": exit.is_some_and(|exit| exit.oom),
        "Dead": false,
        "Pid": details.pid.unwrap_or_default(),
        "ExitCode": exit.map_or(0, |exit| exit.code),
        "Error": exit.and_then(|exit| exit.error.clone()).unwrap_or_default(),
        "StartedAt": time(details.started_at_ms),
        "FinishedAt": time(exit.map_or(0, |exit| exit.finished_at_ms)),
    });

    if let Some(health) = &details.health {
        state["Health"] = show_health(health);
    }
    state
}

/// Shows the latest health probes. Docker's limits are applied again, because the data can come from another node.
pub(crate) fn show_health(health: &Health) -> Value {
    let probe = |probe: &Probe| {
        json!({
            "Start": time(probe.started_at_ms),
            "End": time(probe.ended_at_ms),
            "ExitCode": probe.exit_code,
            "Output": &probe.output[..probe.output.floor_char_boundary(OUTPUT_BYTES_MAX)],
        })
    };

    let older = health.probes.len().saturating_sub(PROBES_KEPT);
    json!({
        "Status": health.status.word(),
        "FailingStreak": health.failing_streak,
        "Log": health.probes.iter().skip(older).map(probe).collect::<Vec<_>>(),
    })
}

pub(crate) fn time(ms: u64) -> String {
    if ms == 0 { NEVER.to_owned() } else { rfc3339(ms) }
}

fn host_config(spec: &ContainerSpec, network: &str) -> Value {
    let limits = &spec.limits;
    let mut tmpfs = Map::new();
    for mount in &spec.mounts {
        if matches!(mount.source, MountSource::Tmpfs { .. }) {
            tmpfs.insert(mount.target.clone(), Value::from(""));
        }
    }

    json!({
        "NetworkMode": network,
        "RestartPolicy": { "Name": "", "MaximumRetryCount": 0 },
        "LogConfig": { "Type": "json-file", "Config": {
            "max-size": spec.log.file_bytes_max.to_string(),
            "max-file": spec.log.files_max.to_string(),
        } },
        "Memory": limits.memory_bytes.unwrap_or_default(),
        "NanoCpus": limits.nano_cpus.unwrap_or_default(),
        "PidsLimit": limits.pids_max,
        "ReadonlyRootfs": spec.readonly_rootfs,
        "Init": spec.init,
        "Privileged": false,
        "CapAdd": spec.privileges.cap_add,
        "CapDrop": spec.privileges.cap_drop,
        "Sysctls": spec.sysctls,
        "ShmSize": spec.shm_bytes.unwrap_or(64 << 20),
        "ExtraHosts": spec.hosts.iter().map(|(address, name)| format!("{name}:{address}")).collect::<Vec<_>>(),
        "CgroupParent": spec.cgroup_parent,
        "Tmpfs": tmpfs,
    })
}

pub(super) fn mount(mount: &Mount) -> Value {
    let (kind, source) = match &mount.source {
        MountSource::Bind(path) | MountSource::BindSlave(path) => ("bind", path.display().to_string()),
        MountSource::Volume { directory, .. } => ("volume", directory.display().to_string()),
        MountSource::Tmpfs { .. } => ("tmpfs", String::new()),
    };

    let mut shown = json!({
        "Type": kind,
        "Source": source,
        "Destination": mount.target,
        "Mode": if mount.readonly { "ro" } else { "" },
        "RW": !mount.readonly,
        "Propagation": if kind == "bind" { "rprivate" } else { "" },
    });

    if let Some(name) = volumes::volume_of(mount) {
        shown["Name"] = name.as_str().into();
        shown["Driver"] = "local".into();
    }
    shown
}
