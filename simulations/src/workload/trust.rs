//! Operators who promote and demote nodes and rotate the root, and who restore the roles after the heal.
//!
//! The first node always stays a manager, so that some node can restore the roles.

use shoal_cluster::crdt::Vector;
use shoal_cluster::intent::trust::role_log::Signatory;
use shoal_cluster::membership::member::Role;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{Cluster, Command, CommandError, NodeId, Receipt, TrustCommand};

use super::objects::OBJECTS;
use crate::options::Options;
use crate::step::{Step, Timed};
use crate::world::World;

/// A manager term that the first node has ended.
#[derive(Clone, Debug)]
pub(crate) struct Revocation {
    pub(crate) term: Signatory,
    /// The writes that the first node knew at that time.
    pub(crate) known: Vector,
    pub(crate) is_forced: bool,
}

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

    let answer = if demotes {
        revoke(world, node, at, Command::Trust(TrustCommand::Demote(id)))
    } else {
        world.command(at, Command::Trust(TrustCommand::Promote(id)))
    };
    if let Some(Ok(_)) = answer {
        world.count(if demotes { "managers demoted" } else { "workers promoted" });
    }
}

/// Sends a command that revokes the terms of `node`, and records the revocations if the command is accepted.
pub(crate) fn revoke(
    world: &mut World,
    node: usize,
    at: usize,
    command: Command,
) -> Option<Result<Receipt, CommandError>> {
    let revocations = try_revocation(world, node, at, matches!(command, Command::RemoveNode { force: true, .. }));
    let answer = world.command(at, command);
    if let Some(Ok(_)) = answer {
        world.ledger.revocations.extend(revocations);
    }
    answer
}

/// Counts an attempt to revoke `node`, and returns each of its terms with the writes that node `at` knows.
///
/// The result is empty unless `at` is the first node. Only that node is never revoked and never loses its disk, so
/// only its revocations are final.
pub(crate) fn try_revocation(world: &mut World, node: usize, at: usize, is_forced: bool) -> Vec<Revocation> {
    world.ledger.has_tried_revocation = true;
    world.count("revocations tried");
    let Some(intent) = world.nodes[at].core().map(Cluster::intent).filter(|_| at == 0) else { return Vec::new() };
    intent
        .role_log()
        .terms(world.nodes[node].id)
        .map(|term| Revocation { term, known: intent.vector().clone(), is_forced })
        .collect()
}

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

/// Restores every machine's initial role, and repeats removals that were revoked or lost.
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
