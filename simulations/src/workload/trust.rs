//! Operators who promote and demote nodes and rotate the root, and who put roles right once all is calm.
//!
//! The first node stays a manager, so that somebody can.

use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Cluster, Command, NodeId, TrustCommand};

use super::objects::OBJECTS;
use crate::options::{Fault, Options};
use crate::step::{Step, Timed};
use crate::world::World;

/// Draws their steps.
pub(crate) fn draw(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("trust");
    for second in 1..options.safety_s {
        let [node, at] = [(); 2].map(|()| random.below(options.nodes as u64) as usize);
        let step = match random.below(100) {
            0..10 => Step::Role { node, at },
            10..14 => Step::Rotate { at, distrust: random.below(3) == 0 },
            14..24 => Step::Rewrite { object: random.below(OBJECTS), at },
            _ => continue,
        };
        steps.push(Timed { at_ms: second * 1_000 + 600, step });
    }
}

/// Returns `true` if a node is a manager, as this core sees it.
pub(crate) fn manages(core: &Cluster, node: &NodeId) -> bool {
    let has_shared_key = core.membership().members().get(node).is_some_and(|member| member.meta.role == Role::Manager);
    core.intent().role_log().manages(*node, has_shared_key)
}

/// Promotes a worker, or demotes a manager. Of those that begin as workers only the first is ever promoted: the others
/// may forge what only managers may say.
pub(crate) fn change_role(world: &mut World, node: usize, at: usize) {
    let node = node.min(world.options.managers());
    let Some(id) = world.nodes.get(node).map(|machine| machine.id).filter(|_| node > 0) else { return };
    let hears = world.nodes[at].hears(world.at_us);
    let Some(demotes) = world.nodes[at].core().filter(|_| hears).map(|core| manages(core, &id)) else { return };
    if demotes {
        note_cut(world, node, at);
    }
    let command = if demotes { TrustCommand::Demote(id) } else { TrustCommand::Promote(id) };
    if let Some(Ok(_)) = world.command(at, Command::Trust(command)) {
        world.count(if demotes { "managers demoted" } else { "workers promoted" });
    }
}

/// Notes what the first node knows as it is about to revoke another, if that will be durable.
pub(crate) fn note_cut(world: &mut World, node: usize, at: usize) {
    world.count("revocations tried");
    let is_sure = at == 0 && world.options.faults.iter().all(|fault| !UNSURE.contains(fault));
    if let Some(intent) = world.nodes[at].core().map(Cluster::intent).filter(|_| is_sure) {
        let cuts: Vec<_> =
            intent.role_log().terms(world.nodes[node].id).map(|term| (term, intent.vector().clone())).collect();
        world.ledger.cuts.extend(cuts);
    }
}

/// By these a write that was made may be lost.
const UNSURE: [Fault; 5] = [Fault::Crash, Fault::PowerLoss, Fault::LostDisk, Fault::FullDisk, Fault::FailedSync];

/// Rotates the root. Who distrusts the old one makes revocations final, and keeps out who was admitted unheard: that
/// is for the first node, while it knows all that any does.
pub(crate) fn rotate(world: &mut World, at: usize, distrust: bool) {
    let digest = |node: usize| world.nodes[node].core().map(|core| core.intent().digest());
    let distrust = distrust && (0..world.nodes.len()).all(|node| digest(node) == digest(0)) && world.agree_on_members();
    let at = if distrust { 0 } else { at };
    let (certificate, key) = (format!("root of {}", world.at_us).into_bytes(), Plain(b"its key".into()));
    let command = Command::Trust(TrustCommand::RotateRoot { certificate, key, distrust });
    if world.nodes[at].hears(world.at_us) && matches!(world.command(at, command), Some(Ok(_))) {
        world.count(if distrust { "roots distrusted" } else { "roots rotated" });
    }
}

/// Gives every machine the role that it had at first, and removes again whose removal has not stood.
pub(crate) fn mend(world: &mut World) {
    let Some((at, core)) = world.operator() else { return };
    let wrong = core.membership().insiders().filter_map(|member| {
        let Some(index) = world.nodes.iter().position(|machine| machine.id == member.id) else {
            return Some(Command::RemoveNode { node: member.id, force: true });
        };
        let is_to = index < world.options.managers();
        let change = if is_to { TrustCommand::Promote } else { TrustCommand::Demote };
        (manages(core, &member.id) != is_to).then(|| Command::Trust(change(member.id)))
    });
    for command in wrong.collect::<Vec<_>>() {
        world.count("roles put right");
        world.command(at, command);
    }
}
