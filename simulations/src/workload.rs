//! Simulated operators who change services and nodes, and the ledger of the responses that they received.
//!
//! Most services have one operator on one node, so their final state is known: the last acknowledged write, or a write
//! that was attempted after it. Services named `shared…` are written on any node. For those, any attempted write may
//! win, but all nodes must agree.
//!
//! [`objects`] and [`volumes`] cover networks, secrets, configs and volumes. [`edits`] covers slow read-modify-write
//! clients.

pub(crate) mod edits;
pub(crate) mod objects;
mod schedules;
mod specs;
pub(crate) mod trust;
pub(crate) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::crdt::Context;
use shoal_cluster::crdt::{Actor, Dot, Version};
use shoal_cluster::id::ObjectId;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::name::Name;
use shoal_cluster::{Cluster, Command, CommandError, Receipt};

pub(crate) use self::specs::{BAD_EXIT, Flaw, JOB, flaw, is_flawed, is_of_job};
use self::specs::{spec, update, zone};
use crate::checkers::virtual_services::free_port;
use crate::checkers::{overruled, removed, watch};
use crate::options::Fault;
use crate::world::World;

/// The label that holds the sequence number of a write.
pub(crate) const WRITE_LABEL: &str = "write";
/// One in this many services is written on any node.
pub(crate) const SHARED_OF: u64 = 4;
/// A write to an existing service is an update if its roll, modulo 100, is at least this. Lower rolls remove the
/// service or roll it back.
pub(crate) const UPDATES: u64 = 20;
/// One in this many services is fenced. That never changes during a service's life.
const FENCED_OF: u64 = 8;
/// The node label that constraints and spread preferences use.
pub(crate) const ZONE: &str = "zone";
/// At most one in this many nodes is paused or drained.
const IDLE_PART: usize = 3;
/// The exclusive upper limit of replica counts.
const REPLICAS_MAX: u64 = 8;

/// The sequence number of a write, or `None` for a removal.
pub(crate) type Wanted = Option<u64>;

/// All writes of one service or object.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The last write that was acknowledged.
    pub(crate) acknowledged: Option<Wanted>,
    /// The version of the last acknowledged write. A sequence number does not identify it, because a rollback repeats
    /// an earlier number.
    pub(crate) last: Option<Version>,
    /// The later writes that never got a response, and those that the update of a secret has repeated.
    pub(crate) unanswered: Vec<Wanted>,
    /// Earlier acknowledged writes. One of them may win if the last write is lost with its author's disk.
    before: Vec<Wanted>,
}

/// The operators' writes and the responses that they received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// The history of each service and object that has a single operator.
    pub(crate) histories: BTreeMap<Key, History>,
    /// How many writes were attempted, and how many were acknowledged.
    pub(crate) tried: u64,
    pub(crate) acknowledged: u64,
    /// The lower and upper bound on the number of entries from a newer release. All nodes must keep these entries,
    /// although no node can read them.
    pub(crate) future_entries: (u64, u64),
    /// Every acknowledged write to any service, node or object.
    pub(crate) written: Vec<(Key, Dot)>,
    /// The secrets and configs whose contents were lost with the only disk that had all their parts.
    pub(crate) unshared: BTreeSet<ObjectId>,
    /// The pending write of each slow client, by node and service.
    pub(crate) edits: BTreeMap<(usize, u64), edits::Edit>,
    /// Writes that unauthorised members have forged.
    pub(crate) forged: Vec<Entry>,
    /// The keys that another operator rewrote by replacing the contents of a secret or config.
    pub(crate) rewritten: BTreeSet<Key>,
    /// The objects that were removed while a manager was down, and that return if a service uses them.
    pub(crate) restorable: BTreeSet<Key>,
    /// The writes that a revocation has discarded, and the writes that they had replaced.
    pub(crate) revoked: BTreeMap<Key, Context>,
    /// The stored writes that have overwritten each acknowledged write, directly or through one another.
    pub(crate) successors: BTreeMap<(Actor, u64), Vec<Dot>>,
    /// The spec that each acknowledged write of a node has changed.
    pub(crate) specs_before: BTreeMap<(Actor, u64), NodeSpec>,
    /// The manager terms that the first node revoked.
    pub(crate) revocations: Vec<trust::Revocation>,
    /// Whether a machine has lost its log, with its disk or because it has joined again as a new node.
    pub(crate) has_lost_log: bool,
    /// Whether a step has set a wall clock.
    pub(crate) has_set_clock: bool,
    /// Whether an operator has tried to remove or demote a node.
    pub(crate) has_tried_revocation: bool,
    pub(crate) containers_started: u64,
    /// The violations that were found while the world ran.
    pub(crate) violations: Vec<String>,
}

impl Ledger {
    pub(crate) fn note_revoked(&mut self, core: &Cluster) {
        for key in core.intent().revoked_keys() {
            let writes = self.revoked.entry(key.clone()).or_default();
            for version in core.intent().revoked_versions(key) {
                writes.merge(&version.context);
                writes.add(version.dot);
            }
        }
    }

    pub(crate) fn was_revoked(&self, key: &Key, dot: &Dot) -> bool {
        self.revoked.get(key).is_some_and(|writes| writes.covers(dot))
    }
}

/// Creates, updates, rolls back or removes a service. Only a shared service is written on `node`.
pub(crate) fn write(world: &mut World, service: u64, node: usize, roll: u64) {
    let shared = service % SHARED_OF == SHARED_OF - 1;
    let home = world.manager(if shared { node } else { service as usize });
    let name = if shared { format!("shared{service}") } else { format!("own{service}") };
    if !world.nodes[home].is_responsive(world.at_us) {
        return;
    }

    let write = world.ledger.tried + 1;
    let is_released = world.nodes[home].core().is_none();
    let Some(core) = world.core(home) else { return };
    let known = Name::new(&name).expect("the name is valid");
    let current = core.intent().service_named(&known).cloned();
    let is_revoked = is_released && core.intent().revoked_keys().any(|key| *key == Key::service(&known));
    let (mut command, wanted) = match current {
        None => {
            let mut spec = spec(core, &name, write, roll);
            objects::draw(core, &mut spec, roll);
            if !spec.mode.is_job() {
                spec.endpoint.ports.extend(free_port(core));
            }
            (Command::CreateService(spec), Some(write))
        }
        Some(service) if roll % 100 < 15 => (Command::RemoveService(service.id), None),
        Some(service) if roll % 100 < UPDATES && !service.earlier_versions().is_empty() => {
            let Service { id, index: version, .. } = service;
            let history = service.earlier_versions();
            let kept = &history[(roll >> 8) as usize % history.len()];
            let written = kept.spec.labels.get(WRITE_LABEL).and_then(|label| label.parse().ok());
            (Command::RollbackService { id, version, to: Some(kept.version) }, written)
        }
        Some(service) => (update(core, service, write, roll), Some(write)),
    };

    if world.options.volumes {
        volumes::draw(&mut command, roll);
    }
    if world.options.has(Fault::MixedVersions) {
        volumes::draw_nfs(&mut command, roll, world.options.shares);
    }
    if world.options.slot_volumes {
        volumes::draw_per_slot(&mut command, roll);
    }
    if world.options.shares {
        volumes::draw_share(&mut command, roll);
    }
    volumes::allow_moves(&mut command);
    volumes::allow_writers(&mut command);
    if world.options.schedules {
        schedules::draw(&mut command, roll);
    }

    world.ledger.tried = write;
    match world.command(home, command) {
        // An older version of the spec may refer to objects that were removed.
        Some(Err(CommandError::Gone { .. } | CommandError::NoSuchObject { .. })) => {
            world.count("services whose networks or secrets are gone");
        }
        Some(Err(CommandError::FormatBehind { .. })) => world.count("services that wait for an upgrade"),
        Some(Err(CommandError::VolumesApart { .. })) => world.count("services whose volumes are on two nodes"),
        // A released core is read from its records, which lack the services that it keeps running after a revocation.
        Some(Err(CommandError::NameTaken(_))) if is_revoked => world.count("names that a revoked service still has"),
        answer => note(world, home, &Key::service(&known), shared, wanted, answer),
    }
}

/// Changes the CPU reservation of a service that is not shared.
pub(crate) fn reserve(world: &mut World, service: u64, millicpus: u32) {
    let home = world.manager(service as usize);
    let name = Name::new(&format!("own{service}")).expect("the name is valid");
    let write = world.ledger.tried + 1;
    if !world.nodes[home].is_responsive(world.at_us) {
        return;
    }

    let Some(core) = world.core(home) else { return };
    let Some(Service { id, index: version, mut spec, .. }) = core.intent().service_named(&name).cloned() else {
        return;
    };
    spec.reserved.nano_cpus = u64::from(millicpus) * 1_000_000;
    spec.labels.insert(WRITE_LABEL.to_owned(), write.to_string());
    objects::drop_gone(core, &mut spec);

    world.ledger.tried = write;
    let answer = world.command(home, Command::UpdateService { id, version, spec });
    if !matches!(answer, Some(Err(CommandError::VolumesApart { .. }))) {
        note(world, home, &Key::service(&name), false, Some(write), answer);
    }
}

/// Records the response to a write in the ledger.
fn note(
    world: &mut World,
    node: usize,
    key: &Key,
    shared: bool,
    wanted: Wanted,
    answer: Option<Result<Receipt, CommandError>>,
) {
    match answer {
        Some(Err(CommandError::TakesRoom { .. })) => world.count("reservations that would displace tasks"),
        None if shared => {}
        None => world.ledger.histories.entry(key.clone()).or_default().unanswered.push(wanted),
        Some(Ok(_)) => {
            world.ledger.acknowledged += 1;
            let last = track_write(world, node, key);
            if shared {
                return;
            }
            let history = world.ledger.histories.entry(key.clone()).or_default();
            history.before.extend(history.acknowledged);
            history.before.append(&mut history.unanswered);
            history.acknowledged = Some(wanted);
            history.last = last;
        }
        Some(Err(error)) => world.ledger.violations.push(refused(node, &error)),
    }
}

/// Drains, pauses or activates a node, or moves it to another zone.
pub(crate) fn update_node(world: &mut World, node: usize, at: usize, roll: u64) {
    let at = world.manager(at);
    if !world.nodes[at].is_responsive(world.at_us) {
        return;
    }

    let id = world.nodes[node].id;
    let most = world.nodes.len() / IDLE_PART;
    let Some(core) = world.core(at) else { return };
    let wanted = core.intent().nodes();
    let idle = wanted.values().filter(|node| node.spec.availability != Availability::Active).count();
    let (version, mut spec) =
        wanted.get(&id).map_or((0, NodeSpec::default()), |current| (current.index, current.spec.clone()));
    let before = spec.clone();
    match roll % 5 {
        0 if idle < most => spec.availability = Availability::Drain,
        1 if idle < most => spec.availability = Availability::Pause,
        0..=2 => spec.availability = Availability::Active,
        _ => {
            spec.labels.insert(ZONE.to_owned(), zone(roll >> 8));
        }
    }

    match world.command(at, Command::UpdateNode { node: id, version, spec }) {
        // The manager may have crashed, or may not know the node yet. The node may also have been removed.
        None | Some(Err(CommandError::NoSuchNode(_) | CommandError::NodeRemoved(_))) => {}
        Some(Ok(_)) => {
            world.count("writes of nodes");
            if let Some(Version { dot, .. }) = track_write(world, at, &Key::node(&id)) {
                world.ledger.specs_before.entry((dot.actor, dot.counter)).or_insert(before);
            }
        }
        Some(Err(error)) => world.ledger.violations.push(refused(at, &error)),
    }
}

/// Checks that an acknowledged write is on its author's disk, and records that every node must keep the write.
fn track_write(world: &mut World, node: usize, key: &Key) -> Option<Version> {
    let own = Actor { node: world.nodes[node].id, epoch: world.nodes[node].begun };
    let last = world.core(node).and_then(|core| overruled::last_of(core, own, key)).cloned();
    if let Some(last) = &last {
        world.ledger.written.push((key.clone(), last.dot));
    }

    if let Some(core) = world.nodes[node].core()
        && let Err(what) = watch::durable(core, &world.nodes[node].disk, key)
    {
        world.ledger.violations.push(format!("durability: node {node} {what}"));
    }
    last
}

fn refused(node: usize, error: &CommandError) -> String {
    format!("durability: node {node} rejected a write that was based on its own state: {error}")
}

/// Exempts the writes that exist only on the disk of `node`, which is about to be lost.
pub(crate) fn forget_unshared(world: &mut World, node: usize) {
    let others = world.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    let entries = others.flat_map(|(_, other)| removed::entries(other.disk.records()));
    let values = entries.filter(|entry| entry.version.value.is_some());
    let held: BTreeSet<(Actor, u64)> =
        values.map(|entry| (entry.version.dot.actor, entry.version.dot.counter)).collect();

    let lost = world.nodes[node].id;
    world.ledger.written.retain(|(_, dot)| dot.actor.node != lost);
    for history in world.ledger.histories.values_mut() {
        history.last.take_if(|last| !held.contains(&(last.dot.actor, last.dot.counter)));
        if history.last.is_none() {
            history.unanswered.extend(history.acknowledged.take());
            history.unanswered.append(&mut history.before);
        }
    }

    let unshared = objects::unshared(world, node);
    world.ledger.unshared.extend(unshared);
}

/// Returns the sequence number of the write that an entry holds.
pub(crate) fn number(entry: &Entry) -> Option<u64> {
    entry.service().as_ref().map_or_else(|| objects::number(entry), at_write)
}

/// Returns the sequence number of the write that a node holds under a key.
pub(crate) fn held(core: &Cluster, key: &Key) -> Wanted {
    match key.kind() {
        Some(Kind::Service) => core.intent().service_named(&Name::new(&key.name).ok()?).and_then(at_write),
        _ => objects::find(core, key).map(|(_, write)| write),
    }
}

/// An automatic rollback restores an earlier label, but the stored write stays.
fn at_write(service: &Service) -> Option<u64> {
    let (_, written) = service.versions().next()?;
    written.labels.get(WRITE_LABEL)?.parse().ok()
}
