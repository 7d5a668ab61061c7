//! Computes the DNS records of services from the tasks that nodes report as running.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::placement::Assignments;
use crate::address::{Addresses, Block};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::object::BUILT_IN;
use crate::intent::model::service::dotted::DottedName;
use crate::intent::model::service::network::Attachment;
use crate::intent::model::service::{Service, ServiceSpec};
use crate::membership::Membership;
use crate::mutation::{self, Mutation};
use crate::reports::{Reports, Running};

/// The DNS zone of service names, without the final dot.
pub const ZONE: &str = "shoal.internal";

/// The complete data for the embedded DNS server. A service that is not listed does not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Names {
    /// Maps each lower-case service name to the addresses of its running tasks, sorted by slot.
    pub services: BTreeMap<String, Vec<Addresses>>,
    /// Maps a service name to its networks, and each network to the service's lower-case aliases there. Services that
    /// are not listed are on the [default network](BUILT_IN).
    pub networks: BTreeMap<String, BTreeMap<String, BTreeSet<String>>>,
}

/// The owners of addresses and slots. Reports are checked against these, so a node cannot attract others' traffic.
#[derive(Clone, Copy, Debug)]
pub(super) struct Owners<'a> {
    /// The address block of each node. A task with an address outside its node's block is left out.
    pub(super) blocks: &'a BTreeMap<NodeId, Block>,
    /// The node of each slot. Once that node runs a task in the slot, the tasks that other nodes report for the slot
    /// are left out.
    pub(super) assignments: &'a Assignments,
}

/// The most tasks that a slot can have on its assigned node: an old task and its replacement.
const TASKS_PER_SLOT_MAX: usize = 2;

/// Updates the records of all services, and returns `true` if any record changed. A record lists the running tasks
/// that are on nodes that are up and in slots that still exist. While a slot moves, its old task is listed until the
/// new task is running.
pub(super) fn recompute(
    names: &mut Arc<Names>,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    owners: Owners<'_>,
) -> bool {
    if mutation::on(Mutation::LoneNodeSilent) && membership.others_up().is_empty() {
        return *core::mem::take(names) != Names::default();
    }

    let running = Answering::of(membership, reports, owners, None);
    let networks = networks(intent);
    let is_current = names.networks == networks
        && names.services.len() == intent.service_count()
        && intent.services().zip(&names.services).all(|(service, (name, known))| {
            service.spec.name.folded() == name.as_str() && running.answers(service).eq(known.iter().copied())
        });
    if is_current {
        return false;
    }

    let services = intent
        .services()
        .map(|service| (service.spec.name.folded().to_string(), running.answers(service).collect::<Vec<_>>()));
    *names = Arc::new(Names { services: services.collect(), networks });
    true
}

/// Updates the records after a change that left all service specs unchanged. Returns `true` if any record changed. If
/// `only` is given, only those services are checked.
pub(super) fn follow(
    names: &mut Arc<Names>,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    owners: Owners<'_>,
    only: Option<&BTreeSet<ServiceId>>,
) -> bool {
    if mutation::on(Mutation::LoneNodeSilent) {
        return recompute(names, intent, membership, reports, owners);
    }

    let running = Answering::of(membership, reports, owners, only);
    let mut changed = false;
    for service in intent.services().filter(|service| only.is_none_or(|only| only.contains(&service.id))) {
        let name = service.spec.name.folded();
        let Some(known) = names.services.get(name) else { continue };
        if !running.answers(service).eq(known.iter().copied()) {
            Arc::make_mut(names).services.insert(name.to_string(), running.answers(service).collect());
            changed = true;
        }
    }

    changed
}

/// The tasks that may appear in DNS, sorted by service, slot and id.
struct Answering(Vec<Running>);

/// A running task that a node has reported.
#[derive(Clone, Copy)]
struct Candidate {
    task: Running,
    /// Whether the task's slot is assigned to the reporting node.
    is_assigned: bool,
}

impl Answering {
    /// Collects the tasks of the services in `only`, or of all services.
    fn of(membership: &Membership, reports: &Reports, owners: Owners<'_>, only: Option<&BTreeSet<ServiceId>>) -> Self {
        let is_wanted = |task: &&Running| only.is_none_or(|only| only.contains(&task.service));
        let is_up = |node| membership.is_up(node) || mutation::on(Mutation::NamesOfTheDead);

        let mut candidates = Vec::new();
        for (node, running) in reports.running() {
            let mut wanted = running.iter().filter(is_wanted).peekable();
            if wanted.peek().is_none() || !is_up(node) {
                continue;
            }
            let Some(block) = owners.blocks.get(node) else { continue };

            // Tasks that a node reported before it restarted may have exited, so they do not displace other tasks.
            let is_current = is_report_current(membership, reports, node);
            let is_assigned = |slot| is_current && owners.assignments.get(&slot) == Some(node);
            let in_block = wanted.filter(|task| task.addresses.iter().all(|address| block.contains(address)));
            candidates.extend(
                in_block.map(|task| Candidate { task: *task, is_assigned: is_assigned((task.service, task.slot)) }),
            );
        }

        let key = |task: &Running| (task.service, task.slot, task.id);
        candidates.sort_by_key(|candidate| key(&candidate.task));
        let slots = candidates
            .chunk_by(|one, other| (one.task.service, one.task.slot) == (other.task.service, other.task.slot));
        let mut tasks: Vec<Running> = slots.flat_map(answering_in_slot).collect();

        // Two nodes report the same task id only if one of them lies. The last report wins.
        tasks.dedup_by(|next, kept| {
            let same = key(next) == key(kept);
            if same {
                *kept = *next;
            }
            same
        });

        Self(tasks)
    }

    /// Returns the addresses of a service's tasks. Tasks on the host network do not use theirs, and are left out.
    fn answers(&self, service: &Service) -> impl Iterator<Item = Addresses> {
        let first = self.0.partition_point(|task| task.service < service.id);
        let own = self.0[first..].iter().take_while(|task| task.service == service.id);
        let answers = |task: &&Running| service.spec.has_slot(task.slot) && !service.is_on_host_network(task.revision);
        own.filter(answers).map(|task| task.addresses)
    }
}

/// Selects the tasks of one slot that appear in DNS: the tasks on the assigned node if it has any, or else all tasks.
fn answering_in_slot(candidates: &[Candidate]) -> impl Iterator<Item = Running> {
    let has_arrived = candidates.iter().any(|candidate| candidate.is_assigned);
    let limit = if has_arrived { TASKS_PER_SLOT_MAX } else { candidates.len() };
    candidates
        .iter()
        .filter(move |candidate| candidate.is_assigned == has_arrived)
        .take(limit)
        .map(|candidate| candidate.task)
}

/// Returns `true` if a node's report was made after the node's latest start.
fn is_report_current(membership: &Membership, reports: &Reports, node: &NodeId) -> bool {
    let epoch = membership.members().get(node).map(|member| member.meta.epoch);
    reports.of(node).map(|report| report.head().epoch) >= epoch
}

fn networks(intent: &Intent) -> BTreeMap<String, BTreeMap<String, BTreeSet<String>>> {
    let aliases = |attachment: &Attachment| {
        let plain = attachment.aliases.iter().map(|alias| alias.folded().to_string());
        plain.chain(attachment.dotted_aliases.iter().map(DottedName::folded)).collect()
    };
    // The tasks that an update has not reached yet need the networks of the base.
    let attached = intent.services().filter_map(|service| {
        let specs: Vec<&ServiceSpec> =
            intent.in_use(service).filter(|spec| !spec.task.container.host_network).collect();
        if !specs.is_empty() && specs.iter().all(|spec| spec.networks.is_empty()) {
            return None;
        }

        // The spec in force comes last, so that its aliases apply.
        let mut networks: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for spec in specs.iter().rev() {
            if spec.networks.is_empty() {
                networks.insert(BUILT_IN.to_string(), BTreeSet::new());
            }
            for attachment in &spec.networks {
                networks.insert(attachment.network.to_string(), aliases(attachment));
            }
        }
        Some((service.spec.name.folded().to_string(), networks))
    });
    attached.collect()
}
