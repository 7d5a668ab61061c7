//! Promise 12: no task runs on one copy of a volume while another machine has rows of its own, unless the operator is
//! told. The checker knows the copies from the containers that have run, and not from any claim.

use std::collections::{BTreeMap, BTreeSet};

use shoal_cluster::TaskOrder;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::service::container::VolumeName;

use super::assertions::Assertion;
use super::exceptions::Exception;
use super::volumes::is_global;
use crate::node::Node;
use crate::world::World;

#[derive(Clone, Debug, Default)]
pub(crate) struct Contents {
    /// When a container last began to write to a volume, by machine.
    written_us: BTreeMap<VolumeName, BTreeMap<usize, u64>>,
    /// The volumes that an operator has given up or has assigned to a machine.
    pub(crate) chosen: BTreeSet<VolumeName>,
}

impl Contents {
    pub(crate) fn runs(&mut self, at_us: u64, nodes: &[Node], machine: usize, order: &TaskOrder) {
        let core = nodes[machine].core().filter(|core| core.intent().service(&order.service).is_some());
        if core.is_some_and(|core| !is_global(core, order)) {
            for name in order.spec.container.volumes() {
                self.written_us.entry(name.clone()).or_default().insert(machine, at_us);
            }
        }
    }
}

pub(super) fn check(world: &mut World) -> Result<(), String> {
    let Some((_, core)) = world.up().next() else { return Err("no node is up".to_owned()) };
    let Contents { written_us, chosen } = &world.watch.contents;

    for (name, written) in written_us.iter().filter(|(name, _)| !chosen.contains(name)) {
        let intact = written.iter().filter(|(machine, at_us)| world.nodes[**machine].lost_us < **at_us);
        let machines: Vec<usize> = intact.map(|(machine, _)| *machine).collect();

        let key = Key::volume(name);
        Assertion::Contents.reach_if(machines.len() > 1);
        if machines.len() > 1
            && core.conflicts().iter().all(|conflict| conflict.key != key)
            && !Exception::VolumesLostClaim.when(world.ledger.revoked.contains_key(&key))
        {
            return Err(format!("nodes {machines:?} have each written to {name}, and no conflict is shown"));
        }
    }
    Ok(())
}
