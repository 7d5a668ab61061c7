//! The plan: pure functions of the three planes, the same on every node to the bit.
//!
//! Input: what operators want, who is up, what nodes report. Output: who runs what, who owns which block of the
//! overlay, what names answer, where packets go. No clock, no randomness, no floats; each order ends in an id.

pub mod attempts;
pub mod forecast;
mod inputs;
pub mod names;
pub mod placement;
pub mod ports;
pub mod rollout;
pub mod routes;
#[cfg(test)]
pub(crate) mod tests;
pub mod virtual_addresses;
pub mod volumes;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

pub(crate) use self::inputs::{capacity, manages, reserved};
use self::names::{Homes, Names};
use self::placement::{Assignments, Inputs, Placed, ServiceInput};
use self::routes::{PeerRoute, Routes};
use crate::address::{Block, Overlay, Pool};
use crate::hash::{self, Sum};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::membership::Membership;
use crate::membership::member::Member;
use crate::mutation::{self, Mutation};
use crate::reports::Reports;
use crate::wire;
use crate::wire::extension::FORMAT;

/// The three planes and the plan that follows from them, to read.
#[derive(Clone, Copy, Debug)]
pub struct Planes<'a> {
    /// What operators want.
    pub intent: &'a Intent,
    /// Who is in, and who is up.
    pub membership: &'a Membership,
    /// What nodes say of themselves.
    pub reports: &'a Reports,
    /// What follows from these.
    pub plan: &'a Plan,
}

/// All that follows from the planes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Which node runs each slot of each service; empty while no node is up.
    pub assignments: Assignments,
    /// The names that DNS answers.
    pub names: Names,
    /// Each member's block of the overlay, whether it is up or not.
    pub blocks: BTreeMap<NodeId, Block>,
    /// Where their IPv4 addresses come from. It stays that of the earlier plan.
    pub pool: Pool,
    /// By the rules of which format all this was computed: the one in force, or the newest that this code knows.
    pub version: u16,
    /// Of all the above: equal on two nodes if and only if they planned alike.
    pub digest: [u8; 32],
    /// Of assignments and blocks alone, and of blocks alone.
    placed: [u8; 32],
    owned: Sum,
    /// What `placed` was when `digest` was computed.
    digested: [u8; 32],
    /// What the assignments were made of, and how.
    wanted: Placed,
}

impl Plan {
    /// Returns what the assignments were computed from: all that a forecast needs.
    pub fn inputs(&self) -> &Arc<Inputs> {
        self.wanted.inputs()
    }

    /// Returns which node would run each slot if one node were lost.
    pub(crate) fn without(&self, node: &NodeId) -> Assignments {
        let (mut placement, mut inputs) = (self.wanted.placement().clone(), Inputs::clone(self.inputs()));
        forecast::Change::Fail(*node).apply(&mut inputs);
        placement.follow(inputs);
        placement.assignments()
    }

    /// Returns `true` if a node meets a service's constraints; of those that are not known here it is assumed.
    pub fn may_run(&self, node: &NodeId, service: &ServiceId) -> bool {
        let Inputs { services, nodes, .. } = self.inputs().as_ref();
        let service = services.binary_search_by_key(service, |service| service.id).ok().map(|place| &services[place]);
        let node = nodes.binary_search_by_key(node, |node| node.id).ok().map(|place| &nodes[place]);
        service.zip(node).is_none_or(|(service, node)| service.may_run_on(node))
    }
}

/// The newest rules that this code can compute.
pub const VERSION: u16 = FORMAT;

/// Returns the format whose rules count. It does not depend on who is up, so that all agree while nodes are replaced
/// one by one.
fn version(intent: &Intent) -> u16 {
    intent.format().min(FORMAT)
}

/// Computes the plan of the shoal whose CA has this fingerprint.
pub fn plan(shoal: &[u8; 32], intent: &Intent, membership: &Membership, reports: &Reports) -> Plan {
    follow(Plan::default(), shoal, intent, membership, reports)
}

/// Computes the plan from an earlier one, of whatever planes: the same as [`plan`], but what reads parts of the planes
/// that are still the same is taken over.
pub fn follow(earlier: Plan, shoal: &[u8; 32], intent: &Intent, membership: &Membership, reports: &Reports) -> Plan {
    follow_services(earlier, inputs::services(intent), shoal, intent, membership, reports)
}

/// Computes the plan from an earlier one after a change of the members, of the claims of blocks, and of reports.
pub fn follow_members(
    earlier: Plan,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> Plan {
    let services = earlier.inputs().services.clone();
    follow_services(earlier, services, shoal, intent, membership, reports)
}

fn follow_services(
    earlier: Plan,
    services: Arc<Vec<ServiceInput>>,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> Plan {
    let mut wanted = earlier.wanted;
    let mut nodes = inputs::nodes(&wanted.inputs().nodes, intent, membership);
    let pinned = inputs::pinned(intent, membership, reports, &volumes::affinities(intent), &nodes);
    nodes.drain(..own_order(intent).min(nodes.len()));
    let tasks_per_node_max = inputs::tasks_per_node_max(version(intent));
    let services = inputs::avoiding(services, &nodes, version(intent), reports);
    let inputs = Inputs { services, nodes, pinned, tasks_per_node_max };
    let same = !wanted.follow(inputs);
    let mut plan = with_blocks(Plan { wanted, ..earlier }, same, shoal, intent, membership);
    let names = names::names(intent, membership, reports, homes(plan.version, &plan.blocks, &plan.assignments));
    let renamed = names != plan.names;
    plan.names = names;
    digested(plan, renamed)
}

/// Computes the plan from an earlier one after a change of the claims of blocks, and of reports.
pub fn follow_claims(
    earlier: Plan,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> Plan {
    let mut plan = with_blocks(earlier, true, shoal, intent, membership);
    let homes = homes(plan.version, &plan.blocks, &plan.assignments);
    let renamed = names::follow(&mut plan.names, intent, membership, reports, homes, None);
    digested(plan, renamed)
}

/// Returns by what a plan of this version tells who may answer to names.
fn homes<'a>(version: u16, blocks: &'a BTreeMap<NodeId, Block>, assignments: &'a Assignments) -> Homes<'a> {
    Homes { blocks, assignments: (version >= 3).then_some(assignments) }
}

/// Brings the blocks up to date of a plan whose placement is; `same` says that it is that of the earlier plan.
fn with_blocks(mut plan: Plan, same: bool, shoal: &[u8; 32], intent: &Intent, membership: &Membership) -> Plan {
    let (owned, version) = (plan.owned, version(intent));
    follow_blocks(&mut plan, shoal, intent, membership);
    let first = plan.placed == [0; 32];
    if !same || owned != plan.owned || version != plan.version || first {
        plan.placed = digest_placed(version, &plan.wanted.digest(), &plan.owned);
    }
    if (!same && !mutation::on(Mutation::AssignmentsKept)) || first {
        plan.assignments = plan.wanted.assignments().clone();
    }
    plan.version = version;
    plan
}

/// Returns by how many members a plan differs that depends on who computes it: none, but for the mutation.
fn own_order(intent: &Intent) -> usize {
    usize::from(mutation::on(Mutation::PlanByOwner) && intent.actor().node.0[0] % 2 == 1)
}

/// Computes the plan from an earlier one after a change of the reports alone that [pins no other slots](pins_others):
/// names follow from them. Only of these services have tasks come to run or run no longer.
pub fn follow_reports(
    mut earlier: Plan,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    touched: &BTreeSet<ServiceId>,
) -> Plan {
    let homes = homes(earlier.version, &earlier.blocks, &earlier.assignments);
    let renamed = names::follow(&mut earlier.names, intent, membership, reports, homes, Some(touched));
    digested(earlier, renamed)
}

/// Returns `true` if other slots are pinned than in this plan, while only reports have changed, and only of these
/// services. That takes a node that is paused, or a service that is pinned where it runs.
pub fn pins_others(
    plan: &Plan,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    touched: &BTreeSet<ServiceId>,
) -> bool {
    let is_pinned = |service| intent.service(service).is_some_and(|service| service.spec.is_pinned());
    let Inputs { nodes, pinned, .. } = plan.inputs().as_ref();
    let pins_any = touched.iter().any(is_pinned) || !touched.is_empty() && nodes.iter().any(|node| !node.active);
    pins_any && inputs::pinned(intent, membership, reports, &volumes::affinities(intent), nodes) != *pinned
}

/// Completes a plan of which all but the digest is up to date.
fn digested(mut plan: Plan, renamed: bool) -> Plan {
    if plan.digested != plan.placed || renamed {
        plan.digest = digest(&plan.placed, &plan.names);
        plan.digested = plan.placed;
    }
    plan
}

/// Returns the overlay as this node should see it: its own block, and those of the others that are up.
pub fn routes(own: &NodeId, plan: &Plan, membership: &Membership) -> Routes {
    let others = membership.members().values().filter(|member| member.id != *own && member.state.is_up());
    let peers = others.filter_map(|member| {
        let block = *plan.blocks.get(&member.id)?;
        Some((member.id, PeerRoute { endpoint: member.meta.tunnel, block }))
    });
    let own = *plan.blocks.get(own).expect("this node is a member and so has a block");
    Routes { own, peers: peers.collect() }
}

/// Gives each member its block, those that were removed apart. A node that holds several IPv4 blocks uses the one with
/// the least number. Members, blocks and claims are in order of id and are walked side by side; what is the same as
/// before costs no hash.
fn follow_blocks(plan: &mut Plan, shoal: &[u8; 32], intent: &Intent, membership: &Membership) {
    let mut before = plan.blocks.iter().map(|(id, block)| (*id, *block)).peekable();
    let mut numbers = intent.held_blocks().peekable();
    let mut changes: Vec<(NodeId, Option<Block>, Option<Block>)> = Vec::new();
    for Member { id, .. } in membership.insiders() {
        while let Some((gone, block)) = before.next_if(|(other, _)| other < id) {
            changes.push((gone, Some(block), None));
        }
        while numbers.next_if(|(other, _)| other < id).is_some() {}
        let v4 = numbers.next_if(|(other, _)| other == id).and_then(|(_, number)| plan.pool.block(number));
        let held = before.next_if(|(other, _)| other == id).map(|(_, block)| block);
        let block = match held {
            Some(held) => Block { v4, ..held },
            None => Overlay::new(shoal).block(id, v4),
        };
        if held != Some(block) {
            changes.push((*id, held, Some(block)));
        }
    }
    changes.extend(before.map(|(gone, block)| (gone, Some(block), None)));
    for (id, before, now) in changes {
        if let Some(before) = before {
            plan.owned.remove(&digest_block(&id, &before));
        }
        match now {
            Some(now) => {
                plan.owned.add(&digest_block(&id, &now));
                plan.blocks.insert(id, now);
            }
            None => {
                plan.blocks.remove(&id);
            }
        }
    }
}

/// Returns the digest of who owns what, for one node.
fn digest_block(node: &NodeId, block: &Block) -> [u8; 32] {
    let v4 = block.v4.map_or([0; 4], |v4| v4.octets());
    hash::digest("owned", &[&node.0, &v4, &block.v6.octets()])
}

/// Returns the digest of assignments and blocks.
fn digest_placed(version: u16, assigned: &[u8; 32], owned: &Sum) -> [u8; 32] {
    hash::digest("placed", &[&version.to_be_bytes(), assigned, &owned.digest("owned-all")])
}

/// Returns the digest of the whole plan, from that of its other parts and the names.
fn digest(placed: &[u8; 32], names: &Names) -> [u8; 32] {
    let mut named = Vec::new();
    for (name, answers) in &names.services {
        named.extend((name.len() as u64).to_be_bytes());
        named.extend(name.as_bytes());
        named.extend((answers.len() as u64).to_be_bytes());
        for address in answers {
            named.extend(address.v4.map_or([0; 4], |v4| v4.octets()));
            named.extend(address.v6.octets());
        }
    }
    named.extend(wire::encode(&names.networks));
    hash::digest("plan", &[placed, &named])
}
