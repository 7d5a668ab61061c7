//! Shows a container in the format of `docker inspect`.

use std::path::Path;

use bollard::models::{self, ContainerInspectResponse, ContainerState, DriverData, HealthcheckResult};
use serde::Serialize;

use super::{Description, NetworkSettings, time};
use crate::container::config::{CgroupnsMode, ContainerConfig, HostConfig, RestartCondition, Set};
use crate::container::health::{Health, OUTPUT_BYTES_MAX, PROBES_KEPT};
use crate::container::logs::JSON_FILE;
use crate::container::{State, Status, set_default};

const STORAGE_DRIVER: &str = "overlayfs";
const DEFAULT_SHM_BYTES: i64 = 64 << 20;

/// The response of `GET /containers/{id}/json`.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Inspection {
    #[serde(flatten)]
    container: ContainerInspectResponse,
    config: ShownConfig,
    host_config: HostConfig,
    network_settings: NetworkSettings,
    #[serde(rename = "ExecIDs")]
    exec_ids: Option<Vec<String>>,
}

/// Without volumes, the API has `"Volumes": null`, but the stored configuration omits the field.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct ShownConfig {
    #[serde(flatten)]
    others: ContainerConfig,
    volumes: Option<Set>,
}

impl Description {
    /// `exec_ids` are the container's exec instances that have not ended.
    pub fn into_inspection(self, exec_ids: Vec<String>) -> Inspection {
        let mut settings = self.settings;
        let mut command = settings.config.command().into_iter();
        let volumes = std::mem::take(&mut settings.config.volumes);
        let layer = self.writable_layer.map(|path| ("UpperDir".to_owned(), path.display().to_string()));

        let container = ContainerInspectResponse {
            id: Some(self.id),
            name: Some(format!("/{}", settings.name)),
            created: Some(time(self.created_ms)),
            path: command.next(),
            args: Some(command.collect()),
            state: Some(show_state(&self.state)),
            image: Some(settings.image_id),
            restart_count: Some(self.state.restart_count.into()),
            driver: Some(STORAGE_DRIVER.to_owned()),
            graph_driver: Some(DriverData { name: STORAGE_DRIVER.to_owned(), data: layer.into_iter().collect() }),
            platform: Some("linux".to_owned()),
            mounts: Some(self.mounts),
            size_rw: self.size.map(|size| size.written_bytes),
            size_root_fs: self.size.map(|size| size.total_bytes),
            resolv_conf_path: Some(path_in(self.etc_directory.as_deref(), "resolv.conf")),
            hostname_path: Some(path_in(self.etc_directory.as_deref(), "hostname")),
            hosts_path: Some(path_in(self.etc_directory.as_deref(), "hosts")),
            log_path: Some(String::new()),
            mount_label: Some(String::new()),
            process_label: Some(String::new()),
            ..ContainerInspectResponse::default()
        };

        Inspection {
            container,
            config: ShownConfig { others: settings.config, volumes: (!volumes.is_empty()).then_some(volumes) },
            host_config: with_defaults(settings.host),
            network_settings: self.network,
            exec_ids: (!exec_ids.is_empty()).then_some(exec_ids),
        }
    }
}

fn path_in(directory: Option<&Path>, name: &str) -> String {
    directory.map_or_default(|directory| directory.join(name).display().to_string())
}

/// Replaces unset options with the values that apply.
fn with_defaults(mut host: HostConfig) -> HostConfig {
    set_default(&mut host.runtime, Some("runc"));
    set_default(&mut host.log_config.driver, Some(JSON_FILE));
    set_default(&mut host.network_mode, Some("default"));
    set_default(&mut host.ipc_mode, Some("private"));
    host.console_size.get_or_insert(vec![0, 0]);

    if host.restart_policy.name == RestartCondition::Unset {
        host.restart_policy.name = RestartCondition::No;
    }
    if host.cgroupns_mode == CgroupnsMode::Unset {
        host.cgroupns_mode = CgroupnsMode::Private;
    }
    if host.shm_size == 0 {
        host.shm_size = DEFAULT_SHM_BYTES;
    }
    host
}

fn show_state(state: &State) -> ContainerState {
    ContainerState {
        status: state.status.word().parse().ok(),
        running: Some(state.is_active()),
        paused: Some(state.is_paused()),
        restarting: Some(state.status == Status::Restarting),
        oom_killed: Some(state.is_oom_killed),
        dead: Some(false),
        pid: Some(state.pid.unwrap_or_default().into()),
        exit_code: Some(state.exit_code.into()),
        error: Some(state.error.clone()),
        started_at: Some(time(state.started_ms)),
        finished_at: Some(time(state.finished_ms)),
        health: state.health.as_ref().map(show_health),
    }
}

/// Shows the latest probes. Docker's limits are applied again, because the data can come from another node.
fn show_health(health: &Health) -> models::Health {
    let older = health.probes.len().saturating_sub(PROBES_KEPT);
    let log = health.probes.iter().skip(older).map(|probe| HealthcheckResult {
        start: Some(time(probe.started_at_ms)),
        end: Some(time(probe.ended_at_ms)),
        exit_code: Some(probe.exit_code.into()),
        output: Some(probe.output[..probe.output.floor_char_boundary(OUTPUT_BYTES_MAX)].to_owned()),
    });

    models::Health {
        status: health.status.word().parse().ok(),
        failing_streak: Some(health.failing_streak.into()),
        log: Some(log.collect()),
    }
}
