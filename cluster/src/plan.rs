//! The plan is everything that nodes derive from intent, membership and reports.
//!
//! It determines which node runs each slot, which node owns each address block, what DNS answers, and how packets are
//! routed. Every node computes the plan for itself, and the same inputs must give exactly the same plan. The code
//! therefore uses no clock, randomness or floating point, and it breaks every tie by id.
//!
//! [`plan`] computes a plan from scratch. The `follow` functions give the same result faster by updating an earlier
//! plan.

pub mod attempts;
pub mod backups;
pub mod canary;
pub mod certificates;
pub mod forecast;
pub mod host_paths;
pub mod https;
mod inputs;
mod locations;
pub mod names;
pub mod next_task;
pub mod placement;
pub mod plugins;
pub mod ports;
pub(crate) mod recovery;
pub mod rollout;
pub mod routes;
pub(crate) mod runs;
#[cfg(test)]
pub(crate) mod tests;
pub mod virtual_addresses;
pub mod volumes;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::sync::Arc;
use alloc::vec::Vec;

pub(crate) use self::inputs::{capacity, is_pinned_by_data, is_spread_by_force, manages, reserved, stranded};
use self::names::{Names, Owners};
use self::placement::{Assignments, Binding, Exclusive, Inputs, NodeInput, Placed, ServiceInput};
use self::plugins::Plugins;
use self::recovery::Recovery;
use self::routes::{PeerRoute, Routes};
use self::volumes::Affinities;
use crate::address::{Block, Overlay, Pool};
use crate::hash::{self, Sum};
use crate::id::{NodeId, ServiceId};
use crate::intent::Intent;
use crate::intent::model::service::{Mode, Service, ServiceSpec};
use crate::limits::PLACED_PER_NODE_MAX;
use crate::membership::Membership;
use crate::membership::member::Member;
use crate::membership::member::MemberState;
use crate::mutation::{self, Mutation};
use crate::reports::Reports;
use crate::reports::stability::Stability;
use crate::wire;
use crate::wire::extension::FORMAT;

/// A read-only view of the replicated state and the plan that was derived from it.
#[derive(Clone, Copy, Debug)]
pub struct StateRef<'a> {
    pub intent: &'a Intent,
    pub membership: &'a Membership,
    pub reports: &'a Reports,
    pub plan: &'a Plan,
}

impl StateRef<'_> {
    /// Returns the placement that would follow if this version of a service were written.
    pub(crate) fn placement_with(&self, service: &Service) -> placement::Placement {
        let affinities = Affinities::with_plugins(self.intent, Plugins::new(self.membership, self.reports));
        let exclusive = self.plan.exclusive(&service.id).cloned().unwrap_or_default();
        let input = inputs::service_input(service, self.intent, &affinities, exclusive);

        let mut inputs = Inputs::clone(self.plan.inputs());
        // A service that begins to reserve generic resources competes for them on the nodes where its tasks run.
        if !input.exclusive.resources.is_empty() {
            let Self { intent, membership, reports, .. } = *self;
            let own = core::slice::from_ref(&input);
            let pins = inputs::pinned(intent, membership, reports, &affinities, own, &inputs.nodes, None);
            inputs.pinned.extend(pins.pinned.into_iter().filter(|((id, _), _)| *id == service.id));
        }
        inputs.pinned.retain(|(id, slot), _| *id != service.id || service.spec.has_slot(*slot));
        let services = Arc::make_mut(&mut inputs.services);
        services.retain(|other| other.id != service.id);
        services.push(input);
        placement::Placement::of(inputs)
    }

    /// Returns `true` if a member suits the spec `from`, but none suits the spec `to`. Absent members count too.
    pub(crate) fn excludes_all_members(&self, from: &ServiceSpec, to: &ServiceSpec) -> bool {
        let nodes = || self.membership.insiders().map(|member| inputs::node_input(member, self.intent));
        !nodes().any(|node| node.suits(to)) && nodes().any(|node| node.suits(from))
    }

    /// Returns `true` if a member meets the constraints of a spec, whether or not it is up.
    pub(crate) fn suits(&self, node: &NodeId, spec: &ServiceSpec) -> bool {
        self.membership.members().get(node).is_some_and(|member| inputs::node_input(member, self.intent).suits(spec))
    }

    /// Returns the members that may be on the other side of a partition, if this node lacks a majority.
    pub(crate) fn other_side(&self) -> impl Iterator<Item = &Member> {
        let members = self.membership.insiders();
        members.filter(|member| !member.state.is_up() || !self.reports.standing(&member.id).is_isolated())
    }

    /// Returns `true` unless the constraints or volumes of a service rule out all of [`Self::other_side`].
    pub(crate) fn could_run_on_other_side(&self, service: &ServiceId) -> bool {
        let services = &self.plan.inputs().services;
        let Ok(index) = services.binary_search_by_key(service, |service| service.id) else { return true };
        self.other_side().any(|member| services[index].may_run_on(&inputs::node_input(member, self.intent)))
    }
}

/// The state that is derived from intent, membership and reports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The node that runs each slot. Empty while no node is up.
    pub assignments: Assignments,
    /// The names that DNS answers. The pointer changes only with the records.
    pub names: Arc<Names>,
    /// The overlay address block of each member, including members that are down.
    pub blocks: BTreeMap<NodeId, Block>,
    /// The pool of the IPv4 blocks. It is carried over from the earlier plan.
    pub pool: Pool,
    /// The format whose rules were used: the cluster format, or the newest format of this release if that is older.
    pub version: u16,
    /// A digest of the whole plan. Two nodes have the same digest exactly if they have computed the same plan.
    pub digest: [u8; 32],
    /// A digest of the version, the assignments and the blocks.
    placed_digest: [u8; 32],
    /// The sum of the hashes of all blocks.
    block_sum: Sum,
    /// The value of `placed_digest` when `digest` was last computed.
    digested: [u8; 32],
    /// The placement behind the assignments, with its inputs.
    placed: Placed,
    recovery: Option<Recovery>,
}

impl Plan {
    /// Returns the inputs of placement, from which a forecast can be computed.
    pub fn inputs(&self) -> &Arc<Inputs> {
        self.placed.inputs()
    }

    /// Returns `true` while the placement is fixed because the slots of a lost node are moving.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_some()
    }

    /// Returns `true` if a task that starts on its assigned node can change other assignments.
    pub(crate) fn depends_on_start_order(&self) -> bool {
        recovery::depends_on_start_order(self.placed.placement())
    }

    /// Returns the [stages](forecast::Forecast::stages) that would follow the failure of a node.
    pub(crate) fn stages_without(&self, node: &NodeId) -> Vec<Assignments> {
        let mut inputs = Inputs::clone(self.inputs());
        forecast::Change::Fail(*node).apply(&mut inputs);

        let mut placement = self.placed.placement().clone();
        placement.follow(inputs);

        // The first stage is usually the only one, and costs much less than a forecast.
        let is_rebalancing = self.inputs().stability.values().any(|stability| *stability != Stability::Settled);
        if !is_rebalancing && !recovery::depends_on_start_order(&placement) {
            return alloc::vec![placement.assignments()];
        }
        forecast::Forecast::of(Inputs::clone(self.inputs()), &[forecast::Change::Fail(*node)]).stages()
    }

    /// Returns `true` if a node meets a service's constraints, or if the plan does not know the node or the service.
    pub fn may_run(&self, node: &NodeId, service: &ServiceId) -> bool {
        self.service_input(service).zip(self.node_input(node)).is_none_or(|(service, node)| service.may_run_on(node))
    }

    /// Returns the properties of a node that is up.
    pub(crate) fn node_input(&self, node: &NodeId) -> Option<&NodeInput> {
        let nodes = &self.inputs().nodes;
        nodes.binary_search_by_key(node, |node| node.id).ok().map(|index| &*nodes[index])
    }

    /// Returns the generic resources and shared ports that a service needs, or `None` if it needs none.
    pub fn exclusive(&self, service: &ServiceId) -> Option<&Exclusive> {
        Some(&self.service_input(service)?.exclusive).filter(|needs| !needs.is_empty())
    }

    fn service_input(&self, service: &ServiceId) -> Option<&ServiceInput> {
        let services = &self.inputs().services;
        services.binary_search_by_key(service, |service| service.id).ok().map(|index| &services[index])
    }

    /// Returns `true` if the running slots of a service stay on their nodes.
    pub(crate) fn pins(&self, service: &Service) -> bool {
        service.spec.is_pinned() || self.service_input(&service.id).is_some_and(|input| input.pinned)
    }

    /// Returns `true` if a slot of the service stays on its node between two tasks.
    pub(crate) fn holds_slots(&self, service: &Service) -> bool {
        self.pins(service) || service.spec.mode == Mode::Replicated
    }

    /// See [`Placement::is_receiving`](placement::Placement::is_receiving).
    pub fn is_receiving(&self, node: &NodeId) -> bool {
        self.placed.placement().is_receiving(node)
    }

    /// Like [`Self::may_run`], but also returns `false` if one of the slot's own volumes is on another node.
    pub fn may_run_slot(&self, node: &NodeId, slot: &(ServiceId, u32)) -> bool {
        let has_volumes = match self.service_input(&slot.0).and_then(|service| service.binding(slot.1)) {
            Some(Binding::Node(holder)) => holder == *node,
            Some(Binding::Apart) => false,
            Some(Binding::New | Binding::Awaited) | None => true,
        };
        has_volumes && self.may_run(node, &slot.0)
    }
}

/// The newest version of the planning rules that this release implements.
pub const VERSION: u16 = FORMAT;

/// Computes the plan from scratch. `shoal` is the fingerprint of the cluster's CA.
pub fn plan(shoal: &[u8; 32], intent: &Intent, membership: &Membership, reports: &Reports) -> Plan {
    follow(Plan::default(), shoal, intent, membership, reports)
}

/// Updates an earlier plan after any change. The result is the same as from [`plan`], but unchanged parts are reused.
pub fn follow(earlier: Plan, shoal: &[u8; 32], intent: &Intent, membership: &Membership, reports: &Reports) -> Plan {
    let services = inputs::services(intent, Plugins::new(membership, reports));
    follow_services(earlier, services, shoal, intent, membership, reports)
}

/// Updates an earlier plan when only members, block claims and reports have changed.
pub fn follow_members(
    earlier: Plan,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> Plan {
    // The scope of a plugin comes from the reports, and it affects the inputs of the services that use the plugin.
    if intent.services().any(plugins::has_driver) {
        return follow(earlier, shoal, intent, membership, reports);
    }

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
    let mut placed = earlier.placed;
    let mut nodes = inputs::nodes(&placed.inputs().nodes, intent, membership);
    let plugins = Plugins::new(membership, reports);
    nodes.drain(..nodes_dropped_by_mutation(intent).min(nodes.len()));
    let mut services = inputs::with_avoided_nodes(services, &nodes, reports, plugins.missing(intent, &nodes));
    inputs::mark_not_rebalanced(&mut services, &nodes, intent, reports);

    let recovery = recovery::in_progress(&services, &nodes, membership, reports);
    let affinities = Affinities::with_plugins(intent, plugins);
    let pins = inputs::pinned(intent, membership, reports, &affinities, &services, &nodes, recovery);
    let locations = locations::locations(membership, reports, &services, recovery);
    let stability = locations::stability(membership, reports);

    let inputs = Inputs {
        finished: attempts::finished_slots(intent, reports, &services),
        services,
        nodes,
        pinned: pins.pinned,
        overridden: pins.overridden,
        tasks_per_node_max: PLACED_PER_NODE_MAX as u32,
        locations,
        stability,
        has_down_members: membership.members().values().any(|member| member.state == MemberState::Down),
        moves_at_once: false,
    };

    let recovery = recovery.map(|_| Recovery::of(inputs.clone(), earlier.recovery));
    let placement_changed = placed.follow(recovery.as_ref().map_or(inputs, |recovery| recovery.result.clone()));
    with_placement(Plan { placed, recovery, ..earlier }, placement_changed, shoal, intent, membership, reports)
}

/// Updates the locations of the tasks in a plan, and returns `true` if that has changed the assignments. Otherwise the
/// rest of the plan is left as it is, and the caller must still update it. The plan must not be recovering.
pub fn follow_locations(
    plan: &mut Plan,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> bool {
    let locations = locations::locations(membership, reports, &plan.inputs().services, None);
    let finished = attempts::finished_slots(intent, reports, &plan.inputs().services);
    let digest = plan.placed.digest();
    plan.placed.follow(Inputs { finished, locations, ..Inputs::clone(plan.inputs()) });
    if plan.placed.digest() == digest {
        return false;
    }

    *plan = with_placement(core::mem::take(plan), true, shoal, intent, membership, reports);
    true
}

/// Updates everything else in a plan whose placement is already up to date.
fn with_placement(
    plan: Plan,
    placement_changed: bool,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> Plan {
    let mut plan = with_blocks(plan, placement_changed, shoal, intent, membership);

    let owners = Owners { blocks: &plan.blocks, assignments: &plan.assignments };
    let names_changed = names::recompute(&mut plan.names, intent, membership, reports, owners);
    with_digest(plan, names_changed)
}

/// Updates an earlier plan when only block claims and reports have changed.
pub fn follow_claims(
    earlier: Plan,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
) -> Plan {
    let mut plan = with_blocks(earlier, false, shoal, intent, membership);
    let owners = Owners { blocks: &plan.blocks, assignments: &plan.assignments };
    let names_changed = names::follow(&mut plan.names, intent, membership, reports, owners, None);
    with_digest(plan, names_changed)
}

/// Updates the blocks, assignments and version of a plan whose placement is already up to date.
fn with_blocks(
    mut plan: Plan,
    placement_changed: bool,
    shoal: &[u8; 32],
    intent: &Intent,
    membership: &Membership,
) -> Plan {
    let version = intent.format().min(VERSION);
    let block_sum_before = plan.block_sum;
    follow_blocks(&mut plan, shoal, intent, membership);

    let is_first_plan = plan.placed_digest == [0; 32];
    if placement_changed || block_sum_before != plan.block_sum || version != plan.version || is_first_plan {
        plan.placed_digest = digest_placed(version, &plan.placed.digest(), &plan.block_sum);
    }
    if (placement_changed && !mutation::on(Mutation::AssignmentsKept)) || is_first_plan {
        plan.assignments = plan.placed.assignments().clone();
    }

    plan.version = version;
    plan
}

/// Returns 0, unless the mutation is on that makes the plan depend on the node that computes it.
fn nodes_dropped_by_mutation(intent: &Intent) -> usize {
    usize::from(mutation::on(Mutation::PlanByOwner) && intent.actor().node.0[0] % 2 == 1)
}

/// Updates an earlier plan when only reports have changed, and [`pins_changed`] and [`follow_locations`] return
/// `false`, so that only DNS names are affected. `touched` lists the services whose tasks have started or stopped
/// running.
pub fn follow_reports(
    mut earlier: Plan,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    touched: &BTreeSet<ServiceId>,
) -> Plan {
    let owners = Owners { blocks: &earlier.blocks, assignments: &earlier.assignments };
    let names_changed = names::follow(&mut earlier.names, intent, membership, reports, owners, Some(touched));
    with_digest(earlier, names_changed)
}

/// Returns `true` if new reports about the `touched` services change which slots are pinned. This can happen only if a
/// node is paused or one of the services has rebalancing turned off.
pub fn pins_changed(
    plan: &Plan,
    intent: &Intent,
    membership: &Membership,
    reports: &Reports,
    touched: &BTreeSet<ServiceId>,
) -> bool {
    let is_pinned = |service| intent.service(service).is_some_and(|service| plan.pins(service));
    let Inputs { services, nodes, pinned, .. } = plan.inputs().as_ref();
    let may_pin = touched.iter().any(is_pinned) || (!touched.is_empty() && nodes.iter().any(|node| !node.active));

    if !may_pin {
        return false;
    }

    let affinities = Affinities::with_plugins(intent, Plugins::new(membership, reports));
    let pins = inputs::pinned(intent, membership, reports, &affinities, services, nodes, None);
    pins.pinned != *pinned || pins.overridden != plan.inputs().overridden
}

/// Updates the digest of a plan that is otherwise up to date.
fn with_digest(mut plan: Plan, names_changed: bool) -> Plan {
    if plan.digested != plan.placed_digest || names_changed {
        plan.digest = digest(&plan.placed_digest, &plan.names);
        plan.digested = plan.placed_digest;
    }
    plan
}

/// Returns this node's overlay routes: its own block, and the blocks of the other members that are up.
pub fn routes(own: &NodeId, plan: &Plan, membership: &Membership) -> Routes {
    let others = membership.members().values().filter(|member| member.id != *own && member.state.is_up());
    let peers = others.filter_map(|member| {
        let block = *plan.blocks.get(&member.id)?;
        Some((member.id, PeerRoute { endpoint: member.meta.tunnel, block }))
    });

    let own = *plan.blocks.get(own).expect("every member has a block, including this node");
    Routes { own, peers: peers.collect() }
}

/// Updates the block of every member that has not been removed. A node that owns several IPv4 blocks uses the lowest.
///
/// The members, the old blocks and the claims are all sorted by node id, so they are merged in one pass. Only changed
/// blocks are hashed.
fn follow_blocks(plan: &mut Plan, shoal: &[u8; 32], intent: &Intent, membership: &Membership) {
    let mut before = plan.blocks.iter().map(|(id, block)| (*id, *block)).peekable();
    let mut numbers = intent.held_blocks().peekable();
    // Each change holds a node, its old block and its new block.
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
            plan.block_sum.remove(&digest_block(&id, &before));
        }
        match now {
            Some(now) => {
                plan.block_sum.add(&digest_block(&id, &now));
                plan.blocks.insert(id, now);
            }
            None => {
                plan.blocks.remove(&id);
            }
        }
    }
}

/// Hashes one node's ownership of its block.
fn digest_block(node: &NodeId, block: &Block) -> [u8; 32] {
    let v4 = block.v4.map_or([0; 4], |v4| v4.octets());
    hash::digest("owned", &[&node.0, &v4, &block.v6.octets()])
}

/// Returns the digest of the version, the assignments and the blocks.
fn digest_placed(version: u16, assigned: &[u8; 32], block_sum: &Sum) -> [u8; 32] {
    hash::digest("placed", &[&version.to_be_bytes(), assigned, &block_sum.digest("owned-all")])
}

/// Returns the digest of the whole plan. `placed` is the result of [`digest_placed`].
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
