//! Promise 7: trust inside the cluster converges.
//!
//! Every node has the right role and a valid certificate. No write made after its author's revocation is accepted.
//! Workers have exactly the keys that they need now, after the failure of any one node, or to retry a failed start.

use std::collections::BTreeSet;

use shoal_cluster::intent::Intent;
use shoal_cluster::intent::key::Kind;
use shoal_cluster::intent::model::contents::ContentRef;
use shoal_cluster::intent::model::object::Encrypted;
use shoal_cluster::intent::trust::role_log::Signatory;
use shoal_cluster::plan::forecast::{Change, Forecast};
use shoal_cluster::plan::placement::{Assignments, Inputs};
use shoal_cluster::signer::{AuthorProof, HashSigner};
use shoal_cluster::{Cluster, NodeId, ServiceId};

use super::assertions::Assertion;
use super::exceptions::Exception;
use crate::workload::trust::Revocation;
use crate::workload::trust::manages;
use crate::world::World;

/// Certificates and keys are checked only up to this cluster size. Larger clusters do not plan for every failure.
const NODES_MAX: usize = 30;

/// Checks the first live node. Another checker verifies that all nodes agree.
pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Ok(()) };

    for member in core.membership().insiders() {
        let index = world.nodes.iter().position(|machine| machine.id == member.id);
        if index.map(|index| index < world.options.managers()) != Some(manages(core, &member.id)) {
            return Err(format!("{} does not have the role that operators gave it", member.meta.name));
        }
    }

    revocations(world, core.intent())?;
    let has_manager = world.up().any(|(index, _)| index < world.options.managers());
    if Exception::TrustLargeCluster.when(world.nodes.len() > NODES_MAX) {
        return Ok(());
    }
    if !Exception::TrustNoManager.when(!has_manager) {
        certificates(world, core)?;
    }
    keys(world, core, has_manager)
}

fn revocations(world: &World, intent: &Intent) -> Result<(), String> {
    for Revocation { term, known, is_forced } in
        world.ledger.revocations.iter().filter(|it| !intent.role_log().is_live(&it.term))
    {
        let operators = intent.entries().filter(|entry| entry.key.kind().is_some_and(Kind::is_written_by_operators));
        for entry in operators.filter(|entry| !known.knows(&entry.version.dot)) {
            if !is_forced && world.watch.witnessed.contains(&entry.version.dot) {
                continue;
            }
            Assertion::TrustRevocations.reach();
            let node = entry.version.dot.actor.node;
            if matches!(entry.version.proof, AuthorProof::Manager(number, _) if Signatory::ManagerTerm { node, term: number } == *term)
            {
                return Err(format!("a write of {} was accepted after its author was revoked", entry.key.name));
            }
        }
    }
    Ok(())
}

fn certificates(world: &World, core: &Cluster) -> Result<(), String> {
    let trust = core.intent().trust();
    // The root's key may have been lost with the only disk that had it.
    let Some(root) = trust.root().filter(|root| core.intent().encrypted().rings().any(|(id, _)| id == root.key.ring))
    else {
        Exception::TrustLostRoot.record();
        return Ok(());
    };

    for (index, machine) in world.nodes.iter().enumerate().filter(|(_, machine)| machine.is_up()) {
        let own = trust.certificate(&machine.id).filter(|own| own.root == root.id() && trust.shows_root(&machine.id));
        Assertion::TrustCertificates.reach();
        if own.is_none_or(|own| own.until_ms <= machine.now(world.at_us).wall_ms) {
            return Err(format!("node {index} has no valid certificate from the current root"));
        }
    }

    let has_ended = root.earlier.is_empty() || world.nodes.iter().any(|machine| !machine.is_up());
    has_ended.ok_or_else(|| "a root rotation has not finished".to_owned())
}

fn keys(world: &World, core: &Cluster, has_manager: bool) -> Result<(), String> {
    let intent = core.intent();
    let inputs = Inputs::clone(core.plan().inputs());
    let encrypted = intent.encrypted();
    let files = |(service, node): (ServiceId, NodeId)| {
        let specs = intent.service(&service).into_iter().flat_map(|service| intent.in_use(service));
        let mounted = specs.flat_map(move |spec| encrypted.all_mounted(&spec.task));
        mounted.filter_map(move |content| Some((encrypted.stored(&content.id, &content.parts)?, node)))
    };
    // Without a manager, a start failure is a second failure. Only the first one is prepared for.
    let is_covered = |id: &ServiceId| has_manager || core.reports().avoided().all(|(failing, _)| failing != *id);
    let needed = |assignments: &Assignments| -> BTreeSet<(ContentRef, NodeId)> {
        let readers = assignments.iter().map(|((service, _), node)| (service, node));
        readers.filter(|(service, _)| is_covered(service)).flat_map(files).collect()
    };

    let mut wanted = needed(&core.plan().assignments);
    for service in inputs.services.iter().filter(|_| has_manager) {
        let retries = service.avoided.iter().flat_map(|node| files((service.id, *node)));
        wanted.extend(retries.filter(|(content, node)| encrypted.had_key(content, node)));
    }
    if has_manager && !encrypted.contents().is_empty() && inputs.nodes.iter().any(|node| !node.manager) {
        for lost in &inputs.nodes {
            wanted.extend(Forecast::of(inputs.clone(), &[Change::Fail(lost.id)]).stages().iter().flat_map(needed));
        }
    }

    for (index, machine) in world.nodes.iter().enumerate().filter(|(_, machine)| machine.is_up()) {
        for content in &readable_versions(encrypted) {
            let id = content.id;
            let needs_key = index < world.options.managers() || wanted.contains(&(*content, machine.id));
            Assertion::TrustKeys.reach();
            match (needs_key, encrypted.has_key(content, &machine.id)) {
                (true, false) => return Err(format!("node {index} lacks the key of {id}")),
                (false, true) if has_manager => {
                    return Err(format!("node {index} has the key of {id} but does not need it"));
                }
                // Decrypt on one node only, because the contents are large.
                (true, true)
                    if index == 0 && encrypted.open_version(content, &machine.id, &HashSigner::Manager).is_none() =>
                {
                    return Err(format!("the key of {id} does not decrypt it"));
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns the current and earlier versions of all secrets and configs whose parts and rings exist.
fn readable_versions(encrypted: &Encrypted) -> BTreeSet<ContentRef> {
    let current = encrypted.contents().keys().filter_map(|id| encrypted.current(id));
    let all = current.chain(encrypted.versions.iter().map(|version| version.content));
    all.filter(|content| encrypted.has_parts(content.parts) && encrypted.rings().any(|(ring, _)| ring == content.ring))
        .collect()
}
