//! Decrypts the certificates that this node's proxy serves, and collects its answers to ACME challenges.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::{ObjectId, Views};
use shoal_proxy::{Certificate, Credentials};
use shoal_sys::supervisor;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::bundle::Bundle;
use super::{LocalNode, usable_account, with_schedule};

/// How often the choice among certificates is checked. It also depends on the time.
const RECHECK: Duration = Duration::from_secs(10);

/// A decrypted certificate.
struct Opened {
    /// The id of the encrypted parts, which changes whenever the contents change.
    parts: ObjectId,
    bundle: Bundle,
}

/// The certificate of each host.
#[derive(Default)]
struct Served(BTreeMap<String, Arc<Opened>>);

pub(super) fn follow(mut node: LocalNode) -> watch::Receiver<Arc<Credentials>> {
    let mut served = Served::default();
    let mut used = node.views();
    let (sender, receiver) = watch::channel(Arc::new(served.update(&node, &used)));

    supervisor::spawn("https-keys", async move {
        let mut recheck_at = Instant::now() + RECHECK;
        while !matches!(timeout_at(recheck_at, node.views.changed()).await, Ok(Err(_))) {
            let views = node.views();
            if Instant::now() < recheck_at && !has_changed(&node, &used, &views) {
                continue;
            }

            let credentials = served.update(&node, &views);
            if **sender.borrow() != credentials {
                sender.send_replace(Arc::new(credentials));
            }
            used = views;
            recheck_at = Instant::now() + RECHECK;
        }
    });
    receiver
}

fn has_changed(node: &LocalNode, old: &Views, new: &Views) -> bool {
    has_other_records(old, new)
        || has_other_hosts(old, new)
        || old.terminates_tls(&node.own) != new.terminates_tls(&node.own)
}

/// Returns `true` if the records from which certificates and their keys are read have changed.
fn has_other_records(old: &Views, new: &Views) -> bool {
    old.certificates != new.certificates || old.encrypted != new.encrypted || old.revoked != new.revoked
}

fn has_other_hosts(old: &Views, new: &Views) -> bool {
    // The first comparison only saves work. A route can change without a change of the hosts.
    old.https != new.https && !old.https.hosts().eq(new.https.hosts())
}

impl Served {
    fn update(&mut self, node: &LocalNode, views: &Views) -> Credentials {
        self.0 = if views.terminates_tls(&node.own) { self.open_all(node, views) } else { BTreeMap::new() };

        let directory = views.certificates.acme().directory;
        let alpn_challenges = views.https.hosts().filter_map(|host| {
            let open = views.certificates.order(&directory, host)?.open.as_ref()?;
            Some((host.to_owned(), open.alpn_digest?))
        });
        Credentials {
            certificates: self.certificates(),
            account_thumbprints: usable_account(views).iter().map(|account| account.thumbprint.clone()).collect(),
            alpn_challenges: alpn_challenges.collect(),
        }
    }

    fn open_all(&self, node: &LocalNode, views: &Views) -> BTreeMap<String, Arc<Opened>> {
        let mut by_parts: BTreeMap<ObjectId, Arc<Opened>> =
            self.0.values().map(|opened| (opened.parts, Arc::clone(opened))).collect();
        let mut open = |contents: &ObjectId| {
            let parts = views.encrypted.contents().get(contents)?.parts;
            if let Some(opened) = by_parts.get(&parts) {
                return Some(Arc::clone(opened));
            }

            let bundle = Bundle::parse(&views.encrypted.open(contents, &node.own, &*node.vault)?.0).ok()?;
            Some(Arc::clone(by_parts.entry(parts).or_insert(Arc::new(Opened { parts, bundle }))))
        };

        with_schedule(views, |schedule| {
            let served = views.https.hosts().filter_map(|host| {
                // The contents and the key of a new certificate can arrive after its record.
                let opened = open(&schedule.serving(host)?.contents).or_else(|| self.0.get(host).cloned())?;
                Some((host.to_owned(), opened))
            });
            served.collect()
        })
    }

    /// Lists each certificate with the hosts that it was chosen for, and with its wildcards.
    fn certificates(&self) -> Vec<Certificate> {
        let mut certificates: BTreeMap<ObjectId, Certificate> = BTreeMap::new();
        for (host, opened) in &self.0 {
            let Bundle { names, chain_pem, key_pem, .. } = &opened.bundle;
            let certificate = certificates.entry(opened.parts).or_insert_with(|| Certificate {
                names: names.iter().filter(|name| name.starts_with("*.")).cloned().collect(),
                chain_pem: chain_pem.clone(),
                key_pem: key_pem.clone(),
            });
            certificate.names.push(host.clone());
        }
        certificates.into_values().collect()
    }
}
