//! Decides whether a change needs new views now, or can share them with later changes.
//!
//! Every node learns of every step of every task, and computing the views takes time in proportion to the size of the
//! cluster. In a large cluster, the progress of tasks on other nodes is therefore published in batches. See
//! `docs/internals/replication.md#work-per-change`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use shoal_cluster::address::Addresses;
use shoal_cluster::plan::StateRef;
use shoal_cluster::plan::names::Names;
use shoal_cluster::reports::Head;
use shoal_cluster::reports::containers::ContainerReport;
use shoal_cluster::{NodeId, ServiceId, Views};
use tokio::time::Instant;

use super::idle::StateVersion;
use super::suspects;

/// The largest cluster in which every change is applied immediately.
pub(crate) const UNPACED_MEMBERS_MAX: usize = 10;
/// The pause between two batches, for each further member.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The changes since the last views, while all of them can wait.
#[derive(Debug)]
pub(super) struct Batch {
    ends: Instant,
    isolates: bool,
    published: UrgentState,
    /// The state version and plan digest that are known to have no urgent change. Most turns change nothing.
    checked: Option<(StateVersion, [u8; 32])>,
}

impl Batch {
    /// Starts a batch after `views` were computed from `state`. Returns `None` if no change may wait.
    pub(super) fn start(now: Instant, views: &Views, state: StateRef<'_>) -> Option<Self> {
        let pause = pause(views.members.len());
        if pause.is_zero() || !views.settled {
            return None;
        }

        let isolates = isolates(&state.membership.own().id, views);
        Some(Self { ends: now + pause, isolates, published: UrgentState::of(state, isolates), checked: None })
    }

    pub(super) fn ends(&self) -> Instant {
        self.ends
    }

    /// Returns `true` if all changes since the last `views` can wait for the end of the batch.
    pub(super) fn can_wait(&mut self, now: Instant, views: &Views, state: StateRef<'_>) -> bool {
        let version = Some((StateVersion::of(state), state.plan.digest));
        if self.checked != version && !self.has_urgent_change(views, state) {
            self.checked = version;
        }
        now < self.ends && self.checked == version
    }

    fn has_urgent_change(&self, views: &Views, state: StateRef<'_>) -> bool {
        !only_adds_backends(&views.names, &state.plan.names)
            || views.blocks != state.plan.blocks
            || self.published != UrgentState::of(state, self.isolates)
    }
}

/// The parts of the replicated state whose changes never wait.
#[derive(Debug, Default, PartialEq, Eq)]
struct UrgentState {
    intent_changes: u64,
    member_changes: u64,
    has_majority: bool,
    suspects_to_check: BTreeSet<(NodeId, u64)>,
    own_report: Head,
    /// The number of images on each node. A local task may be waiting for a source of its image.
    images: Vec<usize>,
    host_addresses: Vec<IpAddr>,
    containers: Vec<ContainerReport>,
    /// The live tasks of all nodes, if the rules isolate tasks.
    isolated_tasks: Vec<(ServiceId, Addresses)>,
}

impl UrgentState {
    fn of(state: StateRef<'_>, isolates: bool) -> Self {
        let own = state.membership.own().id;
        let mut urgent = Self {
            intent_changes: state.intent.changes(),
            member_changes: state.membership.plan_changes(),
            has_majority: state.membership.has_majority(),
            suspects_to_check: suspects::to_check(state.membership.members().values(), own),
            own_report: state.reports.head(&own),
            ..Self::default()
        };

        for (_, report) in state.reports.iter() {
            urgent.images.push(report.images.len());
            urgent.host_addresses.extend(report.host_addresses.iter().flatten());
            urgent.containers.extend(report.containers.values().cloned());

            if isolates {
                let live = report.tasks.values().filter(|task| !task.state.is_final());
                urgent.isolated_tasks.extend(live.map(|task| (task.service, task.addresses)));
            }
        }
        urgent
    }
}

/// Returns the longest time for which a change waits in a cluster of this size.
pub fn pause(members: usize) -> Duration {
    let further = u32::try_from(members.saturating_sub(UNPACED_MEMBERS_MAX)).unwrap_or(u32::MAX);
    PAUSE_PER_MEMBER.saturating_mul(further).min(PAUSE_MAX)
}

/// Returns `true` if no service has lost a ready task, and no service has gained its first one.
pub(crate) fn only_adds_backends(applied: &Names, next: &Names) -> bool {
    if std::ptr::eq(applied, next) {
        return true;
    }

    applied.networks == next.networks
        && applied.services.keys().eq(next.services.keys())
        && applied.services.values().zip(next.services.values()).all(|(before, after)| {
            // Both lists are sorted by slot.
            let mut remaining = after.iter();
            before.is_empty() == after.is_empty() && before.iter().all(|task| remaining.any(|other| other == task))
        })
}

/// Returns `true` if the rules may have to keep tasks apart. A removed service stays isolated until its tasks exit.
pub(crate) fn isolates(own: &NodeId, views: &Views) -> bool {
    let mut local = views.tasks.iter().filter(|task| task.node == *own && !task.report.state.is_final());
    !views.names.networks.is_empty()
        || !views.containers.is_empty()
        || local.any(|task| views.service(&task.report.service).is_none())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use shoal_cluster::plan::Plan;
    use shoal_cluster::reports::Reports;

    use super::*;
    use crate::driver::Clock;
    use crate::driver::tests::single_core;

    const OTHER: NodeId = NodeId([2; 32]);

    struct State {
        plan: Plan,
        local: Reports,
        remote: Reports,
    }

    type Change = fn(&mut State);

    impl State {
        fn receive_remote_report(&mut self) {
            if let Some(range) = self.remote.range(&OTHER, self.local.head(&OTHER), usize::MAX) {
                self.local.follow(&range);
            }
        }

        fn set_backends(&mut self, hosts: &[u8]) {
            let block = *self.plan.blocks.values().next().unwrap();
            Arc::make_mut(&mut self.plan.names)
                .services
                .insert("web".to_owned(), hosts.iter().map(|host| block.host(*host)).collect());
        }
    }

    fn add_task(reports: &mut Reports) {
        let views = crate::testing::views();
        let mut tasks = views.tasks.iter().map(|task| task.report.clone());
        reports.report_task(tasks.find(|task| !task.state.is_final()).unwrap());
    }

    /// Returns `true` if a node in a cluster of 50 lets a change wait, `age_ms` after its last views.
    fn waits(has_networks: bool, age_ms: u64, change: Change) -> bool {
        let mut core = single_core(Clock::start());
        let local = Reports::new(core.membership().own().id, 1);
        let mut state = State { plan: core.plan().clone(), local, remote: Reports::new(OTHER, 1) };
        state.local.begin();
        state.remote.begin();
        state.receive_remote_report();
        state.set_backends(&[2, 3]);
        if has_networks {
            Arc::make_mut(&mut state.plan.names)
                .networks
                .insert("web".to_owned(), [("vault".to_owned(), Default::default())].into());
        }

        let mut views = core.views().clone();
        views.names = state.plan.names.clone();
        views.members.resize(50, views.members[0].clone());
        let now = Instant::now();
        let batch = Batch::start(now, &views, StateRef { plan: &state.plan, reports: &state.local, ..core.state() });

        change(&mut state);
        state.receive_remote_report();
        let changed = StateRef { plan: &state.plan, reports: &state.local, ..core.state() };
        batch.unwrap().can_wait(now + Duration::from_millis(age_ms), &views, changed)
    }

    #[test]
    fn only_progress_on_other_nodes_waits() {
        let cases: [(&str, Change, bool); 6] = [
            ("a remote task", |state| add_task(&mut state.remote), true),
            ("one more backend", |state| state.set_backends(&[2, 3, 4]), true),
            ("a lost backend", |state| state.set_backends(&[2]), false),
            ("a local task", |state| add_task(&mut state.local), false),
            ("an image", |state| state.remote.report_images(&["web:1".to_owned()].into()), false),
            ("a host address", |state| state.remote.report_host_addresses(vec![[192, 0, 2, 2].into()]), false),
        ];
        for (case, change, expected) in cases {
            assert_eq!(waits(false, 799, change), expected, "{case}");
            assert!(!waits(false, 800, change), "{case}, after the pause");
        }
    }

    #[test]
    fn isolation_never_waits() {
        assert!(!waits(true, 0, |state| add_task(&mut state.remote)));
        assert!(waits(true, 0, |state| state.set_backends(&[2, 3, 4])));
    }

    #[test]
    fn small_clusters_have_no_pause() {
        assert_eq!([1, 10, 50, 1_000].map(|members| pause(members).as_millis()), [0, 0, 800, 1_000]);
    }
}
