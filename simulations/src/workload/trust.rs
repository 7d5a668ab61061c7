//! Operators who promote and demote nodes and rotate the root, and who restore the roles after the heal.
//!
//! The first node always stays a manager, so that some node can restore the roles.

use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Cluster, Command, NodeId, TrustCommand};

use super::objects::OBJECTS;
use crate::options::{Fault, Options};
use crate::step::{Step, Timed};
use crate::world::World;

/// Generates the steps of these operators.
pub(crate) fn draw(options: &Options, steps: &mut Vec<Timed>) {
    let mut random = options.stream("trust");
    for second in 1..options.safety_s {
        let node = random.below(options.nodes as u64) as usize;
        let at = random.below(options.nodes as u64) as usize;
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

/// Promotes a worker or demotes a manager. Only the first of the initial workers is ever promoted, because the other
/// workers forge messages that only managers may send.
pub(crate) fn change_role(world: &mut World, node: usize, at: usize) {
    let node = node.min(world.options.managers());
    let Some(id) = world.nodes.get(node).map(|machine| machine.id).filter(|_| node > 0) else { return };
    let is_responsive = world.nodes[at].is_responsive(world.at_us);
    let Some(demotes) = world.nodes[at].core().filter(|_| is_responsive).map(|core| manages(core, &id)) else { return };

    if demotes {
        note_revocation(world, node, at);
    }
    let command = if demotes { TrustCommand::Demote(id) } else { TrustCommand::Promote(id) };
    if let Some(Ok(_)) = world.command(at, Command::Trust(command)) {
        world.count(if demotes { "managers demoted" } else { "workers promoted" });
    }
}

/// Records the writes that the first node knows just before it revokes a manager, if the revocation cannot be lost.
pub(crate) fn note_revocation(world: &mut World, node: usize, at: usize) {
    world.count("revocations tried");
    let is_sure = at == 0 && world.options.faults.iter().all(|fault| !UNSURE.contains(fault));
    if let Some(intent) = world.nodes[at].core().map(Cluster::intent).filter(|_| is_sure) {
        let revocations: Vec<_> =
            intent.role_log().terms(world.nodes[node].id).map(|term| (term, intent.vector().clone())).collect();
        world.ledger.revocations.extend(revocations);
    }
}

/// The faults that can lose a write.
const UNSURE: [Fault; 5] = [Fault::Crash, Fault::PowerLoss, Fault::LostDisk, Fault::FullDisk, Fault::FailedSync];

/// Rotates the root.
///
/// Distrusting the old root makes revocations final, and locks out nodes whose admission the manager has not seen. So
/// only the first node distrusts a root, and only while all nodes have the same state.
pub(crate) fn rotate(world: &mut World, at: usize, distrust: bool) {
    let digest = |node: usize| world.nodes[node].core().map(|core| core.intent().digest());
    let distrust = distrust && (0..world.nodes.len()).all(|node| digest(node) == digest(0)) && world.agree_on_members();
    let at = if distrust { 0 } else { at };

    let certificate = format!("root of {}", world.at_us).into_bytes();
    let key = Plain(b"its key".into());
    let command = Command::Trust(TrustCommand::RotateRoot { certificate, key, distrust });
    if world.nodes[at].is_responsive(world.at_us) && matches!(world.command(at, command), Some(Ok(_))) {
        world.count(if distrust { "roots distrusted" } else { "roots rotated" });
    }
}

/// Restores every machine's initial role, and repeats removals that were revoked.
pub(crate) fn restore_roles(world: &mut World) {
    let Some((at, core)) = world.operator() else { return };
    let wrong = core.membership().insiders().filter_map(|member| {
        let Some(index) = world.nodes.iter().position(|machine| machine.id == member.id) else {
            return Some(Command::RemoveNode { node: member.id, force: true });
        };
        let should_manage = index < world.options.managers();
        let change = if should_manage { TrustCommand::Promote } else { TrustCommand::Demote };
        (manages(core, &member.id) != should_manage).then(|| Command::Trust(change(member.id)))
    });

    for command in wrong.collect::<Vec<_>>() {
        world.count("roles put right");
        world.command(at, command);
    }
}
