//! The rules thread: keeps the node's nftables tables as its policy wants them, by the program `nft`.
//!
//! Input: the latest [`Policy`]. Output: the tables in the network namespace of the thread that started the overlay,
//! and what operators should know. Others may remove the table (`nft flush ruleset`, a restart of `nftables.service`),
//! so it is looked at again. It outlives the thread, as tasks do.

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
use crate::firewall::foreign::{Listing, Passage};
use crate::firewall::load_balancer::{self, Elements};
use crate::firewall::netfilter;
use crate::firewall::rules::{self, Policy, Rules};
use crate::link::netlink::{POOL_PREFIX_V6, pool_v6};
use crate::thread::{self, JoinOnDrop, Ready};

/// How often the table is looked at, if anything has changed. A look costs some milliseconds.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);
/// After a change the thread pauses for so many times as long as that took: it never needs more than a fifth of a
/// processor. Until the next change nothing is lost, since packets of tasks that the rules do not know yet pass.
const PAUSE: u32 = 4;

const REMOVED: &str = "somebody has removed the packet rules of this node: setting them again";
/// Lists all tables without the elements of sets.
const LIST: [&str; 3] = ["--terse", "list", "ruleset"];

/// Why the rules could not be set. The table is as it was.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NftError {
    /// The program is not installed.
    #[error("the program nft is missing: install the package nftables")]
    Missing,
    /// It ran, and refused.
    #[error("nft refuses: {0}")]
    Refused(String),
    /// It could not be run, in the system's words.
    #[error("cannot run nft: {0}")]
    Io(String),
}

/// What the table is to be.
#[derive(Clone, Debug)]
enum Wanted {
    /// As it is: nothing is known yet.
    Unknown,
    Rules(Arc<Policy>),
    /// Gone, and the thread with it.
    Removed,
}

/// The handle of the rules thread. Dropped, it stops the thread.
#[derive(Debug)]
pub(crate) struct Table {
    wanted: Option<watch::Sender<Wanted>>,
    warnings: Warnings,
    virtual_addresses: watch::Receiver<BTreeSet<Addresses>>,
    /// Joined after the sender is dropped.
    _thread: JoinOnDrop,
}

impl Table {
    /// Starts the thread, in the namespace of the calling thread; `tun` is the interface of the tunnel.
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

    /// Makes the rules follow this policy, soon, unless they are being removed.
    pub(crate) fn set(&self, policy: Policy) {
        let Some(wanted) = &self.wanted else { return };
        wanted.send_if_modified(|present| {
            let differ = match present {
                Wanted::Unknown => true,
                Wanted::Rules(present) => **present != policy,
                Wanted::Removed => false,
            };
            if differ {
                *present = Wanted::Rules(Arc::new(policy));
            }
            differ
        });
    }

    /// Removes the table, and returns when it is gone.
    pub(crate) async fn remove(&self) {
        let Some(wanted) = &self.wanted else { return };
        wanted.send_replace(Wanted::Removed);
        wanted.closed().await;
    }

    /// Returns what is wrong, each with what to type.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.warnings.get()
    }

    /// Returns the virtual addresses in force.
    pub(crate) fn virtual_addresses(&self) -> watch::Receiver<BTreeSet<Addresses>> {
        self.virtual_addresses.clone()
    }
}

impl Drop for Table {
    fn drop(&mut self) {
        self.wanted = None;
    }
}

/// The state of the thread.
#[derive(Debug, Default)]
struct Worker {
    tun: String,
    pool: Pool,
    /// What the tables have, if that is known, and by which policy.
    loaded: Option<(Arc<Policy>, Rules, Elements)>,
    /// The virtual addresses that they have.
    in_force: watch::Sender<BTreeSet<Addresses>>,
    /// When all tables were last looked at.
    looked: Option<Instant>,
    /// The fingerprint just before that, unless the next look may show more with the same one.
    seen: Option<Vec<u8>>,
    passage: Passage,
    warnings: Warnings,
}

impl Worker {
    async fn run(mut self, mut wanted: watch::Receiver<Wanted>) {
        loop {
            let (present, begun) = (wanted.borrow_and_update().clone(), Instant::now());
            match present {
                Wanted::Unknown => self.warnings.set(self.prepare().err().into_iter().map(without_rules).collect()),
                Wanted::Rules(policy) => {
                    let warnings = self.apply(&policy).unwrap_or_else(|error| vec![without_rules(error)]);
                    self.warnings.set(warnings);
                    let loaded = self.loaded.as_ref().map(|(_, _, services)| services.virtual_addresses());
                    self.in_force.send_if_modified(|present| {
                        let next = loaded.unwrap_or_default();
                        std::mem::replace(present, next.clone()) != next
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
            if let Ok(Err(_)) = timeout(LOOK_INTERVAL, wanted.changed()).await {
                return;
            }
        }
    }

    /// Makes the fixed rules if there are none, so that the first task has them from its start. If there are some,
    /// tasks of the last daemon run by them.
    fn prepare(&self) -> Result<(), NftError> {
        let listing = Listing::read(&nft(&LIST, "")?, &Default::default());
        if !listing.has_table {
            nft(&["--file", "-"], &Rules::default().load())?;
        }
        Ok(())
    }

    /// Makes the table what the policy wants, and looks at it now and then. Returns what operators should know.
    fn apply(&mut self, policy: &Arc<Policy>) -> Result<Vec<String>, NftError> {
        let mut warnings = None;
        let is_due = self.looked.is_none_or(|at| at.elapsed() >= LOOK_INTERVAL);
        let present = is_due.then(netfilter::fingerprint).and_then(Result::ok);
        // What is wrong may be mended where the fingerprint does not show it.
        if is_due && (present.is_none() || present != self.seen || !self.warnings.get().is_empty()) {
            let listing = Listing::read(&nft(&LIST, "")?, &pools(self.pool, &policy.own));
            if self.loaded.is_some() && !listing.has_table {
                tracing::warn!("{REMOVED}");
                self.loaded = None;
            }
            // One call for each: nft 1.0.6 finds only the last table that a call lists from.
            let knocked = |family| nft(&["list", "set", family, "shoal", "knocked"], "").unwrap_or_default();
            let closed = listing.closed_ports(|| ["ip", "ip6"].map(knocked).concat());
            warnings = Some([self.passage.look(&listing), closed].concat());
            (self.looked, self.seen) = (Some(Instant::now()), present.filter(|_| !listing.has_gate()));
        }
        if self.loaded.as_ref().is_none_or(|(present, ..)| !Arc::ptr_eq(present, policy)) {
            let (rules, services) = (Rules::new(policy), Elements::new(&policy.virtual_services, &policy.own));
            // If this fails, the tables are made anew the next time.
            let mut gone = BTreeSet::new();
            let text = match self.loaded.take().filter(|(before, ..)| before.own == policy.own) {
                Some((_, before, virtual_services)) => {
                    gone = virtual_services.gone(&services);
                    before.change(&rules) + &virtual_services.change(&services)
                }
                None => rules.load() + &services.load(&policy.own, self.pool, &self.tun),
            };
            if !text.is_empty()
                && let Err(refused) = nft(&["--file", "-"], &text)
            {
                // The tables may have gone since the last look.
                if Listing::read(&nft(&LIST, "")?, &Default::default()).has_table {
                    return Err(refused);
                }
                nft(&["--file", "-"], &(rules.load() + &services.load(&policy.own, self.pool, &self.tun)))?;
                tracing::warn!("{REMOVED}");
            }
            if let Err(error) = netfilter::forget(gone.iter().flat_map(Addresses::iter)) {
                tracing::warn!(%error, "clients of UDP may go on asking tasks that have ended");
            }
            self.loaded = Some((Arc::clone(policy), rules, services));
        }
        Ok(warnings.unwrap_or_else(|| self.warnings.get()))
    }
}

/// What is wrong, each with what to type.
#[derive(Clone, Debug, Default)]
pub(crate) struct Warnings(Arc<Mutex<Vec<String>>>);

impl Warnings {
    pub(crate) fn get(&self) -> Vec<String> {
        self.0.lock().clone()
    }

    /// Replaces them, and logs what is new.
    pub(crate) fn set(&self, warnings: Vec<String>) {
        let mut present = self.0.lock();
        for warning in warnings.iter().filter(|warning| !present.contains(warning)) {
            tracing::warn!("{warning}");
        }
        *present = warnings;
    }
}

/// Says what it means that there are no rules.
fn without_rules(error: NftError) -> String {
    format!("tasks have no way out of the shoal, and nothing parts them from others: {error}")
}

/// Returns the networks in which all tasks have their addresses.
fn pools(v4: Pool, own: &Block) -> [String; 2] {
    [v4.to_string(), format!("{}/{POOL_PREFIX_V6}", pool_v6(own))]
}

/// Runs the program, and returns what it printed.
pub(crate) fn nft(arguments: &[&str], input: &str) -> Result<String, NftError> {
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::NotFound => NftError::Missing,
        _ => NftError::Io(error.to_string()),
    };
    let mut command = Command::new("nft");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failed)?;
    // It reads all before it says anything. If it ends before, it says why.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input.as_bytes()));
    let output = child.wait_with_output().map_err(failed)?;
    let said = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    match output.status.success() {
        true => Ok(said(&output.stdout)),
        false => Err(NftError::Refused(said(&output.stderr).lines().take(2).collect::<Vec<_>>().join(" "))),
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_policy_that_comes_late_does_not_keep_a_node_from_leaving() {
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
