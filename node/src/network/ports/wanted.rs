//! Derives from the views which ports this node must open, with the healthy tasks and allowed clients of each port.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use shoal_cluster::Views;
use shoal_cluster::address::Addresses;
use shoal_cluster::id::ServiceId;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::intent::model::service::network::{Outside, PublishMode};
use shoal_cluster::view::TaskView;

/// The service label with a comma-separated list of the networks from which clients may connect.
const ALLOW_LABEL: &str = "shoal.allow";
/// The service label (`on` or `off`) that prefers tasks on the node that the client connected to.
const PREFER_LOCAL_LABEL: &str = "shoal.prefer-local";
/// The service label (`on` or `off`) that sends all connections from one address to the same task.
const SESSIONS_LABEL: &str = "shoal.sticky";
/// The service label (`on` or `off`) that declares whether the tasks listen on IPv6.
const IPV6_LABEL: &str = "shoal.ipv6";
/// The maximum number of tasks tried for one connection in each round.
const OFFERS_MAX: usize = 8;

/// The tasks and access rules behind one port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Backends {
    /// The service's name.
    pub(super) service: String,
    /// The healthy tasks, with the preferred tasks first.
    tasks: Vec<SocketAddr>,
    /// The number of preferred tasks.
    preferred: usize,
    has_sessions: bool,
    /// The addresses of all running tasks, including tasks that get no new connections. `None` until the views settle.
    live: Option<BTreeSet<IpAddr>>,
    /// The networks from which clients may connect. `None` allows all clients.
    allowed: Option<Vec<IpNet>>,
}

impl Backends {
    /// Returns the backends of a service with these tasks and no labels.
    #[cfg(test)]
    pub(super) fn to(tasks: &[SocketAddr]) -> Self {
        let service = "web".to_owned();
        Self {
            service,
            tasks: tasks.to_vec(),
            preferred: tasks.len(),
            has_sessions: false,
            live: Some(BTreeSet::new()),
            allowed: None,
        }
    }

    /// Returns `true` if a client may connect from this address.
    pub(super) fn allows(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        self.allowed.as_ref().is_none_or(|allowed| allowed.iter().any(|network| network.contains(&client)))
    }

    /// Returns `true` if clients may connect from any address.
    pub(super) fn is_for_all(&self) -> bool {
        self.allowed.is_none()
    }

    /// Returns the rotation for [`Self::offers`]: `next` for round-robin, or a fixed value for a sticky client.
    pub(super) fn turn(&self, client: IpAddr, next: usize) -> usize {
        if !self.has_sessions {
            return next;
        }

        let choices = if self.preferred > 0 { self.preferred } else { self.tasks.len() };
        let rank = |index: &usize| shoal_overlay::session_rank(client.to_canonical(), self.tasks[*index].ip());
        (0..choices).max_by_key(rank).unwrap_or(next)
    }

    /// Returns the tasks to try, in order. The preferred tasks come first, and each group is rotated by `turn`.
    pub(super) fn offers(&self, turn: usize) -> impl Iterator<Item = SocketAddr> {
        let rotated = |tasks: &[SocketAddr]| {
            let (late, early) = tasks.split_at(turn.checked_rem(tasks.len()).unwrap_or_default());
            [early, late].concat()
        };
        let (preferred, others) = self.tasks.split_at(self.preferred);
        rotated(preferred).into_iter().chain(rotated(others)).take(OFFERS_MAX)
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

/// Returns the ports that this node must open.
pub(super) fn wanted(views: &Views) -> BTreeMap<Outside, Backends> {
    let holders: BTreeSet<ServiceId> =
        views.ports.values().flat_map(|claims| claims.first()).map(|one| one.service).collect();
    let services = views.services.iter().filter(|service| holders.contains(&service.id));
    let services: HashMap<ServiceId, &Service> = services.map(|service| (service.id, service)).collect();

    let ports = views.ports.iter().filter_map(|(outside, claims)| {
        let claim = claims.first()?;
        let service = *services.get(&claim.service)?;
        let tasks = views.names.services.get(service.spec.name.folded()).map(Vec::as_slice).unwrap_or_default();

        let is_near = |task: &Addresses| task.iter().all(|address| views.routes.own.contains(address));
        let (near, far): (Vec<&Addresses>, Vec<&Addresses>) = tasks.iter().partition(|task| is_near(task));
        let (first, others) = match claim.mode {
            PublishMode::Host if near.is_empty() => return None,
            PublishMode::Host => (near, Vec::new()),
            PublishMode::Ingress if prefers_local(&service.spec.labels) => (near, far),
            PublishMode::Ingress => (tasks.iter().collect(), Vec::new()),
        };

        let at = |task: &Addresses| Some(SocketAddr::new(task.iter().next()?, claim.target));
        let runs = |task: &&TaskView| task.reachable && !task.report.state.is_final();
        let live =
            tasks_of(views, claim.service).iter().filter(runs).filter_map(|task| task.report.addresses.iter().next());

        let backends = Backends {
            service: service.spec.name.to_string(),
            preferred: first.len(),
            has_sessions: has_sessions(&service.spec.labels),
            tasks: first.into_iter().chain(others).filter_map(at).collect(),
            live: views.settled.then(|| live.collect()),
            // An invalid list allows no clients.
            allowed: allowed(&service.spec.labels).map(Result::unwrap_or_default),
        };
        Some((*outside, backends))
    });
    ports.collect()
}

/// Returns the tasks of a service. The views keep tasks sorted by service.
pub fn tasks_of(views: &Views, service: ServiceId) -> &[TaskView] {
    let first = views.tasks.partition_point(|task| task.report.service < service);
    let count = views.tasks[first..].partition_point(|task| task.report.service == service);
    &views.tasks[first..first + count]
}

/// Returns `true` if the labels prefer tasks on the node that the client connected to.
pub fn prefers_local(labels: &BTreeMap<String, String>) -> bool {
    switch(labels, PREFER_LOCAL_LABEL) == Some(true)
}

/// Returns `true` if the labels enable sticky sessions.
pub fn has_sessions(labels: &BTreeMap<String, String>) -> bool {
    switch(labels, SESSIONS_LABEL) == Some(true)
}

/// Returns whether the tasks listen on IPv6, or `None` if the labels do not declare it.
pub fn listens_on_ipv6(labels: &BTreeMap<String, String>) -> Option<bool> {
    switch(labels, IPV6_LABEL)
}

fn switch(labels: &BTreeMap<String, String>, label: &str) -> Option<bool> {
    labels.get(label).filter(|value| ["on", "off"].contains(&value.as_str())).map(|value| value == "on")
}

fn allowed(labels: &BTreeMap<String, String>) -> Option<Result<Vec<IpNet>, String>> {
    let network = |text: &str| {
        let text = text.trim();
        let network = text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from));
        network
            .ok_or_else(|| format!("{text:?} is not a network: expected a value such as 192.0.2.0/24 or 2001:db8::/32"))
    };
    labels.get(ALLOW_LABEL).map(|networks| networks.split(',').map(network).collect())
}

/// Validates the service labels that configure published ports.
///
/// # Errors
/// Returns the name of the invalid label and the reason.
pub fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), (&'static str, String)> {
    allowed(labels).transpose().map_err(|reason| (ALLOW_LABEL, reason))?;

    for label in [PREFER_LOCAL_LABEL, SESSIONS_LABEL, IPV6_LABEL] {
        if let Some(value) = labels.get(label)
            && switch(labels, label).is_none()
        {
            return Err((label, format!("{value:?} is neither on nor off")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_robin_keeps_preferred_tasks_first() {
        let tasks: Vec<SocketAddr> = (1..=5).map(|host| ([10, 64, 0, host], 80).into()).collect();
        let backends = Backends { preferred: 2, ..Backends::to(&tasks) };
        let hosts = |turn| {
            let last = |task: SocketAddr| task.to_string().chars().nth(8);
            backends.offers(turn).filter_map(last).collect::<String>()
        };
        assert_eq!([0, 1, 2].map(hosts), ["12345", "21453", "12534"]);
        assert_eq!(Backends::to(&[]).offers(7).count(), 0);
    }

    #[test]
    fn allow_label_restricts_clients() {
        let label = |text: &str| BTreeMap::from([(ALLOW_LABEL.to_owned(), text.to_owned())]);
        let allows = |text: &str, client: &str| {
            let allowed = allowed(&label(text)).map(Result::unwrap_or_default);
            Backends { allowed, ..Backends::to(&[]) }.allows(client.parse().unwrap())
        };

        assert!(Backends::to(&[]).allows([192, 0, 2, 1].into()));
        for inside in ["192.0.2.77", "::ffff:192.0.2.77", "2001:db8::1", "198.51.100.7"] {
            assert!(allows("192.0.2.0/24, 2001:db8::/32,198.51.100.7", inside), "{inside}");
        }
        assert!(!allows("192.0.2.0/24", "192.0.3.1") && !allows("192.0.2.0/24", "2001:db8::1"));
        for wrong in ["everybody", "", "192.0.2.0/33", "192.0.2.0/24,"] {
            assert!(check_labels(&label(wrong)).is_err() && !allows(wrong, "192.0.2.1"), "{wrong}");
        }
    }
}
