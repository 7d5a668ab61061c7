//! Chooses the tasks to which the proxy connects a client.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use shoal_cluster::NodeId;
use shoal_overlay::{Backend, session_rank};

use crate::network::backends::ServedPort;

/// The maximum number of tasks tried for one connection in each round.
const OFFERS_MAX: usize = 8;

/// The tasks and access rules behind one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backends {
    /// The service's name.
    pub(super) service: String,
    /// The healthy tasks, with the preferred tasks first.
    tasks: Vec<SocketAddr>,
    /// The other addresses of those tasks, in case their address families are not known or are out of date.
    other_family: Vec<SocketAddr>,
    /// The number of preferred tasks.
    preferred: usize,
    has_sessions: bool,
    /// The addresses of all running tasks, including tasks that get no new connections. `None` until the views settle.
    live: Option<BTreeSet<IpAddr>>,
    /// The networks from which clients may connect. `None` allows all clients.
    allowed: Option<Vec<IpNet>>,
}

impl Backends {
    pub(super) fn new(own: &NodeId, port: &ServedPort) -> Self {
        let forwarded = &port.forwarded;
        let ready = forwarded.backends.iter().filter(|backend| backend.is_ready());
        let (first, others): (Vec<_>, _) =
            ready.clone().partition(|backend| !forwarded.prefers_local || backend.node == *own);

        let address = |backend: &Backend| Some(SocketAddr::new(backend.listening().next()?, backend.port));
        let mut tasks: Vec<SocketAddr> = first.into_iter().filter_map(address).collect();
        let preferred = tasks.len();
        tasks.extend(others.into_iter().filter_map(address));

        let other = |backend: &Backend| {
            let address = backend.addresses.iter().find(|address| !backend.families.contains(*address))?;
            Some(SocketAddr::new(address, backend.port))
        };

        Self {
            service: port.service.clone(),
            other_family: ready.filter_map(other).collect(),
            tasks,
            preferred,
            has_sessions: forwarded.has_sessions,
            live: port.live.clone(),
            allowed: forwarded.allowed.clone(),
        }
    }

    /// Returns the backends of a service with these tasks and no labels.
    #[cfg(test)]
    pub(super) fn to(tasks: &[SocketAddr]) -> Self {
        let service = "web".to_owned();
        Self {
            service,
            tasks: tasks.to_vec(),
            other_family: Vec::new(),
            preferred: tasks.len(),
            has_sessions: false,
            live: Some(BTreeSet::new()),
            allowed: None,
        }
    }

    #[cfg(test)]
    pub(super) fn allowing_nobody(self) -> Self {
        Self { allowed: Some(Vec::new()), ..self }
    }

    /// Returns `true` if a client may connect from this address.
    pub(super) fn allows(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.allowed.as_ref().is_none_or(|allowed| allowed.iter().any(|network| network.contains(&client)))
    }

    /// Returns the rotation for [`Self::offers`]: `next` for round-robin, or a fixed value for a sticky client.
    pub(super) fn turn(&self, client: IpAddr, next: usize) -> usize {
        if self.has_sessions { self.highest_rank(client, 1) } else { next }
    }

    /// Returns the task for a UDP client. The choice is a hash, so that the next daemon chooses the same task.
    pub(super) fn task_for(&self, client: SocketAddr) -> Option<SocketAddr> {
        let factor = if self.has_sessions { 1 } else { u64::from(client.port()) * 2 + 1 };
        self.tasks.get(self.highest_rank(client.ip(), factor)).copied()
    }

    /// Returns the index of the best task for a client. Each odd `factor` ranks the tasks differently.
    fn highest_rank(&self, client: IpAddr, factor: u64) -> usize {
        let choices = if self.preferred > 0 { self.preferred } else { self.tasks.len() };
        let rank = |index: &usize| session_rank(client.to_canonical(), self.tasks[*index].ip()).wrapping_mul(factor);
        (0..choices).max_by_key(rank).unwrap_or_default()
    }

    /// Returns the tasks to try, in order. The preferred tasks come first, and each group is rotated by `turn`.
    pub(super) fn offers(&self, turn: usize) -> impl Iterator<Item = SocketAddr> {
        let rotated = |tasks: &[SocketAddr]| {
            let (late, early) = tasks.split_at(turn.checked_rem(tasks.len()).unwrap_or_default());
            [early, late].concat()
        };
        let (preferred, others) = self.tasks.split_at(self.preferred);
        let likely = rotated(preferred).into_iter().chain(rotated(others)).take(OFFERS_MAX);
        likely.chain(rotated(&self.other_family).into_iter().take(1))
    }

    /// Returns `false` if the task with this address is known to have stopped or to be unreachable.
    pub(super) fn is_live(&self, task: IpAddr) -> bool {
        self.live.as_ref().is_none_or(|live| live.contains(&task)) || self.tasks.iter().any(|one| one.ip() == task)
    }

    /// Returns `true` if this is the address of a healthy task.
    pub(super) fn has(&self, task: &SocketAddr) -> bool {
        self.tasks.contains(task)
    }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::reports::listening::Families;

    use super::*;
    use crate::network::backends::PortTracker;
    use crate::network::backends::tests::{NEW_REVISION, PORT, add_task, views};

    fn tasks() -> Vec<SocketAddr> {
        (1..=5).map(|host| ([10, 64, 0, host], 80).into()).collect()
    }

    #[test]
    fn round_robin_keeps_preferred_tasks_first() {
        let backends = Backends { preferred: 2, ..Backends::to(&tasks()) };
        let hosts = |turn| {
            let last = |task: SocketAddr| task.to_string().chars().nth(8);
            backends.offers(turn).filter_map(last).collect::<String>()
        };
        assert_eq!([0, 1, 2].map(hosts), ["12345", "21453", "12534"]);
        assert_eq!(Backends::to(&[]).offers(7).count(), 0);
    }

    #[test]
    fn other_address_family_is_tried_last() {
        let mut views = views();
        add_task(&mut views, NEW_REVISION, 8000, Families::NONE);
        let own = views.members[0].id;
        let served = PortTracker::default().follow(&own, &views, std::time::Instant::now());

        let is_ipv4: Vec<bool> = Backends::new(&own, &served[&PORT]).offers(0).map(|task| task.is_ipv4()).collect();
        assert_eq!(is_ipv4, [true, false]);
    }

    #[test]
    fn udp_clients_are_spread_unless_sticky() {
        let chosen = |backends: Backends| {
            let task = |port| backends.task_for(([192, 0, 2, 1], port).into());
            (40_000..40_100).filter_map(task).collect::<BTreeSet<_>>().len()
        };
        assert_eq!(chosen(Backends::to(&tasks())), 5);
        assert_eq!(chosen(Backends { has_sessions: true, ..Backends::to(&tasks()) }), 1);
        assert_eq!(chosen(Backends::to(&[])), 0);
    }

    #[test]
    fn allow_label_restricts_clients() {
        let allowed = ["192.0.2.0/24", "2001:db8::/32"].map(|network| network.parse().unwrap());
        let backends = Backends { allowed: Some(allowed.to_vec()), ..Backends::to(&[]) };

        for (client, is_allowed) in
            [("192.0.2.77", true), ("::ffff:192.0.2.77", true), ("2001:db8::1", true), ("192.0.3.1", false)]
        {
            assert_eq!(backends.allows(client.parse().unwrap()), is_allowed, "{client}");
        }
        assert!(Backends::to(&[]).allows([192, 0, 2, 1].into()));
    }
}
