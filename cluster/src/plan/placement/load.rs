//! Measures how much of the cluster's capacity is reserved.
//!
//! In a nearly full cluster, placement has few choices. The loss of a node then moves more tasks than necessary, and
//! some tasks may stay pending. See `docs/internals/placement.md#rebalancing`.

use alloc::collections::BTreeSet;

use super::{Amounts, Assignments, Inputs};
use crate::id::NodeId;

/// The reservations on the active nodes, in percent of their capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    pub cpu_percent: u64,
    pub memory_percent: u64,
}

impl Load {
    /// Up to this load, the loss of a node moves few tasks besides its own. Measured with
    /// `cargo bench -p shoal-cluster --bench placement`.
    pub const PERCENT_MAX: u64 = 85;

    /// Sums up the reservations of all assigned slots.
    pub fn of(inputs: &Inputs, assignments: &Assignments) -> Self {
        let active = || inputs.nodes.iter().filter(|node| node.active);
        let nodes: BTreeSet<NodeId> = active().map(|node| node.id).collect();

        let percent = |amount: fn(&Amounts) -> u64| {
            let reserved = inputs.services.iter().filter(|service| amount(&service.reserved) > 0).map(|service| {
                let slots = assignments.slots(&service.id).filter(|(_, node)| nodes.contains(node));
                u128::from(amount(&service.reserved)) * slots.count() as u128
            });
            let capacity: u128 = active().map(|node| u128::from(amount(&node.capacity))).sum();
            u64::try_from(reserved.sum::<u128>() * 100 / capacity.max(1)).unwrap_or(u64::MAX)
        };

        Self {
            cpu_percent: percent(|amounts| amounts.nano_cpus),
            memory_percent: percent(|amounts| amounts.memory_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeMap;
    use alloc::sync::Arc;

    use super::*;
    use crate::id::ServiceId;
    use crate::plan::forecast::{Change, Forecast};
    use crate::plan::placement::ServiceInput;

    #[test]
    fn losing_a_node_raises_the_load() {
        let joined = Forecast::of(Inputs::default(), &[Change::Join { count: 3, labels: BTreeMap::new() }]);
        let mut inputs = joined.after.inputs().as_ref().clone();
        let capacity = Amounts { nano_cpus: 4_000, memory_bytes: 1_000 };
        for node in &mut inputs.nodes {
            Arc::make_mut(node).capacity = capacity;
        }
        let reserved = Amounts { nano_cpus: 1_000, memory_bytes: 100 };
        inputs.services =
            Arc::new(alloc::vec![ServiceInput { reserved, ..ServiceInput::plain(ServiceId([1; 16]), 8) }]);

        let lost = inputs.nodes[0].id;
        let forecast = Forecast::of(inputs, &[Change::Fail(lost)]);
        let [before, after] =
            [forecast.before, forecast.after].map(|placed| Load::of(placed.inputs(), &placed.assignments()));

        assert_eq!(before, Load { cpu_percent: 66, memory_percent: 26 });
        assert_eq!(after, Load { cpu_percent: 100, memory_percent: 40 });
    }
}
