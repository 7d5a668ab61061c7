//! Keeps a restored service from starting on an empty host directory.
//!
//! A restore gives each home back to the node that had it. That node is lost, so the service waits until the directory
//! is restored from its backup, or until an operator has copied the files and places the home.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::home::{Home, HomeKind};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, NodeId, Views};

use super::plan::{Action, Planner, Step};
use crate::backups::destination::Destination;
use crate::backups::history::Chosen;
use crate::describe::names::node_name;
use crate::volumes::homes;

#[derive(Serialize, Deserialize)]
pub(super) struct SavedHome {
    pub(super) home: Home,
    node: String,
    node_id: NodeId,
}

impl SavedHome {
    /// Returns the homes that tie a service to a node, each directory before the directories in it.
    pub(super) fn all(views: &Views) -> Vec<Self> {
        let mut saved = Vec::new();
        for (name, (node_id, home)) in views.homes.iter() {
            if home.kind != HomeKind::Shared && homes::user(views, name).is_some() {
                let home = Home { file_system: None, ..home.clone() };
                saved.push(Self { home, node: node_name(views, node_id), node_id: *node_id });
            }
        }
        saved.sort_by_key(|saved| saved.home.path.len());
        saved
    }

    fn contains(&self, other: &Self) -> bool {
        self.node_id == other.node_id && Path::new(&other.home.path).starts_with(&self.home.path)
    }

    /// Returns `true` if two machines had different data at one path, which therefore must not meet on one node.
    fn collides_with(&self, other: &Self) -> bool {
        self.node_id != other.node_id && other.home.kind == HomeKind::Written && self.home.overlaps(&other.home)
    }
}

/// The reason why the files of a home are not restored.
enum Lack {
    NoBackup,
    /// The node that replaces its machine also gets the other home.
    Collision(VolumeName),
    /// It has a backup, so the restore fails.
    Error(anyhow::Error),
}

impl Lack {
    fn advice(&self, home: &Home, node: &str) -> String {
        let path = &home.path;
        let name = home.name();
        match self {
            Self::NoBackup => format!(
                "{path} has no backup: put its files on node {node}, and run `shoal volume place --force {name} {node}`"
            ),
            Self::Collision(other) => format!(
                "on node {node}, {path} belongs to {other}: choose another node, and run `shoal backup restore --node \
                 NODE {name}`, or put the files there and run `shoal volume place --force {name} NODE`"
            ),
            Self::Error(error) => format!(
                "{error:#}, and run the command again. To use the files on node {node} instead of the backup, run `shoal \
                 volume place --force {name} {node}`"
            ),
        }
    }
}

/// The part of a plan that concerns host directories.
#[derive(Default)]
pub(super) struct Homes<'a> {
    /// The steps that record the homes.
    pub(super) steps: Vec<Step<'a>>,
    /// The directories that have a backup.
    pub(super) restored: Vec<(Destination, Chosen)>,
    /// The directories that have no data, each with the advice for its services.
    waiting: Vec<(&'a SavedHome, String)>,
}

impl Homes<'_> {
    /// Says why a service waits for a host directory. `all` are the homes in the backup.
    pub(super) fn obstacle(&self, spec: &ServiceSpec, all: &[SavedHome]) -> Option<String> {
        let mut own = all.iter().filter(|saved| saved.home.service == spec.name);
        own.find_map(|own| {
            let reads =
                |other: &SavedHome| own.home.kind == HomeKind::Read && (other.contains(own) || own.contains(other));
            let (_, advice) = self.waiting.iter().find(|(other, _)| other.home == own.home || reads(other))?;
            Some(format!("it waits for a host directory: {advice}"))
        })
    }
}

impl<'a> Planner<'a> {
    /// `nodes` has the replacement of each node in the backup.
    pub(super) async fn homes(&self, nodes: &BTreeMap<String, NodeId>) -> Homes<'a> {
        let mut homes = Homes::default();
        let mut restored: Vec<&SavedHome> = Vec::new();
        let mut lacking = Vec::new();
        for saved in self.state.homes.iter().filter(|saved| self.needs_home(saved)) {
            let name = saved.home.name();
            if !self.views.homes.contains_key(&name) {
                let command = Command::Backup(BackupCommand::RestoreHome(saved.home.clone(), saved.node_id));
                homes.steps.push(Step::create("record", &name, command).providing(&name));
            }
            // A node of this cluster still has its files.
            if self.views.member(&saved.node_id).is_some() || restored.iter().any(|other| other.contains(saved)) {
                continue;
            }

            match self.backup_of(saved, nodes).await {
                Ok(found) => {
                    restored.push(saved);
                    homes.restored.push(found);
                }
                Err(lack) => lacking.push((saved, lack)),
            }
        }

        // Placing a home also places the other homes in its directory.
        lacking.retain(|(saved, _)| !restored.iter().any(|other| other.contains(saved)));
        for (saved, lack) in lacking {
            let name = saved.home.name();
            let advice = lack.advice(&saved.home, &node_name(self.views, &self.replacement(saved, nodes)));
            if self.has_schedule(saved) {
                homes.steps.push(Step::new("volume", name, Action::Fail).with_note(&advice));
            }
            homes.waiting.push((saved, advice));
        }
        homes
    }

    fn replacement(&self, saved: &SavedHome, nodes: &BTreeMap<String, NodeId>) -> NodeId {
        nodes.get(&saved.node).copied().unwrap_or(self.node.cluster().about.id)
    }

    fn has_schedule(&self, saved: &SavedHome) -> bool {
        self.state.targets_of(&saved.home.name()).next().is_some()
    }

    /// Returns `true` if a service that writes to a host directory is restored, or waits since an earlier restore.
    fn needs_home(&self, saved: &SavedHome) -> bool {
        let Some(spec) = self.state.specs().find(|spec| spec.name == saved.home.service) else { return false };
        let is_open = match self.views.homes.get(&saved.home.name()) {
            Some((node, _)) => *node == saved.node_id,
            None => self.views.services.named(spec.name.as_str()).is_none(),
        };
        is_open && saved.home.kind == HomeKind::Written && self.scope.has_service(spec)
    }

    async fn backup_of(
        &self,
        saved: &SavedHome,
        nodes: &BTreeMap<String, NodeId>,
    ) -> Result<(Destination, Chosen), Lack> {
        // The winner depends only on the backup, so a repeated restore agrees with it.
        let at = self.replacement(saved, nodes);
        let rank = |one: &SavedHome| (!self.has_schedule(one), one.home.name());
        let mut rivals = self.state.homes.iter().filter(|other| saved.collides_with(other));
        if let Some(winner) = rivals.find(|other| self.replacement(other, nodes) == at && rank(other) < rank(saved)) {
            return Err(Lack::Collision(winner.home.name()));
        }
        if !self.has_schedule(saved) {
            return Err(Lack::NoBackup);
        }

        let found = self.sources.find(self.state, self.origin, &saved.home.name(), false).await;
        let chosen = found.map_err(Lack::Error)?.ok_or(Lack::NoBackup)?;
        let destination = Destination::check_home(self.node, &saved.home, at, self.request.force).await;
        Ok((destination.map_err(Lack::Error)?, chosen))
    }
}
