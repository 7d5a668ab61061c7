//! Shows a container in the format of `docker ps`.

use std::collections::BTreeMap;
use std::time::Duration;

use bollard::models::{ContainerSummary, ContainerSummaryHealth, ContainerSummaryHostConfig, PortSummary};
use serde::Serialize;
use shoal_api::timestamp::now_ms;
use shoal_api::units::duration;

use super::{Description, EndpointSettings};
use crate::container::{Status, signed};

/// An entry in the response of `GET /containers/json`.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Summary {
    #[serde(flatten)]
    pub container: ContainerSummary,
    network_settings: Networks,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Networks {
    networks: BTreeMap<String, EndpointSettings>,
}

impl Description {
    pub fn into_summary(self) -> Summary {
        let status = self.status_text();
        let ports = self.open_ports();
        let health = self.state.health.as_ref();
        let settings = self.settings;

        let container = ContainerSummary {
            id: Some(self.id),
            names: Some([vec![format!("/{}", settings.name)], self.link_names].concat()),
            image: Some(settings.image_name),
            image_id: Some(settings.image_id),
            command: Some(settings.config.command().into_iter().map(quoted).collect::<Vec<_>>().join(" ")),
            created: Some(signed(self.created_ms / 1_000)),
            ports: Some(ports),
            size_rw: self.size.map(|size| size.written_bytes),
            size_root_fs: self.size.map(|size| size.total_bytes),
            labels: Some(settings.config.labels.into_iter().collect()),
            state: self.state.status.word().parse().ok(),
            status: Some(status),
            host_config: Some(ContainerSummaryHostConfig {
                network_mode: Some(settings.host.network_mode),
                annotations: settings.host.annotations.map(|all| all.into_iter().collect()),
            }),
            health: Some(ContainerSummaryHealth {
                status: health.map_or("none", |health| health.status.word()).parse().ok(),
                failing_streak: Some(health.map_or(0, |health| health.failing_streak.into())),
            }),
            mounts: Some(self.mounts),
            ..ContainerSummary::default()
        };
        Summary { container, network_settings: Networks { networks: self.network.networks } }
    }

    /// Returns the exposed and the published ports, if the container is running.
    pub fn open_ports(&self) -> Vec<PortSummary> {
        if self.state.is_running() { self.network.port_list() } else { Vec::new() }
    }

    fn status_text(&self) -> String {
        let state = &self.state;
        let health = state.health.as_ref().map_or_default(|health| format!(" ({})", health.status));

        match state.status {
            Status::Created => "Created".to_owned(),
            Status::Running if self.is_stopping => format!("Stopping{health}"),
            Status::Running => format!("Up {}{health}", time_since(state.started_ms)),
            Status::Paused => format!("Up {} (Paused)", time_since(state.started_ms)),
            Status::Restarting => format!("Restarting ({}) {} ago", state.exit_code, time_since(state.finished_ms)),
            Status::Exited => format!("Exited ({}) {} ago", state.exit_code, time_since(state.finished_ms)),
            Status::Removing => "Removal In Progress".to_owned(),
        }
    }
}

fn quoted(word: String) -> String {
    if word.contains(' ') { format!("'{word}'") } else { word }
}

fn time_since(ms: u64) -> String {
    duration(Duration::from_millis(now_ms().saturating_sub(ms)))
}
