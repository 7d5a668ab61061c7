//! Keeps a restored service from starting on an empty host directory.
//!
//! A restore gives each home back to the node that had it. That node is lost, so the service waits until the directory
//! is restored from its backup, or until an operator has copied the files and places the home.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::home::{Home, HomeKind};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::io::BackupCommand;
use shoal_cluster::{Command, NodeId, Views};

use super::plan::{Planner, Step};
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
            let (_, advice) = self.waiting.iter().find(|(other, _)| other.contains(own) || own.contains(other))?;
            Some(advice.clone())
        })
    }
}

impl<'a> Planner<'a> {
    /// `nodes` has the replacement of each node in the backup.
    pub(super) async fn homes(&self, nodes: &BTreeMap<String, NodeId>) -> Homes<'a> {
        let mut homes = Homes::default();
        let mut restored: Vec<&SavedHome> = Vec::new();
        let mut lacking = Vec::new();
        let mut claims = Vec::new();
        for saved in self.state.homes.iter().filter(|saved| self.needs_home(saved)) {
            if !self.views.homes.contains_key(&saved.home.name()) {
                claims.push(saved);
            }
            // A node of this cluster still has its files.
            if self.views.member(&saved.node_id).is_some() || restored.iter().any(|other| other.contains(saved)) {
                continue;
            }

            let at = nodes.get(&saved.node).copied().unwrap_or(self.node.cluster().about.id);
            match self.backup_of(saved, at).await {
                Ok(found) => {
                    restored.push(saved);
                    homes.restored.push(found);
                }
                Err(reason) => lacking.push((saved, at, reason)),
            }
        }

        // Placing a home also places the other homes in its directory.
        lacking.retain(|(saved, ..)| !restored.iter().any(|other| other.contains(saved)));
        for (saved, at, reason) in lacking {
            let Home { path, .. } = &saved.home;
            let name = saved.home.name();
            if self.request.empty_volumes {
                claims.retain(|claim| claim.home != saved.home);
                homes.steps.push(Step::skip("home", name, format!("the files in {path} are not restored: {reason:#}")));
                continue;
            }

            let node = node_name(self.views, &at);
            let advice = format!(
                "it waits for the files in {path}, which are not restored ({reason:#}): put them on node {node}, and \
                 run `shoal volume place --force {name} {node}`"
            );
            homes.waiting.push((saved, advice));
        }

        for SavedHome { home, node_id, .. } in claims {
            let command = Command::Backup(BackupCommand::RestoreHome(home.clone(), *node_id));
            homes.steps.push(Step::create("home", home.name(), command).providing(&home.name()));
        }
        homes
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

    async fn backup_of(&self, saved: &SavedHome, at: NodeId) -> anyhow::Result<(Destination, Chosen)> {
        let name = saved.home.name();
        let is_scheduled = self.state.targets_of(&name).next().is_some();
        let found = if is_scheduled { self.sources.find(self.state, self.origin, &name, false).await? } else { None };
        let Some(chosen) = found else { anyhow::bail!("they have no backup") };
        Ok((Destination::check_home(self.node, &saved.home, at, self.request.force).await?, chosen))
    }
}
