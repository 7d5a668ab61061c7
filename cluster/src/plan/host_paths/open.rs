//! Finds the slots that have a host path without a home.

use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cmp::Reverse;

use super::index::PathIndex;
use crate::hash;
use crate::id::NodeId;
use crate::intent::Feature;
use crate::intent::model::home::{Home, HomeKind};
use crate::intent::model::service::mounts::{MountClass, components, has_template, normalised};
use crate::intent::model::service::{Mode, Service};
use crate::plan::{StateRef, attempts, inputs};
use crate::reports::attempts::Attempts;
use crate::reports::host_paths::PathKey;
use crate::reports::task::TaskState;

pub(super) struct OpenSlot<'a> {
    pub(super) service: &'a Service,
    pub(super) number: u32,
    pub(super) assigned: NodeId,
    /// The node on which a task of the slot writes to these paths already.
    pub(super) running_on: Option<NodeId>,
    /// The node that has the slot's other data.
    pub(super) tied_to: Option<NodeId>,
    /// The members that suit the service, whether they are up or not.
    suitable: Rc<[NodeId]>,
    pub(super) paths: Vec<OpenPath>,
}

impl OpenSlot<'_> {
    /// Returns the nodes on which the slot can get its home.
    pub(super) fn nodes(&self) -> &[NodeId] {
        if self.running_on.is_some() { self.running_on.as_slice() } else { &self.suitable }
    }
}

pub(super) struct OpenPath {
    pub(super) path: String,
    pub(super) key: PathKey,
    /// The home that the path gets if it is on a local file system.
    pub(super) home: Home,
    pub(super) writer: Writer,
}

/// Whether a slot would be the second writer of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writer {
    Allowed,
    /// The first slot has no home yet, so the path may turn out to be a share.
    SecondIfLocal,
    Second,
}

/// Returns the assigned slots that have a path without a home, in the order in which they choose their nodes.
pub(super) fn slots<'a>(cluster: StateRef<'a>, written: &PathIndex) -> Vec<OpenSlot<'a>> {
    let mut slots = Vec::new();
    let mut readers = Vec::new();
    for service in cluster.intent.services_with(Feature::Mounts) {
        if !service.spec.stays_with_data() || cluster.intent.is_frozen(&service.id) {
            continue;
        }

        let task = &service.spec.task;
        let classes = || task.container.classified().map(|(_, class)| class);
        if classes().any(|class| matches!(class, MountClass::HostFiles(_))) {
            readers.push(service);
        }
        if classes().any(|class| matches!(class, MountClass::HostPath(_))) {
            add_slots(&mut slots, cluster, service, |_, _| false);
        }
    }

    let writers = Writers::of(&slots, written);
    readers.retain(|service| !writers.is_empty() || service.spec.mode.is_job());
    slots.retain(|slot| readers.binary_search_by_key(&&slot.service.spec.name, |it| &it.spec.name).is_err());
    for service in readers {
        add_slots(&mut slots, cluster, service, |slot, path| writers.is_followed(cluster, service, slot, path));
    }

    // Slots with little choice come first, so that the others can follow them. Readers follow everyone, and the writer
    // of a directory follows the writers below it.
    slots.sort_by_key(|slot| {
        let reads = slot.paths.iter().any(|path| path.home.kind == HomeKind::Read);
        let depth = slot.paths.iter().map(|path| components(&path.path).count()).max();
        (slot.running_on.is_none(), reads, slot.tied_to.is_none(), slot.suitable.len(), Reverse(depth))
    });
    slots
}

/// Adds the open slots of a service. `follows` tells whether a slot needs a home for a path that it only reads.
fn add_slots<'a>(
    slots: &mut Vec<OpenSlot<'a>>,
    cluster: StateRef<'a>,
    service: &'a Service,
    follows: impl Fn(u32, &str) -> bool,
) {
    let claims = cluster.intent.claims();
    let revision = service.revision;
    let task = &service.spec.task;
    let mut suitable = None;

    for (number, assigned) in cluster.plan.assignments.slots(&service.id) {
        let mut open = Vec::new();
        for (_, class) in task.container.classified() {
            match class {
                MountClass::HostPath(_) | MountClass::HostFiles(_)
                    if claims.home(&service.spec, number, class).is_some() => {}
                MountClass::HostPath(path) => open.push((normalised(path), HomeKind::Written)),
                MountClass::HostFiles(path) if follows(number, path) => open.push((normalised(path), HomeKind::Read)),
                _ => {}
            }
        }
        if open.is_empty() || attempts::known(cluster.reports, service, number, revision).is_some_and(Attempts::is_over)
        {
            continue;
        }

        let mut written = open.iter().filter(|(_, kind)| *kind == HomeKind::Written);
        let running_on = written.find_map(|(path, _)| running_node(cluster, service, number, path));
        if running_on.is_some() {
            open.retain(|(_, kind)| *kind == HomeKind::Written);
        }

        let to_path = |(path, kind)| open_path(cluster, service, number, path, kind, running_on.is_some());
        slots.push(OpenSlot {
            service,
            number,
            assigned,
            running_on,
            tied_to: claims.of_slot(service, task, number).first().map(|(_, node)| *node),
            suitable: Rc::clone(suitable.get_or_insert_with(|| suitable_nodes(cluster, service))),
            paths: open.into_iter().map(to_path).collect(),
        });
    }
}

fn open_path(
    cluster: StateRef<'_>,
    service: &Service,
    number: u32,
    path: String,
    kind: HomeKind,
    is_running: bool,
) -> OpenPath {
    let spec = &service.spec;
    let varies = has_template(&path);
    let checked_slot = if varies { number } else { 0 };
    let key = PathKey(hash::rank64("host-path", &[&service.id.0, &checked_slot.to_be_bytes(), path.as_bytes()]));

    // Replicas that already run on different nodes each keep their own files.
    let slot = if is_running && spec.mode == Mode::Replicated { Some(number) } else { spec.home_slot(number) };
    let has_own_files = varies || spec.replicas_per_node_max() == 1;
    let has_home = |slot| cluster.intent.claims().find(spec, slot, HomeKind::Written, &path).is_some();
    let may_write = kind == HomeKind::Read || is_running || has_own_files || slot.is_none_or(|slot| slot == 1);

    // A service that has had several writers since before homes existed may continue.
    let writer = if may_write || has_home(Some(2)) || has_written(cluster, service, number, &path) {
        Writer::Allowed
    } else if has_home(Some(1)) {
        Writer::Second
    } else {
        Writer::SecondIfLocal
    };

    let home = Home { service: spec.name.clone(), slot, path: path.clone(), kind, file_system: None };
    OpenPath { path, key, home, writer }
}

fn suitable_nodes(cluster: StateRef<'_>, service: &Service) -> Rc<[NodeId]> {
    let spec = &service.spec;
    let nodes = cluster.membership.insiders().map(|member| inputs::node_input(member, cluster.intent));
    nodes.filter(|node| node.suits(spec)).map(|node| node.id).collect()
}

/// Returns `true` if any node still knows a finished task of a slot that has mounted a path.
fn has_written(cluster: StateRef<'_>, service: &Service, slot: u32, path: &str) -> bool {
    let mut tasks = cluster.reports.iter().flat_map(|(_, report)| report.tasks_in(service.id, slot..=slot));
    tasks.any(|task| {
        let spec = service.spec_of(task.revision).filter(|_| task.state.is_final() && task.may_have_run());
        spec.is_some_and(|spec| spec.task.container.host_path(path).is_some_and(|mount| !mount.read_only))
    })
}

/// Returns a node that is up, and on which a task of a slot has mounted a path. The assigned node is preferred.
fn running_node(cluster: StateRef<'_>, service: &Service, slot: u32, path: &str) -> Option<NodeId> {
    let mounts_path =
        |revision| service.spec_of(revision).unwrap_or(&service.spec).task.container.host_path(path).is_some();

    let mut nodes = Vec::new();
    for (node, report) in cluster.reports.iter().filter(|(node, _)| cluster.membership.is_up(node)) {
        let mut tasks = report.tasks_in(service.id, slot..=slot);
        if tasks
            .any(|task| matches!(task.state, TaskState::Starting | TaskState::Running) && mounts_path(task.revision))
        {
            nodes.push(*node);
        }
    }

    let assigned = cluster.plan.assignments.get(&(service.id, slot));
    nodes.into_iter().min_by_key(|node| Some(node) != assigned)
}

/// The written paths that read-only mounts may follow.
struct Writers<'a> {
    homes: &'a PathIndex,
    /// The paths without a home whose writers have not started yet.
    new: PathIndex,
    /// The paths without a home whose writers run.
    running: PathIndex,
}

impl<'a> Writers<'a> {
    fn of(slots: &[OpenSlot<'_>], homes: &'a PathIndex) -> Self {
        let mut writers = Self { homes, new: PathIndex::default(), running: PathIndex::default() };
        for slot in slots {
            let index = if slot.running_on.is_some() { &mut writers.running } else { &mut writers.new };
            for path in slot.paths.iter().filter(|path| path.writer == Writer::Allowed) {
                index.insert(&path.home, slot.running_on.unwrap_or(slot.assigned));
            }
        }
        writers
    }

    fn is_empty(&self) -> bool {
        self.homes.is_empty() && self.new.is_empty() && self.running.is_empty()
    }

    /// Returns `true` if a slot that reads a path may need a home for it.
    fn is_followed(&self, cluster: StateRef<'_>, service: &Service, slot: u32, path: &str) -> bool {
        let spec = &service.spec;
        let limit = spec.replicas_per_node_max();
        if has_template(path) || (limit > 0 && spec.runners() > limit) {
            return false;
        }

        // A job looks for the files even without a writer, but a task that has begun its work is never moved.
        let path = normalised(path);
        if spec.mode.is_job() {
            return running_node(cluster, service, slot, &path).is_none();
        }

        let nodes = |index: &PathIndex| -> Vec<NodeId> {
            index.related(&path).filter(|writer| writer.service != spec.name).map(|writer| writer.node).collect()
        };
        if !nodes(&self.new).is_empty() {
            return true;
        }

        // A running reader moves only to a new writer, so that an upgrade moves nothing.
        let existing = [nodes(self.homes), nodes(&self.running)].concat();
        if existing.is_empty() {
            return false;
        }
        match running_node(cluster, service, slot, &path) {
            Some(node) => existing.contains(&node),
            None => suitable_nodes(cluster, service).iter().any(|node| existing.contains(node)),
        }
    }
}
