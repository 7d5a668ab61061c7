//! The background work of managers: reads the certificates in secrets, starts the attempts that are due, and removes
//! old records.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::certificates::zones::INTERNAL_DIRECTORY;
use shoal_cluster::intent::model::certificates::{Certificate, Certificates, Order, Source, is_certificate};
use shoal_cluster::intent::model::object::Data;
use shoal_cluster::knowledge::Step;
use shoal_cluster::plan::certificates::{Schedule, Unneeded};
use shoal_cluster::{CertificateCommand, Views};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::attempt::Attempt;
use super::bundle::Bundle;
use super::maintenance::Maintenance;
use super::{LocalNode, internal, managers, with_schedule};
use crate::clock::CheckedClock;

const INTERVAL: Duration = Duration::from_millis(500);
/// A longer gap between two checks means that this process was suspended, and that its views are out of date.
const GAP_MAX: Duration = Duration::from_secs(5);
/// The pause in which the views catch up after such a gap, or after a manager has returned with records of its own.
const CATCH_UP: Duration = Duration::from_secs(2);
/// How long a restarted manager leaves an interrupted attempt alone, instead of opening an order for it. A successor
/// has probably opened one, and a busy node can settle before that write arrives.
const RESTART_PAUSE: Duration = Duration::from_secs(20);
/// The number of hosts that one manager works on at a time.
const JOBS_MAX: usize = 4;
/// The number of certificates that the internal CA issues together. The whole batch counts as one job.
const INTERNAL_BATCH_MAX: usize = 256;
/// How long orders wait for the contents of a new certificate secret to arrive.
const SECRET_ARRIVAL_MS: u64 = 60_000;

struct Controller {
    node: LocalNode,
    started: Instant,
    clock: CheckedClock,
    /// The running attempt or maintenance of each host or directory.
    jobs: BTreeMap<String, JoinHandle<()>>,
    /// The time before which each recent piece of maintenance is not repeated.
    repeat_at: Arc<Mutex<BTreeMap<String, Instant>>>,
}

pub(super) async fn run(node: LocalNode) {
    let mut controller = Controller {
        node,
        started: Instant::now(),
        clock: CheckedClock::default(),
        jobs: BTreeMap::new(),
        repeat_at: Arc::default(),
    };
    let mut known = managers(&controller.node.views());

    while controller.node.views.has_changed().is_ok() {
        // An error ends the loop after this round.
        if !has_work(&controller.node.views.borrow_and_update()) {
            let _ = controller.node.views.changed().await;
        }

        let asleep_since = Instant::now();
        sleep(INTERVAL).await;

        let previous = std::mem::replace(&mut known, managers(&controller.node.views()));
        if asleep_since.elapsed() > GAP_MAX || !known.is_subset(&previous) {
            sleep(CATCH_UP).await;
        }
        controller.check().await;
    }
}

/// Returns `false` if the cluster uses no certificates, so that nothing becomes due before the views change.
fn has_work(views: &Views) -> bool {
    !views.https.is_empty()
        || views.certificates != Certificates::default()
        || views.secrets.values().any(is_certificate)
}

impl Controller {
    async fn check(&mut self) {
        // A job ends after its result is in the views, so read the views afterwards.
        self.jobs.retain(|_, job| !job.is_finished());
        let views = self.node.views();
        let managers = managers(&views);
        if !views.settled || !managers.contains(&self.node.own) {
            return;
        }

        let unread = self.unread_secrets(&views);
        if managers.first() == Some(&self.node.own) {
            for certificate in unread.iter().flatten() {
                self.apply(CertificateCommand::Describe(Box::new(certificate.clone()))).await;
            }
            let expiry_ms = views.knowledge.expiry_ms(now_ms());
            if !Unneeded::find(&views.certificates, &views.https, &views.secrets, expiry_ms).0.is_empty() {
                self.apply(CertificateCommand::RemoveUnneeded).await;
            }
        }

        // An unread secret may cover a host, whose name must then not be sent to the CA.
        if unread.is_empty() {
            self.start_jobs(&views).await;
        }
    }

    async fn apply(&self, command: CertificateCommand) {
        if let Err(error) = self.node.apply(command).await {
            tracing::debug!(%error, "cannot update the records of certificates");
        }
    }

    /// Reads the certificate secrets whose records are missing or outdated. `None` means that contents are on the way.
    fn unread_secrets(&self, views: &Views) -> Vec<Option<Certificate>> {
        let secrets = views.secrets.values().filter(|secret| is_certificate(secret) && !is_described(views, secret));
        let read = secrets.map(|secret| (secret, self.describe(views, secret)));
        let pending =
            read.filter(|(secret, read)| read.is_some() || now_ms().abs_diff(secret.updated_ms) < SECRET_ARRIVAL_MS);
        pending.map(|(_, read)| read).collect()
    }

    fn describe(&self, views: &Views, secret: &Data) -> Option<Certificate> {
        let parts = views.encrypted.contents().get(&secret.id)?.parts;
        let plain = views.encrypted.open(&secret.id, &self.node.own, &*self.node.vault)?;
        let source = |error| Source::Secret { name: secret.name.clone(), parts, error };

        Some(match Bundle::parse(&plain.0) {
            Ok(bundle) => bundle.describe(source(None), secret.id),
            Err(reason) => Certificate {
                source: source(Some(reason)),
                contents: secret.id,
                names: Vec::new(),
                issuer: String::new(),
                from_ms: 0,
                until_ms: 0,
            },
        })
    }

    /// Starts at most one recorded attempt, so that the next check counts it towards the limits that hosts share.
    async fn start_jobs(&mut self, views: &Views) {
        let now = Instant::now();
        self.repeat_at.lock().retain(|_, at| *at > now);
        if self.jobs.len() >= JOBS_MAX {
            return;
        }

        let own = self.node.own;
        let managers = managers(views);
        let (mut due, maintenance) = with_schedule(views, |schedule| {
            // The schedule has already read the time, so this check covers that reading.
            let trusts_clock = self.clock.read(views.knowledge, Step::Timed).is_some();
            let schedule = Schedule { trusts_clock, ..schedule };
            let idle = views.https.hosts().filter(|host| !self.jobs.contains_key(*host));
            let orders: Vec<Order> = idle.map(|host| schedule.order(host)).collect();

            let is_due = |order: &&Order| schedule.due_on(order, &managers) == Some(own) && !self.may_be_stale(order);
            let due: Vec<Order> = orders.iter().filter(is_due).cloned().collect();
            (due, Maintenance::find(views, schedule, &orders, own))
        });

        let internal: Vec<Order> = due.extract_if(.., |order| needs_no_record(views, order)).collect();
        if !internal.is_empty() && !self.jobs.contains_key(INTERNAL_DIRECTORY) {
            self.start_internal_batch(views, internal);
        }

        // Orders that keep waiting for DNS must not crowd out the hosts after them.
        if let Some(record) = due.into_iter().min_by_key(|order| order.write.at_ms) {
            self.start_attempt(views, record).await;
        } else if let Some(work) = maintenance.into_iter().find(|work| self.may_start(work)) {
            self.start_maintenance(work);
        }
    }

    async fn start_attempt(&mut self, views: &Views, record: Order) {
        if record.directory == INTERNAL_DIRECTORY {
            match internal::create_root(false) {
                Ok(command) => self.apply(command).await,
                Err(error) => tracing::warn!(%error, "cannot create the root of the internal CA"),
            }
            return;
        }

        let host = record.host.clone();
        let attempt = Attempt::new(self.node.clone(), views.certificates.acme(), record);
        self.jobs.insert(host, tokio::spawn(attempt.run()));
    }

    fn start_internal_batch(&mut self, views: &Views, orders: Vec<Order>) {
        let mut batch = JoinSet::new();
        for order in orders.into_iter().take(INTERNAL_BATCH_MAX) {
            batch.spawn(Attempt::new(self.node.clone(), views.certificates.acme(), order).run_unrecorded());
        }

        let job = tokio::spawn(async move {
            batch.join_all().await;
        });
        self.jobs.insert(INTERNAL_DIRECTORY.to_owned(), job);
    }

    fn may_be_stale(&self, order: &Order) -> bool {
        let was_interrupted = order.is_running && order.write.author == self.node.own;
        was_interrupted && order.open.is_none() && self.started.elapsed() < RESTART_PAUSE
    }

    fn may_start(&self, work: &Maintenance) -> bool {
        !self.jobs.contains_key(work.subject()) && !self.repeat_at.lock().contains_key(&work.id())
    }

    fn start_maintenance(&mut self, work: Maintenance) {
        let subject = work.subject().to_owned();
        let node = self.node.clone();
        let repeat_at = Arc::clone(&self.repeat_at);

        let job = tokio::spawn(async move {
            let pause = work.run(&node).await;
            repeat_at.lock().insert(work.id(), Instant::now() + pause);
        });
        self.jobs.insert(subject, job);
    }
}

/// Returns `true` if the internal CA can sign an order, and the order has no failure or request that must be cleared.
fn needs_no_record(views: &Views, order: &Order) -> bool {
    let has_root = views.certificates.root().is_some_and(|root| root.directory() == order.directory);
    has_root && order.attempts == 0 && !order.is_requested && !order.is_running
}

fn is_described(views: &Views, secret: &Data) -> bool {
    let current = views.encrypted.contents().get(&secret.id).map(|content| content.parts);
    let record = views.certificates.stored.get(&Certificate::name_of_secret(&secret.id));
    record.is_some_and(|record| matches!(record.source, Source::Secret { parts, .. } if Some(parts) == current))
}
