//! The cluster's state as the manifest of a backup.
//!
//! It has the objects that operators have created, and no identity, key or history of the cluster. Any cluster can
//! therefore restore it with ordinary commands.

mod encoding;
mod homes;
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
use shoal_cluster::intent::model::backups::BackupSchedule;
use shoal_cluster::intent::model::object::{Data, DataKind, Network, ObjectName};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::intent::model::service::https::HTTPS_LABEL;
use shoal_cluster::intent::model::service::{Mode, RestartCondition, Service, ServiceSpec};
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::{ServiceId, Views, hash};
use shoal_engine::volumes::Marks;

use self::encoding::{Encoded, Secret};
use self::homes::SavedHome;
use self::nodes::SavedNode;
use self::settings::Settings;
use super::images::{self, SavedImage};
use super::repository::Contents;
use super::summary::last_of_volume;
use super::target::Target;
use super::{BackupAccess, changes};
use crate::cluster::ClusterAccess;
use crate::describe::attempts;
use crate::describe::names::node_name;
use crate::volumes::anonymous;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    nodes: Vec<SavedNode>,
    networks: Vec<Encoded<Network>>,
    data: Vec<SavedData>,
    /// Starts with the oldest service, which holds a port or a route if several services claim it.
    services: Vec<SavedService>,
    volumes: BTreeMap<VolumeName, SavedVolume>,
    homes: Vec<SavedHome>,
    images: Vec<SavedImage>,
    /// Describes the images that could not be included.
    omissions: Vec<String>,
    settings: Settings,
    targets: Vec<Target>,
    schedules: Vec<Encoded<BackupSchedule>>,
    /// Whether later changes would have started another backup.
    follows_changes: bool,
    /// The backups in all targets that this state includes, as in the manifest of a volume.
    marks: Marks,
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
    /// Whether the service is a one-time task that has completed. Earlier releases did not record this.
    #[serde(default)]
    has_completed: bool,
    /// The claimed anonymous volumes, which no spec names.
    #[serde(default)]
    anonymous_volumes: Vec<VolumeName>,
}

impl SavedService {
    /// Returns `true` if the service mounts a named or an anonymous volume.
    fn mounts_volume(&self, name: &VolumeName) -> bool {
        self.spec.0.mounts_volume(name) || self.anonymous_volumes.contains(name)
    }
}

#[derive(Serialize, Deserialize)]
struct SavedVolume {
    node: String,
    has_backup: bool,
}

/// Captures the state as the manifest, and the images of its services as the archive.
pub(super) async fn capture(node: &BackupAccess, views: &Views, marks: Marks) -> anyhow::Result<Contents> {
    let mut state = tokio::task::block_in_place(|| State::of(node.cluster(), views))?;
    state.marks = marks;

    let used = state.services.iter().map(|service| service.spec.0.task.image.clone()).collect();
    let collected = images::collect(node, views, used).await;
    state.images = collected.images;
    state.omissions = collected.omissions;

    let manifest = serde_json::to_vec(&state)?;
    Ok(Contents { archive: collected.archive, manifest, omissions: state.omissions })
}

/// Returns a value that changes with the objects and settings in a backup, but not with what nodes do by themselves.
///
/// Workers can read it. It depends on the passwords of the targets, so they cannot use it to guess a secret value.
pub(super) fn digest(cluster: &ClusterAccess, views: &Views) -> Option<[u8; 16]> {
    let encoded = tokio::task::block_in_place(|| {
        let mut state = State::outline(cluster, views)?;
        for service in &mut state.services {
            service.spec.0.task.force_update = 0;
            service.has_completed = false;
        }
        for Encoded(schedule) in &mut state.schedules {
            schedule.requests = 0;
            schedule.known_slots = 0;
        }
        // A new volume gets its schedule once it has a directory.
        anyhow::Ok(serde_json::to_vec(&(state, &*views.created_volumes))?)
    });

    let encoded = encoded.inspect_err(|error| tracing::debug!(%error, "cannot read the cluster state")).ok()?;
    Some(hash::id128("backup-state", &[&encoded]))
}

impl State {
    fn of(cluster: &ClusterAccess, views: &Views) -> anyhow::Result<Self> {
        let mut state = Self::outline(cluster, views)?;
        state.follows_changes = !changes::are_left_out(views);
        state.settings.add_certificates(cluster, views);

        for SavedData { kind, object: Encoded(data), versions } in &mut state.data {
            let plain = views.encrypted.open(&data.id, &cluster.about.id, &*cluster.about.vault);
            versions.push(Secret(plain.with_context(|| format!("cannot decrypt {} {}", kind.word(), data.name))?));
        }
        for service in &mut state.services {
            service.versions = add_versions(&mut state.data, cluster, views, &service.spec.0)?;
        }
        for (name, volume) in &mut state.volumes {
            volume.has_backup = last_of_volume(views, name, now_ms()).is_some();
        }
        Ok(state)
    }

    /// Returns the state without the contents of secrets, configs and certificates, which can be large.
    fn outline(cluster: &ClusterAccess, views: &Views) -> anyhow::Result<Self> {
        anyhow::ensure!(views.upgrade.frozen.is_empty(), "a newer release has written a service: upgrade this node");
        let mut state = Self {
            nodes: views.listed().map(|member| SavedNode::of(views, member)).collect(),
            networks: views.networks.values().cloned().map(Encoded).collect(),
            homes: SavedHome::all(views),
            settings: Settings::of(cluster, views)?,
            targets: Target::all(cluster, views)?,
            schedules: views.backups.schedules.iter().cloned().map(Encoded).collect(),
            ..Self::default()
        };

        for kind in [DataKind::Secret, DataKind::Config] {
            for data in views.data(kind).values() {
                state.data.push(SavedData { kind, object: Encoded(data.clone()), versions: Vec::new() });
            }
        }

        let mut services: Vec<&Service> = views.services.iter().collect();
        services.sort_by_key(|service| service.created_ms);
        let mut claimed: BTreeMap<ServiceId, Vec<VolumeName>> = BTreeMap::new();
        for (name, service) in anonymous::claimed(views) {
            claimed.entry(service.id).or_default().push(name.clone());
        }
        for service in services {
            let spec = views.saved_spec(service);
            // No other cluster has the key, so the backup must have the values themselves.
            anyhow::ensure!(!spec.task.has_ciphertext(), "cannot decrypt the environment of service {}", spec.name);

            state.services.push(SavedService {
                has_completed: has_completed(views, service, &spec),
                spec: Encoded(spec),
                versions: Vec::new(),
                anonymous_volumes: claimed.remove(&service.id).unwrap_or_default(),
            });
        }

        for (name, holder) in &views.volumes {
            state.volumes.insert(name.clone(), SavedVolume { node: node_name(views, holder), has_backup: false });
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

    /// Returns `true` if an operator has left a volume without any schedule.
    fn excludes(&self, volume: &VolumeName) -> bool {
        let is_excluded = self.schedules.iter().any(|schedule| schedule.0.spec.coverage.excluded.contains(volume));
        is_excluded && self.targets_of(volume).next().is_none()
    }

    fn target(&self, name: &ObjectName) -> Option<&Target> {
        self.targets.iter().find(|target| target.name == *name)
    }
}

/// Adds the versions of secrets and configs that a service mounts, and returns their positions.
fn add_versions(
    all: &mut [SavedData],
    cluster: &ClusterAccess,
    views: &Views,
    spec: &ServiceSpec,
) -> anyhow::Result<Vec<usize>> {
    let mut versions = Vec::new();
    for file in &spec.task.container.files {
        let data = all.iter_mut().find(|data| data.kind == file.kind && data.object.0.name == file.name);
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
    Ok(versions)
}

/// Returns `true` for a one-time task that has completed. `saved` is the spec that a restore would create.
///
/// A stack rollback also asks [`TaskState::have_completed`]. A restore that leaves out a server does more harm than a
/// rollback that leaves it unchanged, so every slot must be done, and nothing may suggest a server.
fn has_completed(views: &Views, service: &Service, saved: &ServiceSpec) -> bool {
    let may_be_server = saved.task.restart.condition == RestartCondition::Any
        || !saved.endpoint.ports.is_empty()
        || saved.labels.contains_key(HTTPS_LABEL);
    if saved.mode != Mode::Replicated || saved.replicas == 0 || may_be_server {
        return false;
    }

    let states: Vec<TaskState> = views.tasks_of(&service.id).iter().map(|task| task.report.outcome()).collect();
    TaskState::have_completed(&states) && (1..=saved.replicas).all(|slot| attempts::is_done(views, (service.id, slot)))
}

#[cfg(test)]
mod tests {
    use shoal_cluster::id::RolloutId;
    use shoal_cluster::intent::model::history::Ended;
    use shoal_cluster::intent::model::update::Verdict;
    use shoal_cluster::reports::attempts::{Attempts, Next};
    use shoal_cluster::view::RolloutView;
    use shoal_engine::testing::cluster::views;

    use super::*;

    #[test]
    fn unfinished_update_is_saved_once_only_its_tasks_serve() {
        let saves_update = |change: fn(&mut Views)| {
            let mut views = views();
            let web = &mut views.services[1];
            web.history = web.history_with(Ended::Completed, &web.spec);
            web.spec.task.env = vec!["NEW=1".to_owned()];
            web.revision = web.spec.task.revision();
            let (id, revision) = (web.id, web.revision);

            let rollout = RolloutView {
                verdict: Verdict::Paused,
                has_worked: false,
                blocked: 0,
                task: None,
                ruled_ms: None,
                written_since: false,
                authority: Default::default(),
                slots: 0,
                arrived: 0,
                failed: 0,
                canary: None,
            };
            views.rollouts.insert(id, rollout);
            for task in views.tasks.to_mut() {
                task.report.state = TaskState::Running;
                task.report.revision = revision;
                task.report.proven = Some(RolloutId(1).forward());
            }

            change(&mut views);
            views.saved_spec(&views.services[1]).task == views.services[1].spec.task
        };

        assert!(saves_update(|_| {}));
        assert!(!saves_update(|views| views.tasks[1].report.revision = 0));
        assert!(!saves_update(|views| views.tasks.to_mut().iter_mut().for_each(|task| task.report.proven = None)));
    }

    #[test]
    fn only_a_one_time_task_is_saved_as_completed() {
        let after = |change: fn(&mut Views)| {
            let mut views = views();
            let id = views.services[1].id;
            views.services[1].spec.task.restart.condition = RestartCondition::OnFailure;
            views.attempts =
                [1, 2, 3].map(|slot| ((id, slot), Attempts { next: Next::Done, ..Attempts::default() })).into();
            for task in views.tasks.to_mut() {
                task.report.state = TaskState::Complete;
            }

            change(&mut views);
            has_completed(&views, &views.services[1], &views.services[1].spec)
        };

        assert!(after(|_| {}));
        assert!(!after(|views| views.tasks[1].report.state = TaskState::Running));
        assert!(!after(|views| views.attempts.values_mut().next().unwrap().next = Next::GivenUp));
        assert!(!after(|views| views.services[1].spec.replicas = 0));
        assert!(!after(|views| views.services[1].spec.task.restart.condition = RestartCondition::Any));
        assert!(!after(|views| views.services[1].spec.labels = [(HTTPS_LABEL.to_owned(), String::new())].into()));
    }
}
