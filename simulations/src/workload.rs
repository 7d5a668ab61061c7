//! The workload: operators who create, update, scale and remove services and drain, pause and label nodes, and the
//! ledger of the answers that they got.
//!
//! Each service has one operator, at one node, so that what must be true at the end is known: the last write that was
//! acknowledged, or one tried after it. Services named `shared…` are written from everywhere: there, any write that
//! was tried may win, but all nodes must agree. Networks, secrets, configs and volumes are in [`objects`] and
//! [`volumes`], clients that write what they read some time ago in [`edits`].

pub(crate) mod edits;
pub(crate) mod objects;
mod specs;
pub(crate) mod trust;
pub(crate) mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::crdt::{Actor, Dot, Vector};
use shoal_cluster::id::ObjectId;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::node::{Availability, NodeSpec};
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::trust::role_log::Signatory;
use shoal_cluster::name::Name;
use shoal_cluster::record::Record;
use shoal_cluster::{Cluster, Command, CommandError, Receipt};

pub(crate) use self::specs::{BAD_EXIT, Flaw, flaw, is_flawed, is_of_job};
use self::specs::{spec, update, zone};
use crate::checkers::virtual_services::free_port;
use crate::checkers::{overruled, watch};
use crate::options::Fault;
use crate::world::World;

/// The label that carries the number of the write.
pub(crate) const WRITE_LABEL: &str = "write";
/// Of four services one is written by everybody.
pub(crate) const SHARED_OF: u64 = 4;
/// Of a hundred writes of a service that is there the first remove it, some more roll it back, and those from here on
/// update it.
pub(crate) const UPDATES: u64 = 20;
/// Of so many services one is fenced, for its whole life.
const FENCED_OF: u64 = 8;
/// The label of nodes by which services choose and spread.
pub(crate) const ZONE: &str = "zone";
/// One in so many nodes may be paused or drained.
const IDLE_PART: usize = 3;
/// Most replicas that operators ask for.
const REPLICAS_MAX: u64 = 8;

/// The number of a write; `None` for a removal.
pub(crate) type Wanted = Option<u64>;

/// All writes of one service or object.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The last write that was acknowledged.
    pub(crate) acknowledged: Option<Wanted>,
    /// Writes tried since then whose answer never came.
    pub(crate) unanswered: Vec<Wanted>,
    /// Writes acknowledged before, as long as nobody but their writer may hold the last.
    before: Vec<Wanted>,
}

/// The writes of operators, and the answers that they got.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Of the services and objects with one operator.
    pub(crate) histories: BTreeMap<Key, History>,
    /// How many writes were tried, and acknowledged.
    pub(crate) tried: u64,
    pub(crate) acknowledged: u64,
    /// How many entries a newer binary wrote, at least and at most, which all nodes must keep though none can read
    /// them.
    pub(crate) future_entries: (u64, u64),
    /// Every write that was acknowledged, whoever may write that service, node or object.
    pub(crate) written: Vec<(Key, Dot)>,
    /// Secrets and configs whose bytes went with the only disk that had them all.
    pub(crate) unshared: BTreeSet<ObjectId>,
    /// What clients have read, by node and service, and will write.
    pub(crate) edits: BTreeMap<(usize, u64), edits::Edit>,
    /// Forged writes of members that may not write them.
    pub(crate) forged: Vec<Entry>,
    /// What was written by another than its operator, as a secret got other bytes.
    pub(crate) rewritten: BTreeSet<Key>,
    /// Where a write was set aside, since its author was revoked by one who had not heard of it.
    pub(crate) set_aside: BTreeSet<Key>,
    /// The seats that the first node has revoked, each with the writes that it knew then.
    pub(crate) cuts: Vec<(Signatory, Vector)>,
    /// What was found wrong while the world ran.
    pub(crate) violations: Vec<String>,
}

/// Lets an operator write or remove a service, at its own node or at `node` if it is everybody's.
pub(crate) fn write(world: &mut World, service: u64, node: usize, roll: u64) {
    let shared = service % SHARED_OF == SHARED_OF - 1;
    let home = world.manager(if shared { node } else { service as usize });
    let name = if shared { format!("shared{service}") } else { format!("own{service}") };
    if !world.nodes[home].hears(world.at_us) {
        return;
    }
    let (write, has_volumes) = (world.ledger.tried + 1, world.options.volumes);
    let has_ports = !world.options.has(Fault::MixedVersions);
    let Some(core) = world.core(home) else { return };
    let known = Name::new(&name).expect("a plain name");
    let present = core.intent().service_named(&known).cloned();
    let (mut command, wanted) = match present {
        None => {
            let mut spec = spec(core, &name, write, roll);
            objects::draw(core, &mut spec, roll);
            spec.endpoint.ports.extend(free_port(core).filter(|_| has_ports && !spec.mode.is_job()));
            (Command::CreateService(spec), Some(write))
        }
        Some(service) if roll % 100 < 15 => (Command::RemoveService(service.id), None),
        Some(service) if roll % 100 < UPDATES && !service.history.is_empty() => {
            let Service { id, index: version, history, .. } = service;
            let kept = &history[(roll >> 8) as usize % history.len()];
            let written = kept.spec.labels.get(WRITE_LABEL).and_then(|label| label.parse().ok());
            (Command::RollbackService { id, version, to: Some(kept.version) }, written)
        }
        Some(service) => (update(core, service, write, roll), Some(write)),
    };
    if has_volumes {
        volumes::draw(&mut command, roll);
    }
    if world.options.has(Fault::MixedVersions) {
        volumes::draw_later(&mut command, roll);
    }
    world.ledger.tried = write;
    match world.command(home, command) {
        // What an older version uses may be gone.
        Some(Err(CommandError::Gone { .. } | CommandError::NoSuchObject { .. })) => {
            world.count("services whose networks or secrets are gone");
        }
        Some(Err(CommandError::FormatBehind { .. })) => world.count("services that wait for an upgrade"),
        Some(Err(CommandError::VolumesApart { .. })) => world.count("services whose volumes are on two nodes"),
        answer => note(world, (home, &Key::service(&known), shared), wanted, answer),
    }
}

/// Records the answer that an operator got.
fn note(
    world: &mut World,
    (node, key, shared): (usize, &Key, bool),
    wanted: Wanted,
    answer: Option<Result<Receipt, CommandError>>,
) {
    match answer {
        None if shared => {}
        None => world.ledger.histories.entry(key.clone()).or_default().unanswered.push(wanted),
        Some(Ok(_)) => {
            world.ledger.acknowledged += 1;
            hold_to(world, node, key);
            if shared {
                return;
            }
            let history = world.ledger.histories.entry(key.clone()).or_default();
            history.before.extend(history.acknowledged);
            history.before.append(&mut history.unanswered);
            history.acknowledged = Some(wanted);
        }
        Some(Err(error)) => world.ledger.violations.push(refused(node, &error)),
    }
}

/// Lets an operator write the spec of a node: drained, paused, active, or in another zone.
pub(crate) fn want(world: &mut World, node: usize, at: usize, roll: u64) {
    let at = world.manager(at);
    if !world.nodes[at].hears(world.at_us) {
        return;
    }
    let (id, most) = (world.nodes[node].id, world.nodes.len() / IDLE_PART);
    let Some(core) = world.core(at) else { return };
    let wanted = core.intent().nodes();
    let idle = wanted.values().filter(|node| node.spec.availability != Availability::Active).count();
    let (version, mut spec) =
        wanted.get(&id).map_or((0, NodeSpec::default()), |present| (present.index, present.spec.clone()));
    match roll % 5 {
        0 if idle < most => spec.availability = Availability::Drain,
        1 if idle < most => spec.availability = Availability::Pause,
        0..=2 => spec.availability = Availability::Active,
        _ => drop(spec.labels.insert(ZONE.to_owned(), zone(roll >> 8))),
    }
    match world.command(at, Command::UpdateNode { node: id, version, spec }) {
        // It may not know that node yet, or so many others that it could not answer.
        None | Some(Err(CommandError::NoSuchNode(_) | CommandError::NodeRemoved(_))) => {}
        Some(Ok(_)) => {
            world.count("writes of nodes");
            hold_to(world, at, &Key::node(&id));
        }
        Some(Err(error)) => world.ledger.violations.push(refused(at, &error)),
    }
}

/// Looks for an acknowledged write on its author's disk. From now on every node must keep it.
fn hold_to(world: &mut World, node: usize, key: &Key) {
    let own = Actor { node: world.nodes[node].id, epoch: world.nodes[node].begun };
    let written = world.core(node).and_then(|core| overruled::last_of(core, own, key));
    world.ledger.written.extend(written.map(|dot| (key.clone(), dot)));
    let Some(core) = world.nodes[node].core() else { return };
    if let Err(what) = watch::durable(core, &world.nodes[node].disk, key) {
        world.ledger.violations.push(format!("durability: node {node} {what}"));
    }
}

fn refused(node: usize, error: &CommandError) -> String {
    format!("durability: node {node} refused a write that was made from its own view: {error}")
}

/// Excuses the writes that are on no other disk than one that is about to be lost.
pub(crate) fn forget_unshared(world: &mut World, node: usize) {
    let others = world.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    let records = others.flat_map(|(_, other)| other.disk.records());
    let held: BTreeSet<(Key, u64)> = records
        .filter_map(|record| match Record::decode(record) {
            Ok(Record::Entry(entry)) => Some((entry.key.clone(), number(&entry)?)),
            Ok(_) | Err(_) => None,
        })
        .collect();
    let lost = world.nodes[node].id;
    world.ledger.written.retain(|(_, dot)| dot.actor.node != lost);
    for (key, history) in &mut world.ledger.histories {
        let last = history.acknowledged.flatten();
        if !last.is_some_and(|last| held.contains(&(key.clone(), last))) {
            history.unanswered.extend(history.acknowledged.take());
            history.unanswered.append(&mut history.before);
        }
    }
    let unshared = objects::unshared(world, node);
    world.ledger.unshared.extend(unshared);
}

/// Returns the number of the write that an entry holds.
pub(crate) fn number(entry: &Entry) -> Option<u64> {
    entry.service().as_ref().map_or_else(|| objects::number(entry), at_write)
}

/// Returns the number of the write that a node holds under a key.
pub(crate) fn held(core: &Cluster, key: &Key) -> Wanted {
    match key.kind() {
        Some(Kind::Service) => core.intent().service_named(&Name::new(&key.name).ok()?).and_then(at_write),
        _ => objects::find(core, key).map(|(_, write)| write),
    }
}

fn at_write(service: &Service) -> Option<u64> {
    service.spec.labels.get(WRITE_LABEL)?.parse().ok()
}
