//! The background work of managers: reads the certificates in secrets, starts the attempts that are due, and removes
//! old records.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use rcgen::KeyPair;
use sha2::{Digest, Sha256};
use shoal_api::timestamp::now_ms;
use shoal_cluster::intent::model::certificates::{Certificate, Certificates, Order, Source, is_certificate};
use shoal_cluster::intent::model::object::Data;
use shoal_cluster::plan::certificates::Unneeded;
use shoal_cluster::rules::Rules;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, Views};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::attempt::Attempt;
use super::bundle::Bundle;
use super::{LocalNode, account, managers, probe, with_schedule};

const INTERVAL: Duration = Duration::from_millis(500);
/// A longer gap between two checks means that this process was suspended, and that its views are out of date.
const GAP_MAX: Duration = Duration::from_secs(5);
/// The pause in which the views catch up after such a gap, or after a manager has returned with records of its own.
const CATCH_UP: Duration = Duration::from_secs(2);
/// The number of hosts that one manager works on at a time.
const JOBS_MAX: usize = 4;
/// How often a problem with DNS or port 80 is checked again. The check does not contact the CA.
const RECHECK: Duration = Duration::from_secs(15);
/// How long orders wait for the contents of a new certificate secret to arrive.
const SECRET_ARRIVAL_MS: u64 = 60_000;

struct Controller {
    node: LocalNode,
    /// The running attempt or check of each host.
    jobs: BTreeMap<String, JoinHandle<()>>,
    /// The hosts that were checked recently, each with the time of its next check.
    recheck_at: BTreeMap<String, Instant>,
}

pub(super) async fn run(node: LocalNode) {
    let mut controller = Controller { node, jobs: BTreeMap::new(), recheck_at: BTreeMap::new() };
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
        if !views.settled || views.upgrade.rules() < Rules::V15 || !managers.contains(&self.node.own) {
            return;
        }

        let unread = self.unread_secrets(&views);
        if managers.first() == Some(&self.node.own) {
            for certificate in unread.iter().flatten() {
                self.apply(CertificateCommand::Describe(Box::new(certificate.clone()))).await;
            }
            if !Unneeded::find(&views.certificates, &views.https, &views.secrets, now_ms()).0.is_empty() {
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

    /// Starts at most one attempt, so that the next check counts it towards the limits that hosts share.
    async fn start_jobs(&mut self, views: &Views) {
        let now = Instant::now();
        self.recheck_at.retain(|_, at| *at > now);
        if self.jobs.len() >= JOBS_MAX {
            return;
        }

        let own = Some(self.node.own);
        let managers = managers(views);
        let (due, diagnosed) = with_schedule(views, |schedule| {
            let idle = views.https.hosts().filter(|host| !self.jobs.contains_key(*host));
            let orders: Vec<Order> = idle.map(|host| schedule.order(host)).collect();

            let due = orders.iter().find(|order| schedule.due_on(order, &managers) == own);
            let diagnosed =
                orders.iter().filter(|order| order.diagnosis.is_some() && !order.is_running).find(|order| {
                    !self.recheck_at.contains_key(&order.host)
                        && schedule.next_attempt(order).is_some()
                        && schedule.manager(order, &managers) == own
                });
            (due.cloned(), diagnosed.cloned())
        });

        if let Some(record) = due {
            self.start_attempt(views, record).await;
        } else if let Some(record) = diagnosed {
            self.recheck_at.insert(record.host.clone(), now + RECHECK);
            self.jobs.insert(record.host.clone(), tokio::spawn(recheck(self.node.clone(), record)));
        }
    }

    async fn start_attempt(&mut self, views: &Views, record: Order) {
        let Some(account) = account(views).cloned() else {
            match KeyPair::generate() {
                Ok(key) => {
                    let thumbprint = thumbprint(&key);
                    self.apply(CertificateCommand::CreateAccount { thumbprint, key: Plain(key.serialize_der()) }).await;
                }
                Err(error) => tracing::warn!(%error, "cannot generate the key of the ACME account"),
            }
            return;
        };

        let host = record.host.clone();
        let attempt = Attempt { node: self.node.clone(), settings: views.certificates.acme(), account, record };
        self.jobs.insert(host, tokio::spawn(attempt.run()));
    }
}

fn is_described(views: &Views, secret: &Data) -> bool {
    let current = views.encrypted.contents().get(&secret.id).map(|content| content.parts);
    let record = views.certificates.stored.get(&Certificate::name_of_secret(&secret.id));
    record.is_some_and(|record| matches!(record.source, Source::Secret { parts, .. } if Some(parts) == current))
}

/// Checks DNS and port 80 again. Only the end of the problem is written, because its description can vary.
async fn recheck(node: LocalNode, mut record: Order) {
    if probe::diagnose(&node.views(), &record.host).await.is_none() {
        record.diagnosed(None);
        if let Err(error) = node.apply(CertificateCommand::WriteOrder { order: Box::new(record), key: None }).await {
            tracing::debug!(%error, "cannot update the records of certificates");
        }
    }
}

/// Returns the JWK thumbprint of a P-256 key, as defined in RFC 7638.
fn thumbprint(key: &KeyPair) -> String {
    let (x, y) = key.public_key_raw()[1..].split_at(32);
    let [x, y] = [x, y].map(|coordinate| BASE64_URL_SAFE_NO_PAD.encode(coordinate));
    BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#)))
}
