//! The rules thread, which keeps the node's tables in line with the latest [`Policy`].
//!
//! `nft` creates a table, and all later changes are sent over netlink. Isolation and load balancing are separate
//! transactions, so a kernel that rejects one still gets the other. Other programs can remove the tables (`nft flush
//! ruleset`, a restart of `nftables.service`), so the thread checks them after each deletion. The tables remain
//! after the thread exits, because the tasks keep running.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_cluster::TaskId;
use shoal_cluster::address::{Addresses, Block, Pool};
use shoal_sys::supervisor;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::batch::Fingerprint;
use super::changes::{Changes, Family, TABLE};
use super::cleanup::{self, Cleaner, Cleanup};
use super::load_balancer::{self, Elements, Layout, Update};
use super::netlink::Netfilter;
use super::nft::{self, NftError};
use super::rules::{self, Policy, Rules};
use super::{batch, monitor};
use crate::OverlayError;
use crate::ingress::raw_sockets::Clients;
use crate::link::notifications::HostWatcher;
use crate::thread::{self, JoinOnDrop, Ready};
use crate::warnings::Warnings;

/// How often the thread checks that the tables exist, and tries again to create tables that were rejected.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// How long a test of the firewall waits for a starting node.
const FIRST_POLICY_WAIT: Duration = Duration::from_secs(8);
const ISOLATION_FAMILIES: &[libc::c_int] = &[libc::NFPROTO_INET];
const BALANCING_FAMILIES: &[libc::c_int] = &[libc::NFPROTO_IPV4, libc::NFPROTO_IPV6];

/// The desired state of the tables.
#[derive(Clone, Debug)]
enum Wanted {
    /// No policy has been set yet, so existing tables are left alone.
    Unknown,
    Rules(Arc<Policy>),
    /// Delete the tables and exit the thread.
    Removed,
}

/// The result of the last attempt to apply a policy.
#[derive(Clone, Debug, Default)]
pub(super) struct Applied {
    pub(super) policy: Option<Arc<Policy>>,
    /// Whether the isolation rules of an older policy are still in force, because they could not be replaced.
    is_outdated: bool,
}

/// The settings of the rules thread.
#[derive(Debug)]
pub(crate) struct FirewallConfig {
    /// The name of the tunnel interface.
    pub(crate) tun: String,
    pub(crate) mtu: u16,
    pub(crate) pool: Pool,
    pub(crate) clients: Arc<Clients>,
}

/// A handle to the rules thread. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Firewall {
    wanted: Option<watch::Sender<Wanted>>,
    applied: watch::Receiver<Applied>,
    /// The warnings about the tables, about other firewalls and about conntrack.
    warnings: [Warnings; 3],
    virtual_addresses: watch::Receiver<BTreeSet<Addresses>>,
    /// Joined after the sender is dropped.
    _thread: JoinOnDrop,
}

impl Firewall {
    /// Starts the thread in the caller's network namespace.
    pub(crate) fn start(config: FirewallConfig) -> Result<Self, OverlayError> {
        let (wanted, receive) = watch::channel(Wanted::Unknown);
        let (publish_applied, applied) = watch::channel(Applied::default());
        let (in_force, virtual_addresses) = watch::channel(BTreeSet::new());
        let (loaded, to_clean) = watch::channel(None);
        let (cleanups, requests) = mpsc::unbounded_channel();
        let (upcoming, latest) = watch::channel(None);
        let warnings: [Warnings; 3] = Default::default();
        let [of_tables, of_others, of_conntrack] = warnings.clone();

        let monitor = monitor::run(config.pool, applied.clone(), of_others);
        let cleaner =
            Cleaner { clients: Arc::clone(&config.clients), loaded: to_clean, latest, warnings: of_conntrack };
        let worker = Worker {
            config,
            netfilter: None,
            rules: None,
            balancing: None,
            isolation_fingerprint: Fingerprint::default(),
            balancing_fingerprint: Fingerprint::default(),
            last_check: Instant::now(),
            applied: publish_applied,
            in_force,
            loaded,
            upcoming,
            cleanups,
            warnings: of_tables,
        };

        let thread = thread::start("shoal-rules", move |ready: Ready| async move {
            ready.report(Ok(()));
            supervisor::spawn("firewall-monitor", monitor);
            supervisor::spawn("conntrack", cleaner.run(requests));
            worker.run(receive).await;
        })?;
        Ok(Self { wanted: Some(wanted), applied, warnings, virtual_addresses, _thread: thread })
    }

    /// Returns `true` if `policy` is the last policy that was set.
    pub(crate) fn has(&self, policy: &Policy) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| matches!(&*wanted.borrow(), Wanted::Rules(last) if **last == *policy))
    }

    /// Applies `policy` in the background, unless the tables are being removed.
    pub(crate) fn set(&self, policy: Policy) {
        let Some(wanted) = &self.wanted else { return };
        wanted.send_if_modified(|current| {
            let is_removed = matches!(current, Wanted::Removed);
            if !is_removed {
                *current = Wanted::Rules(Arc::new(policy));
            }
            !is_removed
        });
    }

    /// Waits until the thread has applied the last policy or has failed to.
    pub(crate) async fn caught_up(&self) {
        let Some(wanted) = &self.wanted else { return };
        let is_current = |applied: &Applied| match &*wanted.borrow() {
            Wanted::Rules(policy) => applied.policy.as_ref().is_some_and(|applied| Arc::ptr_eq(applied, policy)),
            Wanted::Unknown | Wanted::Removed => true,
        };
        // An error means that the tables were removed.
        let _ = self.applied.clone().wait_for(is_current).await;
    }

    /// Waits until the isolation rules cover a local task, or until it is clear that this host has no rules at all.
    pub(crate) async fn covers(&self, task: &TaskId) {
        let covers = |applied: &Applied| {
            !applied.is_outdated && applied.policy.as_ref().is_some_and(|policy| policy.tasks.contains(task))
        };
        if self.applied.clone().wait_for(covers).await.is_err() {
            // The node is leaving the cluster, so no task may start.
            std::future::pending().await
        }
    }

    /// Removes the tables and waits until they are gone.
    pub(crate) async fn remove(&self) {
        let Some(wanted) = &self.wanted else { return };
        wanted.send_replace(Wanted::Removed);
        wanted.closed().await;
    }

    /// Returns the node's block, or `None` if no policy is applied soon. This call blocks.
    pub(crate) fn wait_for_own(&self) -> Option<Block> {
        // A restarted daemon keeps the old rules until it has the reports of its peers.
        let deadline = Instant::now() + FIRST_POLICY_WAIT;
        while self.applied.borrow().policy.is_none() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(100));
        }
        self.applied.borrow().policy.as_ref().map(|policy| policy.own)
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.iter().flat_map(Warnings::get).collect()
    }

    /// Returns the virtual addresses that are currently loaded.
    pub(crate) fn virtual_addresses(&self) -> watch::Receiver<BTreeSet<Addresses>> {
        self.virtual_addresses.clone()
    }
}

impl Drop for Firewall {
    fn drop(&mut self) {
        self.wanted = None;
    }
}

/// The load balancing tables, and the policy that they were made from.
struct Balancing {
    loaded: cleanup::Loaded,
    policy: Arc<Policy>,
}

struct Worker {
    config: FirewallConfig,
    /// The socket for changes. It stays open, because closing it waits for the kernel to free the deleted elements.
    netfilter: Option<Netfilter>,
    /// The contents of the isolation table, if known.
    rules: Option<Rules>,
    /// The contents of the load balancing tables, if known.
    balancing: Option<Balancing>,
    isolation_fingerprint: Fingerprint,
    balancing_fingerprint: Fingerprint,
    last_check: Instant,
    applied: watch::Sender<Applied>,
    /// The virtual addresses that are currently loaded.
    in_force: watch::Sender<BTreeSet<Addresses>>,
    /// Passes `balancing` to the [`Cleaner`].
    loaded: watch::Sender<Option<cleanup::Loaded>>,
    /// Like `loaded`, but is sent before the tables change.
    upcoming: watch::Sender<Option<cleanup::Loaded>>,
    /// The [`Cleaner`] empties this queue before each pass.
    cleanups: mpsc::UnboundedSender<Cleanup>,
    warnings: Warnings,
}

impl Worker {
    async fn run(mut self, mut wanted: watch::Receiver<Wanted>) {
        let mut watcher = HostWatcher::for_packet_rules();
        loop {
            let current = wanted.borrow_and_update().clone();
            match current {
                Wanted::Unknown => self.prepare(),
                Wanted::Rules(policy) => self.apply(policy),
                Wanted::Removed => {
                    if let Err(error) = nft::load(&(rules::REMOVE.to_owned() + load_balancer::REMOVE)) {
                        tracing::warn!(%error, "cannot remove the packet rules of this node");
                    }
                    return;
                }
            }

            // Let the other tasks of this thread run even if the policy changes continuously.
            tokio::task::yield_now().await;
            tokio::select! {
                result = wanted.changed() => if result.is_err() { return },
                () = self.wait_for_damage(&mut watcher) => {}
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Waits until a table is damaged or refers to an interface that was replaced, and forgets its contents.
    async fn wait_for_damage(&mut self, watcher: &mut HostWatcher) {
        loop {
            if watcher.changed().await.has_packet_rules() && self.forget_damaged_tables() {
                return log_removal();
            }
            if self.balancing.take_if(|tables| tables.loaded.layout.has_replaced_interface()).is_some() {
                return;
            }
        }
    }

    /// Returns `true` if any table has lost rules or was replaced.
    fn forget_damaged_tables(&mut self) -> bool {
        let rules = self.rules.take_if(|_| self.isolation_fingerprint.is_damaged());
        let balancing = self.balancing.take_if(|_| self.balancing_fingerprint.is_damaged());
        rules.is_some() || balancing.is_some()
    }

    /// Loads the fixed rules if the table is missing. An existing table is kept, because tasks from the previous
    /// daemon depend on it.
    fn prepare(&mut self) {
        let loaded = if batch::has_table(Family::Inet) { Ok(()) } else { self.isolate(Rules::default()) };
        self.warnings.set(loaded.err().iter().map(without_rules).collect());
    }

    fn apply(&mut self, policy: Arc<Policy>) {
        let layout = Layout::read(&policy.own, &self.config);
        self.forget_lost_tables(&layout);

        let is_applied = self.applied.borrow().policy.as_ref().is_some_and(|applied| Arc::ptr_eq(applied, &policy));
        if is_applied && self.rules.is_some() && self.balancing.is_some() {
            return;
        }

        let isolated = self.isolate(Rules::new(&policy));
        let balanced = self.balance(layout, &policy);
        let is_outdated = isolated.is_err() && batch::has_table(Family::Inet);
        let warning = match (isolated, balanced) {
            (Err(error), _) if is_outdated => Some(format!("new tasks wait until the firewall rules work: {error}")),
            (Err(error), _) => Some(without_rules(&error)),
            (Ok(()), Err(error)) => {
                Some(format!("virtual addresses are disabled, and tasks do not see the addresses of clients: {error}"))
            }
            (Ok(()), Ok(())) => None,
        };
        self.warnings.set(warning.into_iter().collect());

        let none = BTreeSet::new();
        let loaded = self.balancing.as_ref().map_or(&none, |tables| tables.loaded.elements.virtual_addresses());
        if *self.in_force.borrow() != *loaded {
            self.in_force.send_replace(loaded.clone());
        }
        self.applied.send_replace(Applied { policy: Some(policy), is_outdated });
    }

    /// Forgets the contents of tables that another program has removed or that no longer fit the host.
    fn forget_lost_tables(&mut self, layout: &Layout) {
        self.balancing.take_if(|tables| tables.loaded.layout != *layout);
        if self.last_check.elapsed() < CHECK_INTERVAL {
            return;
        }
        self.last_check = Instant::now();

        let rules = self.rules.take_if(|_| !batch::has_table(Family::Inet));
        let balancing = self.balancing.take_if(|_| ![Family::V4, Family::V6].into_iter().all(batch::has_table));
        if rules.is_some() || balancing.is_some() {
            log_removal();
        }
    }

    fn isolate(&mut self, next: Rules) -> Result<(), NftError> {
        let is_changed = self.rules.take().is_some_and(|current| self.change(&current.changes(&next)));
        if !is_changed {
            nft::load(&next.script())?;
            self.isolation_fingerprint = Fingerprint::read(TABLE, ISOLATION_FAMILIES);
        }
        self.rules = Some(next);
        Ok(())
    }

    fn balance(&mut self, layout: Layout, policy: &Arc<Policy>) -> Result<(), NftError> {
        let Some(current) = self.balancing.take() else {
            let elements = Arc::new(Elements::new(&policy.virtual_services, &policy.own));
            return self.create_balancing(layout, elements, policy);
        };

        let loaded = &current.loaded.elements;
        let update = Update::new(loaded, &current.policy.virtual_services, &policy.virtual_services, &policy.own);
        let (elements, changes) = update.apply_to(loaded);
        let next = cleanup::Loaded { elements: Arc::new(elements), ..current.loaded };
        self.upcoming.send_replace(Some(next.clone()));

        if self.change(&changes) {
            let cleanup = update.cleanup(|address| self.has_clients(&next, address));
            self.publish(next.clone(), policy, cleanup);
        } else {
            self.create_balancing(layout, Arc::clone(&next.elements), policy)?;
        }

        // The daemon opens its socket as soon as this policy is applied. A client that was already sending would reach
        // the proxy, which hides its address, until its conntrack entry is gone.
        if update.opens_udp_port() {
            // The cleaner repeats this pass, and reports an error.
            let _ = cleanup::delete_stale_flows(&next, &self.upcoming.subscribe(), None);
        }
        Ok(())
    }

    /// Creates the load balancing tables, replacing any existing ones.
    fn create_balancing(&mut self, layout: Layout, next: Arc<Elements>, policy: &Arc<Policy>) -> Result<(), NftError> {
        let is_first = self.loaded.borrow().is_none() && !batch::has_table(Family::V4);
        self.upcoming.send_replace(Some(cleanup::Loaded::new(layout.clone(), Arc::clone(&next))));

        if let Err(error) = nft::load(&next.script(&layout)) {
            // Outdated rules would send clients to stopped tasks. Without rules, the daemon proxies them.
            if batch::has_table(Family::V4)
                && let Err(error) = nft::load(load_balancer::REMOVE)
            {
                tracing::warn!(%error, "cannot remove outdated rules, so clients may be sent to stopped tasks");
            }
            return Err(error);
        }
        self.balancing_fingerprint = Fingerprint::read(TABLE, BALANCING_FAMILIES);

        let cleanup = match next.cleanup_after(&Elements::default(), |_| true) {
            // Without earlier tables and without services, no connection can be obsolete.
            None if is_first => None,
            // Any connection may have been created while the tables were missing or outdated.
            cleanup => cleanup.max(Some(Cleanup::Now)),
        };
        self.publish(cleanup::Loaded::new(layout, next), policy, cleanup);
        Ok(())
    }

    /// Records the tables that are now in the kernel, and requests the cleanup that they need.
    fn publish(&mut self, loaded: cleanup::Loaded, policy: &Arc<Policy>, cleanup: Option<Cleanup>) {
        self.loaded.send_replace(Some(loaded.clone()));
        self.balancing = Some(Balancing { loaded, policy: Arc::clone(policy) });

        if let Some(cleanup) = cleanup {
            // The cleaner runs for as long as this thread.
            let _ = self.cleanups.send(cleanup);
        }
    }

    /// Returns `true` unless it is certain that no flow to a virtual address can be obsolete.
    fn has_clients(&mut self, loaded: &cleanup::Loaded, address: IpAddr) -> bool {
        let Some(netfilter) = &mut self.netfilter else { return true };
        match loaded.contacted.is_unused(netfilter, &loaded.layout, address) {
            Ok(is_unused) => !is_unused,
            Err(error) => {
                tracing::debug!(%error, %address, "cannot tell whether a virtual address has clients");
                self.netfilter = None;
                true
            }
        }
    }

    /// Applies changes over netlink. Returns `false` if that fails, in which case the table must be created again.
    fn change(&mut self, changes: &Changes) -> bool {
        let netfilter = self.netfilter.take().map_or_else(Netfilter::open, Ok);
        let changed = netfilter.and_then(|mut netfilter| batch::apply(&mut netfilter, changes).map(|()| netfilter));

        match changed {
            Ok(netfilter) => self.netfilter = Some(netfilter),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => log_removal(),
            Err(error) => tracing::warn!(%error, "the kernel rejected a change to the firewall rules: reloading them"),
        }
        self.netfilter.is_some()
    }
}

fn log_removal() {
    tracing::warn!("another program removed the firewall rules of this node: restoring them");
}

/// Explains the effect of having no rules.
fn without_rules(error: &NftError) -> String {
    format!("outbound access and network isolation are disabled: {error}")
}

#[cfg(test)]
mod tests;
