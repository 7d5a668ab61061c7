//! Names: which addresses each service name answers with.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use super::placement::Assignments;
use crate::address::{Addresses, Block};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::service::network::Attachment;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::membership::Membership;
use crate::mutation::{self, Mutation};
use crate::reports::{Reports, Running};

/// The zone in which service names live, without the final dot.
pub const ZONE: &str = "shoal.internal";

/// What the embedded DNS answers, complete: a service that is not here does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// Service name (lower case) to the addresses of its running tasks, in order of slot; empty while none runs.
    pub services: BTreeMap<String, Vec<Addresses>>,
    /// Of the services that name networks, which, and the aliases (lower case) that each has there. The others are on
    /// [`crate::intent::object::BUILT_IN`].
    pub networks: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
}

/// Who may answer: what a node says of its tasks counts as far as these agree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Homes<'a> {
    /// The addresses of each node. A task with another is left out: packets would go elsewhere.
    pub(super) blocks: &'a BTreeMap<NodeId, Block>,
    /// Which node runs each slot; nothing before format 3. Once that node has a task that runs, no other answers for
    /// the slot.
    pub(super) assignments: Option<&'a Assignments>,
}

/// So many tasks of one slot run on its node at most: an older one beside its successor.
const SIDE_BY_SIDE: usize = 2;

/// Returns the names of all services with the tasks that run, on nodes that are up, in slots that are wanted. While a
/// slot moves, its old task answers until the new one runs.
pub(super) fn names(intent: &Intent, membership: &Membership, reports: &Reports, homes: Homes<'_>) -> Names {
    if mutation::on(Mutation::LoneNodeSilent) && membership.others_up().is_empty() {
        return Names::default();
    }
    let running = Answering::of(membership, reports, homes, None);
    let services =
        intent.services().map(|one| (one.spec.name.folded().to_string(), running.answers(one).collect::<Vec<_>>()));
    Names { services: services.collect(), networks: networks(intent) }
}

/// Brings names up to date after a change that no service has a part in. Returns `true` if any answers otherwise. Only
/// those of the services in `only` can, if given.
pub(super) fn follow(
    names: &mut Names,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    homes: Homes<'_>,
    only: Option<&BTreeSet<ServiceId>>,
) -> bool {
    if mutation::on(Mutation::LoneNodeSilent) {
        let before = core::mem::replace(names, self::names(intent, membership, reports, homes));
        return before != *names;
    }
    let running = Answering::of(membership, reports, homes, only);
    let mut changed = false;
    for service in intent.services().filter(|service| only.is_none_or(|only| only.contains(&service.id))) {
        let Some(known) = names.services.get_mut(service.spec.name.folded()) else { continue };
        if !running.answers(service).eq(known.iter().copied()) {
            *known = running.answers(service).collect();
            changed = true;
        }
    }
    changed
}

/// The tasks that may answer, in order of service, slot and id.
struct Answering(Vec<Running>);

impl Answering {
    /// Returns those of all services, or of some.
    fn of(
        membership: &Membership,
        reports: &Reports,
        Homes { blocks, assignments }: Homes<'_>,
        only: Option<&BTreeSet<ServiceId>>,
    ) -> Self {
        let mut tasks = Vec::new();
        let is_asked = |task: &&Running| only.is_none_or(|only| only.contains(&task.service));
        let is_up = |node| membership.is_up(node) || mutation::on(Mutation::NamesOfTheDead);
        for (node, running) in reports.running() {
            let mut asked = running.iter().filter(is_asked).peekable();
            let Some(block) = asked.peek().filter(|_| is_up(node)).and_then(|_| blocks.get(node)) else { continue };
            let at_home = asked.filter(|task| task.addresses.iter().all(|address| block.contains(address)));
            // What it reported before it started anew may have ended.
            let assignments = assignments.filter(|_| is_of_present_epoch(membership, reports, node));
            let is_assigned = |slot| assignments.and_then(|assignments| assignments.get(&slot)) == Some(node);
            tasks.extend(at_home.map(|task| (is_assigned((task.service, task.slot)), *task)));
        }
        let key = |(_, task): &(bool, Running)| (task.service, task.slot, task.id);
        tasks.sort_by_key(key);
        let slots = tasks.chunk_by(|(_, one), (_, other)| (one.service, one.slot) == (other.service, other.slot));
        let mut tasks: Vec<_> = slots.flat_map(of_slot).copied().collect();
        // No two nodes have a task of one id, unless one lies: then the last counts.
        tasks.dedup_by(|next, kept| {
            let same = key(next) == key(kept);
            if same {
                *kept = *next;
            }
            same
        });
        Self(tasks.into_iter().map(|(_, task)| task).collect())
    }

    /// Returns what a service answers.
    fn answers(&self, service: &Service) -> impl Iterator<Item = Addresses> {
        let first = self.0.partition_point(|task| task.service < service.id);
        let own = self.0[first..].iter().take_while(|task| task.service == service.id);
        own.filter(|task| service.spec.has_slot(task.slot)).map(|task| task.addresses)
    }
}

/// Returns those of the tasks in one slot that answer; of each it is said whether it runs where the slot is assigned.
fn of_slot(tasks: &[(bool, Running)]) -> impl Iterator<Item = &(bool, Running)> {
    let arrived = tasks.iter().any(|(assigned, _)| *assigned);
    let most = if arrived { SIDE_BY_SIDE } else { tasks.len() };
    tasks.iter().filter(move |(assigned, _)| *assigned == arrived).take(most)
}

fn is_of_present_epoch(membership: &Membership, reports: &Reports, node: &NodeId) -> bool {
    let epoch = membership.members().get(node).map(|member| member.meta.epoch);
    reports.of(node).map(|report| report.head().epoch) >= epoch
}

fn networks(intent: &Intent) -> BTreeMap<String, BTreeMap<String, BTreeSet<String>>> {
    let aliases = |attachment: &Attachment| attachment.aliases.iter().map(|alias| alias.folded().to_string()).collect();
    let on = |spec: &ServiceSpec| {
        spec.networks.iter().map(|attachment| (attachment.network.to_string(), aliases(attachment))).collect()
    };
    let named = intent.services().map(|service| intent.in_force(service)).filter(|spec| !spec.networks.is_empty());
    named.map(|spec| (spec.name.folded().to_string(), on(&spec))).collect()
}
