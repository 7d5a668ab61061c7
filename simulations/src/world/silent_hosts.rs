//! Tells a core which of its suspects have silent hosts, as the overlay does.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_cluster::Input;
use shoal_cluster::membership::host_check::TICK;
use shoal_cluster::membership::member::MemberState;

use super::{Event, World};

/// How long the check of a new suspect's host takes on a LAN.
const CHECK_TIME: Duration = Duration::from_millis(900);

impl World {
    pub(super) fn begin_host_check(&mut self, node: usize) {
        if self.options.silent_hosts {
            self.queue_at(CHECK_TIME, Event::HostCheck { node, run: self.nodes[node].run });
        }
    }

    /// Reports the silent hosts, and repeats that until there are none. Released cores get no such input.
    pub(super) fn check_hosts(&mut self, node: usize, run: u64) {
        let Some(core) = self.nodes[node].core().filter(|_| self.nodes[node].run == run) else { return };

        let is_silent = |peer: &usize| {
            let is_unreachable = self.nodes[*peer].lost_power || !self.network.passes_both_ways(node, *peer);
            is_unreachable && !self.network.topology.crosses_nat(node, *peer)
        };
        let suspects = core.membership().members().values().filter(|member| member.state == MemberState::Suspect);
        let hosts: BTreeSet<_> =
            suspects.map(|member| member.id).filter(|id| self.index.get(id).is_none_or(is_silent)).collect();

        if !hosts.is_empty() {
            self.count("reports of silent hosts");
            self.queue_at(TICK, Event::HostCheck { node, run });
        }
        self.input(node, Input::SilentHosts(hosts));
    }
}
