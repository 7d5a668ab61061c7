//! The rules thread, which runs `nft` to keep the node's tables in line with the latest [`Policy`].
//!
//! Other programs can remove the tables (`nft flush ruleset`, a restart of `nftables.service`), so the thread checks
//! them periodically. The tables remain after the thread exits, because the tasks keep running.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use shoal_cluster::address::{Addresses, Block, Pool};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::OverlayError;
use crate::firewall::foreign::{DropDetector, Listing};
use crate::firewall::load_balancer::{self, Elements};
use crate::firewall::netfilter;
use crate::firewall::rules::{self, Policy, Rules};
use crate::link::netlink::{POOL_PREFIX_V6, pool_v6};
use crate::thread::{self, JoinOnDrop, Ready};

/// How often the ruleset is checked for changes. Listing it takes a few milliseconds.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// After each update the thread sleeps this many times as long as the update took, which limits it to a fifth of a
/// CPU. The delay drops no traffic, because the rules accept packets from tasks that they do not know yet.
const PAUSE: u32 = 4;

const REMOVED: &str = "another program removed the firewall rules of this node: restoring them";
/// Lists all tables without the elements of sets.
const LIST: [&str; 3] = ["--terse", "list", "ruleset"];

/// The rules could not be applied. The tables are unchanged.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NftError {
    #[error("the program nft is missing: install the package nftables")]
    Missing,
    #[error("nft rejected the rules: {0}")]
    Refused(String),
    #[error("cannot run nft: {0}")]
    Io(String),
}

/// The desired state of the tables.
#[derive(Clone, Debug)]
enum Wanted {
    /// No policy has been set yet, so existing tables are left alone.
    Unknown,
    Rules(Arc<Policy>),
    /// Delete the tables and exit the thread.
    Removed,
}

/// A handle to the rules thread. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Table {
    wanted: Option<watch::Sender<Wanted>>,
    warnings: Warnings,
    virtual_addresses: watch::Receiver<BTreeSet<Addresses>>,
    /// Joined after the sender is dropped.
    _thread: JoinOnDrop,
}

impl Table {
    /// Starts the thread in the caller's network namespace. `tun` is the name of the tunnel interface.
    pub(crate) fn start(tun: String, pool: Pool) -> Result<Self, OverlayError> {
        let (wanted, receive) = watch::channel(Wanted::Unknown);
        let warnings = Warnings::default();
        let (in_force, virtual_addresses) = watch::channel(BTreeSet::new());
        let worker = Worker { tun, pool, in_force, warnings: warnings.clone(), ..Worker::default() };

        let work = move |ready: Ready| async move {
            ready.report(Ok(()));
            worker.run(receive).await;
        };
        let thread = thread::start("shoal-rules", work)?;
        Ok(Self { wanted: Some(wanted), warnings, virtual_addresses, _thread: thread })
    }

    /// Applies `policy` in the background, unless the tables are being removed.
    pub(crate) fn set(&self, policy: Policy) {
        let Some(wanted) = &self.wanted else { return };
        wanted.send_if_modified(|current| {
            let differ = match current {
                Wanted::Unknown => true,
                Wanted::Rules(current) => **current != policy,
                Wanted::Removed => false,
            };
            if differ {
                *current = Wanted::Rules(Arc::new(policy));
            }
            differ
        });
    }

    /// Removes the tables and waits until they are gone.
    pub(crate) async fn remove(&self) {
        let Some(wanted) = &self.wanted else { return };
        wanted.send_replace(Wanted::Removed);
        wanted.closed().await;
    }

    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.get()
    }

    /// Returns the virtual addresses that are currently loaded.
    pub(crate) fn virtual_addresses(&self) -> watch::Receiver<BTreeSet<Addresses>> {
        self.virtual_addresses.clone()
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.wanted = None;
    }
}

#[derive(Debug, Default)]
struct Worker {
    tun: String,
    pool: Pool,
    /// The policy that was last applied and the resulting table contents, if known.
    loaded: Option<(Arc<Policy>, Rules, Elements)>,
    /// The virtual addresses that are currently loaded.
    in_force: watch::Sender<BTreeSet<Addresses>>,
    /// The time of the last ruleset listing.
    last_check: Option<Instant>,
    /// The fingerprint from just before that listing. `None` forces another listing even if nothing has changed.
    seen: Option<Vec<u8>>,
    drop_detector: DropDetector,
    warnings: Warnings,
}

impl Worker {
    async fn run(mut self, mut wanted: watch::Receiver<Wanted>) {
        loop {
            let current = wanted.borrow_and_update().clone();
            let begun = Instant::now();

            match current {
                Wanted::Unknown => self.warnings.set(self.prepare().err().into_iter().map(without_rules).collect()),
                Wanted::Rules(policy) => {
                    let warnings = self.apply(&policy).unwrap_or_else(|error| vec![without_rules(error)]);
                    self.warnings.set(warnings);
                    let loaded = self.loaded.as_ref().map(|(_, _, services)| services.virtual_addresses());
                    self.in_force.send_if_modified(|current| {
                        let next = loaded.unwrap_or_default();
                        std::mem::replace(current, next.clone()) != next
                    });
                }
                Wanted::Removed => {
                    if let Err(error) = nft(&["--file", "-"], &(rules::REMOVE.to_owned() + load_balancer::REMOVE)) {
                        tracing::warn!(%error, "cannot remove the packet rules of this node");
                    }
                    return;
                }
            }

            sleep(begun.elapsed() * PAUSE).await;
            if let Ok(Err(_)) = timeout(CHECK_INTERVAL, wanted.changed()).await {
                return;
            }
        }
    }

    /// Loads the fixed rules if the table is missing, so that they apply to the first task from the start. An existing
    /// table is kept, because tasks from the previous daemon depend on it.
    fn prepare(&self) -> Result<(), NftError> {
        let listing = Listing::read(&nft(&LIST, "")?, &Default::default());
        if !listing.has_table {
            nft(&["--file", "-"], &Rules::default().load())?;
        }
        Ok(())
    }

    /// Updates the tables to match `policy` and checks the ruleset when that is due. Returns warnings for operators.
    fn apply(&mut self, policy: &Arc<Policy>) -> Result<Vec<String>, NftError> {
        let mut warnings = None;
        let is_due = self.last_check.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
        let current = is_due.then(netfilter::fingerprint).and_then(Result::ok);
        // Also list the ruleset while there are warnings, because a fix may not change the fingerprint.
        if is_due && (current.is_none() || current != self.seen || !self.warnings.get().is_empty()) {
            let listing = Listing::read(&nft(&LIST, "")?, &pools(self.pool, &policy.own));
            if self.loaded.is_some() && !listing.has_table {
                tracing::warn!("{REMOVED}");
                self.loaded = None;
            }
            // Use one call per family, because nft 1.0.6 finds only the last table that a call lists from.
            let knocked = |family| nft(&["list", "set", family, "shoal", "knocked"], "").unwrap_or_default();
            let closed = listing.closed_ports(|| ["ip", "ip6"].map(knocked).concat());
            warnings = Some([self.drop_detector.check(&listing), closed].concat());
            self.last_check = Some(Instant::now());
            self.seen = current.filter(|_| !listing.has_input_filter());
        }

        if self.loaded.as_ref().is_none_or(|(current, ..)| !Arc::ptr_eq(current, policy)) {
            let rules = Rules::new(policy);
            let services = Elements::new(&policy.virtual_services, &policy.own);

            // `loaded` is cleared here, so that the next attempt recreates the tables if this attempt fails.
            let mut gone = BTreeSet::new();
            let text = match self.loaded.take().filter(|(before, ..)| before.own == policy.own) {
                Some((_, old_rules, old_services)) => {
                    gone = old_services.gone(&services);
                    old_rules.change(&rules) + &old_services.change(&services)
                }
                None => rules.load() + &services.load(&policy.own, self.pool, &self.tun),
            };

            if !text.is_empty()
                && let Err(refused) = nft(&["--file", "-"], &text)
            {
                // The tables may have been removed since the last check.
                if Listing::read(&nft(&LIST, "")?, &Default::default()).has_table {
                    return Err(refused);
                }
                nft(&["--file", "-"], &(rules.load() + &services.load(&policy.own, self.pool, &self.tun)))?;
                tracing::warn!("{REMOVED}");
            }

            if let Err(error) = netfilter::forget(gone.iter().flat_map(Addresses::iter)) {
                tracing::warn!(%error, "cannot delete conntrack entries: UDP clients may keep sending to stopped tasks");
            }
            self.loaded = Some((Arc::clone(policy), rules, services));
        }

        Ok(warnings.unwrap_or_else(|| self.warnings.get()))
    }
}

/// The current warnings for operators, shared between threads.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(crate) fn get(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Replaces the warnings and logs the new ones.
    pub(crate) fn set(&self, warnings: Vec<String>) {
        let mut current = self.0.lock();
        for warning in warnings.iter().filter(|warning| !current.contains(warning)) {
            tracing::warn!("{warning}");
        }
        *current = warnings;
    }
}

/// Explains the effect of having no rules.
fn without_rules(error: NftError) -> String {
    format!("outbound access and network isolation are disabled: {error}")
}

/// Returns the IPv4 and IPv6 networks that contain all task addresses.
fn pools(v4: Pool, own: &Block) -> [String; 2] {
    [v4.to_string(), format!("{}/{POOL_PREFIX_V6}", pool_v6(own))]
}

/// Runs `nft` and returns its standard output.
pub(crate) fn nft(arguments: &[&str], input: &str) -> Result<String, NftError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => NftError::Missing,
        _ => NftError::Io(error.to_string()),
    };
    let mut command = Command::new("nft");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;

    // nft reads all input before it prints, so this cannot deadlock. If it exits early, its stderr explains why.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes());
    }
    let output = child.wait_with_output().map_err(failed)?;

    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(NftError::Refused(stderr.lines().take(2).collect::<Vec<_>>().join(" ")));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn late_policy_does_not_cancel_removal() {
        let (wanted, unread) = watch::channel(Wanted::Unknown);
        let _thread = thread::start("idle", async |ready| ready.report(Ok(()))).expect("a thread");
        let virtual_addresses = watch::channel(BTreeSet::new()).1;
        let table = Table { wanted: Some(wanted), warnings: Warnings::default(), virtual_addresses, _thread };
        assert_eq!(table.remove().now_or_never(), None);
        table.set(Policy {
            own: Block { v4: None, v6: 0.into() },
            services: Vec::new(),
            virtual_services: Default::default(),
        });
        assert!(matches!(*unread.borrow(), Wanted::Removed));
    }
}
