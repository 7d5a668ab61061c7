//! Operators who create and remove networks, secrets and configs, and attach them to services.
//!
//! As with services, most objects have one operator on one node, and a quarter are shared. One side of a partition may
//! remove an object that services on the other side use. As with the real executor, a task then fails if the contents
//! do not arrive.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::id::ObjectId;
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::object::{Data, DataKind, DataSpec, Network, NetworkSpec, Object, ObjectName};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::network::Attachment;
use shoal_cluster::intent::model::service::{Service, ServiceSpec, TaskSpec};
use shoal_cluster::io::NewObject;
use shoal_cluster::name::Name;
use shoal_cluster::seed::Stream;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::wire::extension;
use shoal_cluster::{Cluster, Command, CommandError, wire};

use super::{SHARED_OF, WRITE_LABEL, note};
use crate::checkers::removed;
use crate::options::seed_bytes;
use crate::world::World;

/// The number of object names that operators use.
pub(crate) const OBJECTS: u64 = 9;
/// A shared secret and a shared config, which can be written on any node.
pub(crate) const SHARED_DATA: [u64; 2] = [7, 11];
/// One in this many services uses existing objects.
const USERS_OF: u64 = 3;
/// The maximum size of a secret in bytes. A secret of this size has two parts.
const DATA_BYTES_MAX: u64 = 100_000;

/// Creates an object, or removes it if it exists.
pub(crate) fn write(world: &mut World, object: u64, node: usize, roll: u64) {
    let shared = object % SHARED_OF == SHARED_OF - 1;
    let at = world.manager(if shared { node } else { object as usize });
    if !world.nodes[at].is_responsive(world.at_us) {
        return;
    }

    let kind = [Kind::Network, Kind::Secret, Kind::Config][object as usize % 3];
    let key = Key::object(kind, &name(object));
    let Some(core) = world.core(at) else { return };
    let existing = find(core, &key).map(|(id, _)| id);

    world.ledger.tried += 1;
    let write = world.ledger.tried;
    let wanted = existing.is_none().then_some(write);
    let command = match existing {
        Some(id) => remove(kind, id),
        None => create(kind, object, write, roll),
    };

    let answer = world.command(at, command);
    let has_copy =
        |core: &Cluster| existing.is_some_and(|id| core.intent().removed_objects().get(&id.to_string()).is_some());
    // An object returns if it was removed while another manager started to use it.
    if existing.is_some() && (answer.is_none() || world.core(at).is_none_or(has_copy)) {
        world.ledger.restorable.insert(key.clone());
    }

    match answer {
        Some(Err(CommandError::ObjectInUse { .. })) => world.count("objects in use"),
        answer => note(world, at, &key, shared, wanted, answer),
    }
}

/// Replaces the contents of a secret or config. This also writes every service that uses it, whichever operator owns
/// the service.
pub(crate) fn rewrite(world: &mut World, object: u64, at: usize) {
    let (kind, key) = match object % 3 {
        1 => (DataKind::Secret, Key::object(Kind::Secret, &name(object))),
        _ => (DataKind::Config, Key::object(Kind::Config, &name(object))),
    };
    let is_responsive = world.nodes[at].is_responsive(world.at_us);
    let Some(core) = world.core(at).filter(|_| is_responsive) else { return };
    let Some((id, _)) = find(core, &key) else { return };

    let users =
        core.intent().services().filter(|service| service.spec.task.container.files.iter().any(|file| file.id == id));
    let users: Vec<Service> = users.cloned().collect();

    world.ledger.rewritten.insert(key);
    for service in users {
        let key = Key::service(&service.spec.name);
        // After an automatic rollback, the new version is based on the write that the rollback has restored.
        if service.failed_update().is_some()
            && let Some(history) = world.ledger.histories.get_mut(&key)
        {
            history.unanswered.push(service.spec.labels.get(WRITE_LABEL).and_then(|label| label.parse().ok()));
        }
        world.ledger.rewritten.insert(key);
    }

    let plain = Plain(world.at_us.to_be_bytes().into());
    if let Some(Ok(_)) = world.command(at, Command::UpdateData { kind, id, plain }) {
        world.count("secrets and configs with other bytes");
    }
}

fn name(object: u64) -> ObjectName {
    ObjectName::new(&format!("thing{object}")).expect("the name is valid")
}

fn remove(kind: Kind, id: ObjectId) -> Command {
    match kind {
        Kind::Secret => Command::RemoveData { kind: DataKind::Secret, id },
        Kind::Config => Command::RemoveData { kind: DataKind::Config, id },
        _ => Command::RemoveNetwork(id),
    }
}

fn create(kind: Kind, object: u64, write: u64, roll: u64) -> Command {
    let mut random = Stream::new(&seed_bytes(roll), "object");
    let id = ObjectId((u128::from(random.next()) << 64 | u128::from(random.next())).to_be_bytes());
    let labels = BTreeMap::from([(WRITE_LABEL.to_owned(), write.to_string())]);
    let new = NewObject { id, name: name(object), labels };
    let bytes = random.below(DATA_BYTES_MAX);
    let plain = Plain(vec![random.next() as u8; bytes as usize]);

    match kind {
        Kind::Secret => Command::CreateData { kind: DataKind::Secret, new, plain, is_template: false },
        Kind::Config => Command::CreateData { kind: DataKind::Config, new, plain, is_template: false },
        _ => Command::CreateNetwork { new, spec: NetworkSpec::default() },
    }
}

/// Returns the id and the write's sequence number of the object that a node holds under this key.
pub(super) fn find(core: &Cluster, key: &Key) -> Option<(ObjectId, u64)> {
    let name = ObjectName::new(&key.name).ok()?;
    match key.kind()? {
        Kind::Network => core.intent().networks().get(&name).and_then(seen),
        Kind::Secret => core.intent().data(DataKind::Secret).get(&name).and_then(seen),
        Kind::Config => core.intent().data(DataKind::Config).get(&name).and_then(seen),
        _ => None,
    }
}

fn seen<T>(object: &Object<T>) -> Option<(ObjectId, u64)> {
    Some((object.id, object.labels.get(WRITE_LABEL)?.parse().ok()?))
}

/// Returns the sequence number of the object write that an entry holds.
pub(super) fn number(entry: &Entry) -> Option<u64> {
    let value = entry.version.value.as_ref()?;
    let found = match entry.key.kind()? {
        Kind::Network => wire::decode::<Network>(value).ok().as_ref().and_then(seen),
        Kind::Secret | Kind::Config => extension::decode::<Data>(value).ok().and_then(|(data, _)| seen(&data)),
        _ => None,
    };
    found.map(|(_, write)| write)
}

/// Attaches existing networks, secrets and configs to some services.
pub(super) fn draw(core: &Cluster, spec: &mut ServiceSpec, roll: u64) {
    let mut random = Stream::new(&seed_bytes(roll), "uses");
    if random.below(USERS_OF) == 0 {
        let networks = core.intent().networks().keys().filter(|_| random.below(2) == 0).cloned();
        let alias = Name::new("alias").expect("the name is valid");
        spec.networks = networks.map(|network| Attachment::new(network, vec![alias.clone()])).collect();

        let kinds = [DataKind::Secret, DataKind::Config];
        let objects =
            kinds.into_iter().flat_map(|kind| core.intent().data(kind).values().map(move |data| (kind, data)));
        let drawn = objects.filter(|_| random.below(2) == 0).map(|(kind, data)| mount(kind, data));
        spec.task.container.files = drawn.collect();
    }
    drop_gone(core, spec);
}

/// Removes references to objects that no longer exist, because no node would accept the spec otherwise.
pub(super) fn drop_gone(core: &Cluster, spec: &mut ServiceSpec) {
    spec.networks.retain(|attachment| core.intent().networks().contains_key(&attachment.network));
    let known = |file: &FileMount| core.intent().data(file.kind).values().any(|data| data.id == file.id);
    spec.task.container.files.retain(known);
}

fn mount(kind: DataKind, data: &Object<DataSpec>) -> FileMount {
    FileMount { kind, id: data.id, name: data.name.clone(), target: data.name.to_string(), uid: 0, gid: 0, mode: 0o444 }
}

/// Returns the secrets and configs whose contents are complete on no live node other than `node`.
pub(super) fn unshared(world: &World, node: usize) -> BTreeSet<ObjectId> {
    // Read the disks, because an object may be known only to a node that is down or runs a released core.
    let entries = world.nodes.iter().flat_map(|machine| removed::entries(machine.disk.records()));
    let objects = entries.filter(|entry| matches!(entry.key.kind(), Some(Kind::Secret | Kind::Config)));
    let ids = objects.filter_map(|entry| Some(extension::decode::<Data>(&entry.version.value?).ok()?.0.id));

    let mut unshared: BTreeSet<ObjectId> = ids.collect();
    let others = world.nodes.iter().enumerate().filter(|(other, _)| *other != node);
    for daemon in others.filter_map(|(_, machine)| machine.daemon.as_ref()) {
        unshared.retain(|id| !daemon.has_contents(id));
    }
    unshared
}

/// Returns `true` if a node is missing the contents of a secret or config that a task needs.
pub(crate) fn lacks_files(core: &Cluster, task: &TaskSpec) -> bool {
    task.container.files.iter().any(|file| !core.intent().encrypted().has_mounted(task, &file.id))
}
