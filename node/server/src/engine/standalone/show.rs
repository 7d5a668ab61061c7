//! Shows a standalone container in the formats of `docker inspect` and `docker ps`.

use std::sync::LazyLock;
use std::time::Duration;

use serde_json::{Value, json};
use shoal_api::timestamp::now_ms;
use shoal_api::units::duration;
use shoal_engine::standalone::{Container, Record, Status};

use crate::engine::ContainerAccess;
use crate::engine::containers::{Listed, command_line, show_health, time};

/// The fields that Docker always shows, with their values when they are not set.
static DEFAULTS: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("defaults.json")).expect("the file is valid JSON"));

pub(crate) fn inspect(node: &ContainerAccess, container: &Container) -> Value {
    let record = container.record();
    let command = record.command();
    let execs = node.execs.running_in(&container.id);

    let mut shown = json!({
        "Id": container.id,
        "Name": format!("/{}", record.name),
        "Created": time(record.created_ms),
        "Path": command.first(),
        "Args": command.get(1..),
        "State": state(&record),
        "Image": record.image_id,
        "RestartCount": record.state.restart_count,
        "Driver": "overlayfs",
        "GraphDriver": { "Name": "overlayfs", "Data": { "UpperDir": container.writable_layer().to_string_lossy() } },
        "Platform": "linux",
        "ExecIDs": (!execs.is_empty()).then_some(execs),
        "Config": record.config,
        "HostConfig": record.host,
        "Mounts": mounts(&record),
        "NetworkSettings": node.standalone.networks.settings(&container.id),
    });

    for name in ["ResolvConfPath", "HostnamePath", "HostsPath", "LogPath", "MountLabel", "ProcessLabel"] {
        shown[name] = "".into();
    }
    fill(&mut shown, &DEFAULTS);
    shown
}

/// Replaces the missing and empty parts of a value with their defaults.
fn fill(value: &mut Value, default: &Value) {
    if let Some(defaults) = default.as_object() {
        if !value.is_object() {
            *value = json!({});
        }
        for (name, default) in defaults {
            fill(&mut value[name], default);
        }
    } else if !default.is_null() && (value.is_null() || *value == "" || *value == 0) {
        value.clone_from(default);
    }
}

fn state(record: &Record) -> Value {
    let state = &record.state;
    let mut shown = json!({
        "Status": state.status,
        "Running": state.is_active(),
        "Paused": state.is_paused(),
        "Restarting": state.status == Status::Restarting,
        "OOMKilled": state.is_oom_killed,
        "Dead": false,
        "Pid": state.pid.unwrap_or_default(),
        "ExitCode": state.exit_code,
        "Error": state.error,
        "StartedAt": time(state.started_ms),
        "FinishedAt": time(state.finished_ms),
    });

    if let Some(health) = &state.health {
        shown["Health"] = show_health(health);
    }
    shown
}

fn mounts(record: &Record) -> Value {
    record.mounts.iter().filter(|mount| mount.is_listed()).map(|mount| mount.show()).collect()
}

pub(crate) fn listed<'a>(node: &ContainerAccess, container: &'a Container) -> Listed<'a> {
    let record = container.record();
    let networks = &node.standalone.networks;
    let settings = networks.settings(&container.id);
    let names = [vec![format!("/{}", record.name)], networks.link_names(&container.id)].concat();

    let summary = json!({
        "Id": container.id,
        "Names": names,
        "Image": record.config.image,
        "ImageID": record.image_id,
        "Command": command_line(&record.command()),
        "Created": record.created_ms / 1_000,
        "Ports": ports(&settings["Ports"]),
        "Labels": record.config.labels,
        "State": record.state.status,
        "Status": status(&record),
        "HostConfig": { "NetworkMode": record.host.network_mode },
        "NetworkSettings": { "Networks": settings["Networks"] },
        "Mounts": mounts(&record),
    });

    Listed {
        summary,
        order: (record.created_ms, container.id.clone()),
        is_task: false,
        is_running: record.state.is_active(),
        exit_code: (record.state.status == Status::Exited).then_some(record.state.exit_code),
        health: record.state.health.as_ref().map(|health| health.status),
        image: container.image(),
        writable_layer: container.writable_layer(),
    }
}

/// Converts the ports of `NetworkSettings` to the list that `docker ps` reads.
fn ports(bindings: &Value) -> Vec<Value> {
    let mut ports = Vec::new();
    for (port, bound) in bindings.as_object().into_iter().flatten() {
        let (number, protocol) = port.split_once('/').unwrap_or((port, "tcp"));
        let private = number.parse::<u16>().unwrap_or_default();
        let bound = bound.as_array().map_or(&[][..], Vec::as_slice);

        if bound.is_empty() {
            ports.push(json!({ "Type": protocol, "PrivatePort": private }));
        }
        for host in bound {
            let public = host["HostPort"].as_str().and_then(|port| port.parse::<u16>().ok());
            ports.push(json!({ "Type": protocol, "PrivatePort": private, "IP": host["HostIp"], "PublicPort": public }));
        }
    }
    ports
}

fn status(record: &Record) -> String {
    let state = &record.state;
    let since = |ms: u64| duration(Duration::from_millis(now_ms().saturating_sub(ms)));

    match (state.status, &state.health) {
        (Status::Created, _) => "Created".to_owned(),
        (Status::Running, None) => format!("Up {}", since(state.started_ms)),
        (Status::Running, Some(health)) => format!("Up {} ({})", since(state.started_ms), health.status),
        (Status::Paused, _) => format!("Up {} (Paused)", since(state.started_ms)),
        (Status::Restarting, _) => format!("Restarting ({}) {} ago", state.exit_code, since(state.finished_ms)),
        (Status::Exited, _) => format!("Exited ({}) {} ago", state.exit_code, since(state.finished_ms)),
        (Status::Removing, _) => "Removal In Progress".to_owned(),
    }
}
