//! Chooses the node of each slot whose host paths have no [home](crate::intent::model::home) yet.
//!
//! Every node checks such a path on its own host and reports what it has found. Every node then makes the same choice,
//! and the chosen node writes the claim. A slot takes the first of these nodes that suits its service:
//!
//! 1. The node on which its task runs already.
//! 2. The home of another service that writes the same path, or a path above or below it.
//! 3. A node on which the path has contents.
//! 4. The node to which it is assigned.
//!
//! The choice is not part of the plan, which follows only the claims. See `docs/internals/placement.md#host-paths`.

mod index;
mod open;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use self::index::{PathIndex, PathUser};
use self::open::{OpenPath, OpenSlot, Writer};
use super::StateRef;
use crate::id::{NodeId, ServiceId};
use crate::intent::model::home::{Home, HomeKind};
use crate::intent::model::service::container::VolumeName;
use crate::intent::model::service::mounts::has_template;
use crate::reports::host_paths::{PATHS_MAX, PathKey, PathState};

/// A path that every node must check on its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathCheck {
    pub service: ServiceId,
    /// The slot for which the templates in the path must be expanded.
    pub slot: u32,
    pub path: String,
}

/// A slot that must not start a task with one of its host paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathWait {
    pub path: String,
    /// The name that the path's home will have.
    pub home: VolumeName,
    pub reason: PathObstacle,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PathObstacle {
    /// This node is up, but has not yet reported what it has at the path.
    Unchecked(NodeId),
    /// This node has the data, and has yet to write its claim. That lasts only if the node is down.
    Unclaimed(NodeId),
    /// This node has the data, but other data of the slot is elsewhere.
    Apart(NodeId),
    /// Another slot of the service writes to the path.
    SecondWriter,
}

/// A home that a node must claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChosenHome {
    pub(crate) node: NodeId,
    pub(crate) key: PathKey,
    pub(crate) home: Home,
}

/// The state of all host paths that have no home.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HomeChoices {
    pub checks: BTreeMap<PathKey, PathCheck>,
    pub waits: BTreeMap<(ServiceId, u32), PathWait>,
    pub(crate) chosen: BTreeMap<VolumeName, ChosenHome>,
}

impl HomeChoices {
    pub fn of(cluster: StateRef<'_>) -> Self {
        if !cluster.intent.has_homes() {
            return Self::default();
        }

        let written = PathIndex::of_homes(cluster.intent.homes());
        let slots = open::slots(cluster, &written);
        let mut chooser = Chooser { cluster, written, unchecked: PathIndex::default(), choices: Self::default() };
        for slot in &slots {
            chooser.request_checks(slot);
        }
        for slot in &slots {
            chooser.choose(slot);
        }
        chooser.choices
    }
}

struct Chooser<'a> {
    cluster: StateRef<'a>,
    /// The paths that services write, including the homes that have just been chosen.
    written: PathIndex,
    /// The paths that a node has yet to check, with that node.
    unchecked: PathIndex,
    choices: HomeChoices,
}

/// The nodes on which a path has its data.
struct Evidence {
    homes: BTreeSet<NodeId>,
    filled: BTreeSet<NodeId>,
}

impl Evidence {
    fn any_node(&self) -> Option<NodeId> {
        self.homes.first().or(self.filled.first()).copied()
    }

    /// Returns `true` if a task on a node would miss data that another node has.
    fn rules_out(&self, node: &NodeId) -> bool {
        self.any_node().is_some() && !self.homes.contains(node) && !self.filled.contains(node)
    }
}

impl Chooser<'_> {
    fn state(&self, node: &NodeId, path: &OpenPath) -> Option<PathState> {
        let report = self.cluster.reports.of(node).filter(|_| self.cluster.membership.is_up(node));
        report?.host_paths.get(&path.key).copied()
    }

    fn exists(&self, node: &NodeId, path: &OpenPath) -> bool {
        matches!(self.state(node, path), Some(PathState::Empty | PathState::Filled))
    }

    /// Returns the first of a slot's nodes that has found this at a path.
    fn finder(&self, slot: &OpenSlot<'_>, path: &OpenPath, state: PathState) -> Option<NodeId> {
        slot.nodes().iter().find(|node| self.state(node, path) == Some(state)).copied()
    }

    /// Returns a node that is up, and whose report the choice for a path needs.
    fn missing_report(&self, slot: &OpenSlot<'_>, path: &OpenPath) -> Option<NodeId> {
        let mut up = slot.nodes().iter().filter(|node| self.cluster.membership.is_up(node));
        up.find(|node| self.state(node, path).is_none()).copied()
    }

    fn request_checks(&mut self, slot: &OpenSlot<'_>) {
        for path in slot.paths.iter().filter(|path| path.writer != Writer::Second) {
            if self.choices.checks.len() < PATHS_MAX {
                let check = PathCheck { service: slot.service.id, slot: slot.number, path: path.path.clone() };
                self.choices.checks.entry(path.key).or_insert(check);
            }
            if self.choices.checks.contains_key(&path.key)
                && let Some(node) = self.missing_report(slot, path)
            {
                self.unchecked.insert(&path.home, node);
            }
        }
    }

    fn choose(&mut self, slot: &OpenSlot<'_>) {
        if let Some(path) = slot.paths.iter().find(|path| path.writer == Writer::Second) {
            return self.wait(slot, path, PathObstacle::SecondWriter);
        }

        // A node stops reporting a path when it has claimed it. So the wait for related paths also keeps this choice
        // from crossing a claim that is still in transit.
        for path in &slot.paths {
            let related = || self.unchecked.related(&path.path).next().filter(|_| slot.running_on.is_none());
            if let Some(node) = self.missing_report(slot, path).or_else(|| related().map(|user| user.node)) {
                return self.wait(slot, path, PathObstacle::Unchecked(node));
            }
        }

        let mut local = Vec::new();
        for path in &slot.paths {
            if let Some(node) = self.finder(slot, path, PathState::Shared) {
                if path.home.kind == HomeKind::Written {
                    self.claim(slot, path, node, Home { slot: None, kind: HomeKind::Shared, ..path.home.clone() });
                }
            } else if self.finder(slot, path, PathState::Object).is_none() {
                local.push(path);
            }
        }

        if let Some(path) = local.iter().find(|path| path.writer == Writer::SecondIfLocal) {
            return self.wait(slot, path, PathObstacle::SecondWriter);
        }
        self.choose_node(slot, &local);
    }

    /// Chooses one node for the paths of a slot that are on local file systems.
    fn choose_node(&mut self, slot: &OpenSlot<'_>, paths: &[&OpenPath]) {
        let nodes = self.nodes_with_room(slot, paths);
        let mut paths: Vec<_> = paths.iter().map(|path| (*path, self.evidence(slot, path, &nodes))).collect();
        // Without a writer, a path that is only read is an object of the host, and must not cost its service the
        // failover. But a job would succeed on an empty directory.
        paths.retain(|(path, evidence)| {
            let is_blind = self.state(&slot.assigned, path) == Some(PathState::Empty) && !evidence.filled.is_empty();
            path.home.kind == HomeKind::Written
                || !evidence.homes.is_empty()
                || (slot.service.spec.mode.is_job() && is_blind)
        });

        let common = paths.iter().find_map(|(path, _)| self.choices.chosen.get(&path.home.name()));
        let tied_to = slot.running_on.or(slot.tied_to).or(common.map(|chosen| chosen.node));
        let has_evidence = paths.iter().any(|(_, evidence)| evidence.any_node().is_some());
        let candidates = match tied_to {
            Some(node) => Vec::from([node]),
            None if has_evidence => nodes,
            None => nodes.into_iter().filter(|node| *node == slot.assigned).collect(),
        };

        let has_all =
            |node: &NodeId| paths.iter().all(|(path, found)| found.homes.contains(node) || self.exists(node, path));
        let best = candidates.into_iter().min_by_key(|node| {
            let missed = paths.iter().filter(|(_, evidence)| evidence.rules_out(node)).count();
            let followed = paths.iter().filter(|(_, evidence)| evidence.homes.contains(node)).count();
            let is_active = self.cluster.plan.node_input(node).is_some_and(|node| node.active);
            (missed, Reverse(followed), !has_all(node), *node != slot.assigned, !is_active)
        });
        let Some((first, _)) = paths.first() else { return };
        // Another slot has just taken the assigned node, and its claim will change the plan.
        let Some(best) = best else { return self.wait(slot, first, PathObstacle::Unclaimed(slot.assigned)) };

        // The start fails and names the missing path. A claim would keep the slot from trying other nodes.
        let would_miss_data = paths.iter().any(|(_, evidence)| evidence.rules_out(&slot.assigned));
        if !has_all(&best) && !has_all(&slot.assigned) && !would_miss_data && slot.running_on.is_none() {
            return;
        }

        for (path, evidence) in &paths {
            if let Some(holder) = evidence.any_node().filter(|_| evidence.rules_out(&best)) {
                return self.wait(slot, path, PathObstacle::Apart(holder));
            }
        }
        for (path, evidence) in &paths {
            if evidence.homes.contains(&best) || self.exists(&best, path) {
                self.claim(slot, path, best, path.home.clone());
            }
        }
    }

    /// Returns the nodes of a slot on which the homes of its service's other slots leave room for it.
    fn nodes_with_room(&self, slot: &OpenSlot<'_>, paths: &[&OpenPath]) -> Vec<NodeId> {
        let mut nodes = slot.nodes().to_vec();
        let spec = &slot.service.spec;
        let limit = spec.replicas_per_node_max() as usize;
        let Some(path) = paths.first().filter(|_| limit > 0 && slot.running_on.is_none()) else { return nodes };

        let mut taken: BTreeMap<NodeId, usize> = BTreeMap::new();
        for user in self.written.at(&path.path).filter(|user| user.service == spec.name) {
            if user.slot.is_some_and(|other| other != slot.number && spec.has_slot(other)) {
                *taken.entry(user.node).or_default() += 1;
            }
        }
        nodes.retain(|node| taken.get(node).is_none_or(|count| *count < limit));
        nodes
    }

    fn evidence(&self, slot: &OpenSlot<'_>, path: &OpenPath, nodes: &[NodeId]) -> Evidence {
        let filled: BTreeSet<NodeId> =
            nodes.iter().filter(|node| self.state(node, path) == Some(PathState::Filled)).copied().collect();
        if has_template(&path.path) {
            return Evidence { homes: BTreeSet::new(), filled };
        }

        // A slot follows its own earlier homes, unless it no longer writes. The service's other slots have their own
        // files, unless they may write to the same ones.
        let is_followed = |user: &&PathUser| {
            let has_same_files = user.slot.is_none() || path.home.slot.is_none() || user.slot == path.home.slot;
            let is_own = user.service == slot.service.spec.name;
            nodes.contains(&user.node) && (!is_own || (path.home.kind == HomeKind::Written && has_same_files))
        };
        // The writer of a parent directory may never have touched this path, whose files are then on another node.
        let may_have_files = |user: &&PathUser| {
            filled.is_empty() || filled.contains(&user.node) || !self.cluster.membership.is_up(&user.node)
        };

        let above = self.written.above(&path.path).filter(may_have_files);
        let homes = self.written.within(&path.path).chain(above).filter(is_followed).map(|user| user.node).collect();
        Evidence { homes, filled }
    }

    fn claim(&mut self, slot: &OpenSlot<'_>, path: &OpenPath, node: NodeId, home: Home) {
        if home.kind == HomeKind::Written {
            self.written.insert(&home, node);
        }
        let chosen = self.choices.chosen.entry(home.name()).or_insert(ChosenHome { node, key: path.key, home });
        let node = chosen.node;
        self.wait(slot, path, PathObstacle::Unclaimed(node));
    }

    fn wait(&mut self, slot: &OpenSlot<'_>, path: &OpenPath, reason: PathObstacle) {
        let wait = PathWait { path: path.path.clone(), home: path.home.name(), reason };
        self.choices.waits.insert((slot.service.id, slot.number), wait);
    }
}
