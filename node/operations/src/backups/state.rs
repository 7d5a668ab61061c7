//! The cluster's state as the manifest of a backup.
//!
//! It has the objects that operators have created, and no identity, key or history of the cluster. Any cluster can
//! therefore restore it with ordinary commands.

mod encoding;
mod nodes;
mod plan;
pub(super) mod recovery;
mod scope;
mod settings;
mod sources;

use std::collections::BTreeMap;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::backups::BackupSchedule;
use shoal_cluster::intent::model::object::{Data, DataKind, Network, ObjectName};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::{Service, ServiceSpec};

use self::encoding::{Encoded, Secret};
use self::nodes::SavedNode;
use self::settings::Settings;
use super::BackupAccess;
use super::images::{self, SavedImage};
use super::repository::Contents;
use super::summary::last_of_volume;
use super::target::Target;
use crate::cluster::ClusterAccess;
use crate::describe::names::node_name;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    nodes: Vec<SavedNode>,
    networks: Vec<Encoded<Network>>,
    data: Vec<SavedData>,
    /// Starts with the oldest service, which holds a port or a route if several services claim it.
    services: Vec<SavedService>,
    volumes: BTreeMap<VolumeName, SavedVolume>,
    images: Vec<SavedImage>,
    /// Describes the images that could not be included.
    omissions: Vec<String>,
    settings: Settings,
    targets: Vec<Target>,
    schedules: Vec<Encoded<BackupSchedule>>,
}

/// A secret or a config.
#[derive(Serialize, Deserialize)]
struct SavedData {
    kind: DataKind,
    object: Encoded<Data>,
    /// The current version, followed by the other versions that services mount, for example after a rollback.
    versions: Vec<Secret>,
}

#[derive(Serialize, Deserialize)]
struct SavedService {
    spec: Encoded<ServiceSpec>,
    /// For each file of the spec, the position of its contents in [`SavedData::versions`].
    versions: Vec<usize>,
}

#[derive(Serialize, Deserialize)]
struct SavedVolume {
    node: String,
    has_backup: bool,
}

/// Captures the state as the manifest, and the images of its services as the archive.
pub(super) async fn capture(node: &BackupAccess) -> anyhow::Result<Contents> {
    let views = node.cluster().views();
    let mut state = tokio::task::block_in_place(|| State::of(node.cluster(), &views))?;

    let used = state.services.iter().map(|service| service.spec.0.task.image.clone()).collect();
    let collected = images::collect(node, &views, used).await;
    state.images = collected.images;
    state.omissions = collected.omissions;

    let manifest = serde_json::to_vec(&state)?;
    Ok(Contents { archive: collected.archive, manifest, omissions: state.omissions })
}

impl State {
    fn of(cluster: &ClusterAccess, views: &Views) -> anyhow::Result<Self> {
        anyhow::ensure!(views.upgrade.frozen.is_empty(), "a newer release has written a service: upgrade this node");
        let mut state = Self {
            nodes: views.listed().map(|member| SavedNode::of(views, member)).collect(),
            networks: views.networks.values().cloned().map(Encoded).collect(),
            settings: Settings::of(cluster, views)?,
            schedules: views.backups.schedules.iter().cloned().map(Encoded).collect(),
            ..Self::default()
        };

        for kind in [DataKind::Secret, DataKind::Config] {
            for data in views.data(kind).values() {
                let plain = views.encrypted.open(&data.id, &cluster.about.id, &*cluster.about.vault);
                let plain = plain.with_context(|| format!("cannot decrypt {} {}", kind.word(), data.name))?;
                state.data.push(SavedData { kind, object: Encoded(data.clone()), versions: vec![Secret(plain)] });
            }
        }

        let mut services: Vec<&Service> = views.services.iter().collect();
        services.sort_by_key(|service| service.created_ms);
        for service in services {
            state.add_service(cluster, views, service)?;
        }

        for (name, holder) in &views.volumes {
            let has_backup = last_of_volume(views, name, now_ms()).is_some();
            state.volumes.insert(name.clone(), SavedVolume { node: node_name(views, holder), has_backup });
        }
        for target in views.backups.targets.iter() {
            state.targets.push(Target::select(cluster, views, Some(target.name.as_str()), None)?);
        }
        Ok(state)
    }

    fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().map(|service| &service.spec.0)
    }

    /// Returns the targets in which a volume has a repository, even if this state knows no backup of it.
    fn targets_of<'a>(&'a self, volume: &'a VolumeName) -> impl Iterator<Item = &'a Target> {
        let schedules = self.schedules.iter().filter(move |schedule| schedule.0.spec.volume.as_ref() == Some(volume));
        schedules.filter_map(|schedule| self.target(&schedule.0.spec.target))
    }

    fn target(&self, name: &ObjectName) -> Option<&Target> {
        self.targets.iter().find(|target| target.name == *name)
    }

    fn add_service(&mut self, cluster: &ClusterAccess, views: &Views, service: &Service) -> anyhow::Result<()> {
        // A restore must neither repeat an update that has failed nor promote a canary.
        let spec = service.last_working(views.verdict(&service.id)).into_owned();

        let mut versions = Vec::new();
        for file in &spec.task.container.files {
            let data = self.data.iter_mut().find(|data| data.kind == file.kind && data.object.0.name == file.name);
            // Contents that were removed must not fail the backup of everything else. `status` reports the service.
            let mounted = views.encrypted.mounted(&spec.task, &file.id);
            let is_removed = data.as_ref().is_some_and(|data| data.object.0.id != file.id)
                && !views.encrypted.has_mounted(&spec.task, &file.id);
            let (Some(data), Some(mounted), false) = (data, mounted, is_removed) else {
                versions.push(0);
                continue;
            };

            let plain = views.encrypted.open_version(&mounted, &cluster.about.id, &*cluster.about.vault);
            let plain = plain.with_context(|| format!("cannot decrypt {} of service {}", file.name, spec.name))?;
            let known = data.versions.iter().position(|version| version.0 == plain);
            versions.push(known.unwrap_or(data.versions.len()));
            if known.is_none() {
                data.versions.push(Secret(plain));
            }
        }

        self.services.push(SavedService { spec: Encoded(spec), versions });
        Ok(())
    }
}
