//! The settings of a cluster in a backup, and the commands that bring back the missing ones.

use std::collections::BTreeMap;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::access::Grant;
use shoal_cluster::intent::model::certificates::zones::{Zone, ZoneMethod};
use shoal_cluster::intent::model::certificates::{AcmeSettings, Certificate};
use shoal_cluster::intent::model::monitoring::Receiver;
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::intent::model::table::Row;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::intent::trust::credentials::LIFETIME_MS;
use shoal_cluster::io::{NewReceiver, TrustCommand};
use shoal_cluster::{CertificateCommand, Command, MonitoringCommand, Views};

use super::encoding::{Encoded, Secret};
use super::plan::Step;
use crate::cluster::ClusterAccess;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    swarm: Verbatim,
    /// `None` in the backups of releases before 0.4.0.
    trust: Option<TrustSettings>,
    shares: BTreeMap<VolumeName, VolumeOptions>,
    plugin_volumes: BTreeMap<VolumeName, VolumeDriver>,
    acme: Option<Encoded<AcmeSettings>>,
    zones: Vec<Encoded<Zone>>,
    /// The certificate and the key of the internal CA for HTTPS.
    root: Option<(String, Secret)>,
    /// The issued certificates, each with its chain and key.
    certificates: Vec<(Encoded<Certificate>, Secret)>,
    grants: Vec<Encoded<Grant>>,
    /// The alert receivers, each with its URL.
    receivers: Vec<(Encoded<Receiver>, Secret)>,
}

#[derive(Serialize, Deserialize)]
struct TrustSettings {
    autolock: bool,
    certificate_lifetime_ms: u64,
}

impl Settings {
    pub(super) fn of(cluster: &ClusterAccess, views: &Views) -> anyhow::Result<Self> {
        let mut settings = Self {
            swarm: views.settings.verbatim.clone(),
            trust: Some(TrustSettings {
                autolock: views.trust.unlock().is_some(),
                certificate_lifetime_ms: views.trust.lifetime_ms(),
            }),
            shares: views.shares.clone(),
            plugin_volumes: views.plugin_volumes.clone(),
            acme: views.certificates.settings.iter().next().cloned().map(Encoded),
            zones: views.certificates.zones.iter().cloned().map(Encoded).collect(),
            grants: views.monitoring.grants.iter().cloned().map(Encoded).collect(),
            ..Self::default()
        };

        if let Some(root) = views.certificates.root() {
            let key = cluster.unwrap(views, &root.key).context("cannot decrypt the key of the internal CA")?;
            settings.root = Some((root.certificate_pem.clone(), Secret(key)));
        }
        for receiver in views.monitoring.receivers.iter() {
            let url = cluster.unwrap(views, &receiver.url).context("cannot decrypt the URL of an alert receiver")?;
            settings.receivers.push((Encoded(receiver.clone()), Secret(url)));
        }
        Ok(settings)
    }

    pub(super) fn add_certificates(&mut self, cluster: &ClusterAccess, views: &Views) {
        for certificate in views.certificates.stored.iter().filter(|certificate| !certificate.is_own()) {
            // The restored cluster orders a missing certificate again.
            if let Some(pem) = views.encrypted.open(&certificate.contents, &cluster.about.id, &*cluster.about.vault) {
                self.certificates.push((Encoded(certificate.clone()), Secret(pem)));
            }
        }
    }

    /// Returns the volumes whose data is on a share or with a plugin.
    pub(super) fn external_volumes(&self) -> impl Iterator<Item = &VolumeName> {
        self.shares.keys().chain(self.plugin_volumes.keys())
    }

    /// Returns the steps for the volumes that are not stored on a node.
    pub(super) fn storage(&self, views: &Views) -> BTreeMap<VolumeName, Step<'static>> {
        let mut steps = BTreeMap::new();
        for (name, options) in &self.shares {
            let command = Command::WriteShare { name: name.clone(), options: Some(options.clone()) };
            steps.insert(name.clone(), Step::create("share", name, command));
        }
        for (name, driver) in &self.plugin_volumes {
            let command = Command::WritePluginVolume { name: name.clone(), driver: driver.clone() };
            steps.insert(name.clone(), Step::create("volume", name, command));
        }

        steps.retain(|name, _| {
            !views.shares.contains_key(name)
                && !views.plugin_volumes.contains_key(name)
                && !views.volumes.contains_key(name)
        });
        steps
    }

    /// Returns the steps for the cluster's settings, HTTPS and access.
    ///
    /// A drill orders no certificates, because that would use the domains and the DNS zones of the original cluster.
    pub(super) fn general(&self, views: &Views, is_drill: bool) -> Vec<Step<'static>> {
        let mut steps = Vec::new();
        let mut verbatim = self.swarm.clone();
        verbatim.extend(views.settings.verbatim.clone());
        if verbatim != views.settings.verbatim {
            let command = Command::UpdateSettings { version: views.settings.index, verbatim };
            steps.push(Step::update("setting", "swarm", command));
        }
        steps.extend(self.trust_steps(views));

        let https = &views.certificates;
        let current = https.acme();
        let saved = self.acme.as_ref().map(|acme| acme.0.clone());
        let missing = saved.clone().filter(|_| https.settings.is_empty());
        if is_drill && current.is_enabled {
            let command =
                CertificateCommand::Configure(AcmeSettings { is_enabled: false, ..missing.unwrap_or(current) });
            steps.push(Step::update("setting", "acme", Command::Certificate(command)).with_note("off in a drill"));
        } else if let Some(acme) = missing {
            steps.push(Step::update("setting", "acme", Command::Certificate(CertificateCommand::Configure(acme))));
        } else if !is_drill && !current.is_enabled && saved.unwrap_or_default().is_enabled {
            let reason = "it is off in this cluster, so no certificate is renewed: run `shoal cert config --acme on`";
            steps.push(Step::skip("setting", "acme", reason));
        }
        if let Some((pem, Secret(key))) = &self.root
            && https.root().is_none()
        {
            let command =
                CertificateCommand::CreateRoot { certificate_pem: pem.clone(), key: key.clone(), replace: false };
            steps.push(Step::create("cert", "internal CA", Command::Certificate(command)));
        }
        for Encoded(zone) in self.zones.iter().filter(|zone| https.zones.get(&zone.0.name).is_none()) {
            if is_drill && zone.method != ZoneMethod::InternalCa {
                steps.push(Step::skip("zone", &zone.name, "a drill must not change its DNS records"));
            } else {
                let command = Command::Certificate(CertificateCommand::WriteZone(zone.clone()));
                steps.push(Step::create("zone", &zone.name, command));
            }
        }
        for (Encoded(certificate), Secret(pem)) in &self.certificates {
            if https.stored.get(&certificate.name()).is_none() {
                let command =
                    CertificateCommand::Store { certificate: Box::new(certificate.clone()), pem: pem.clone() };
                steps.push(Step::create("cert", certificate.name(), Command::Certificate(command)));
            }
        }

        for grant in self.missing_grants(views) {
            let command = Command::Monitoring(MonitoringCommand::AddGrant(grant.clone()));
            steps.push(Step::create("access", &grant.name, command).with_note(grant.role.word()));
        }
        steps
    }

    /// Autolock is left out, because it creates an unlock key that the operator has to store.
    fn trust_steps(&self, views: &Views) -> Vec<Step<'static>> {
        let Some(TrustSettings { autolock, certificate_lifetime_ms }) = self.trust else {
            let reason =
                "backups from before release 0.4.0 lack them, so check them with `shoal ca` and `shoal node ls`";
            return vec![Step::skip("setting", "autolock, certificate lifetime and node availability", reason)];
        };

        let mut steps = Vec::new();
        if views.trust.lifetime_ms() == LIFETIME_MS && certificate_lifetime_ms != LIFETIME_MS {
            let command = Command::Trust(TrustCommand::Lifetime(certificate_lifetime_ms));
            steps.push(Step::update("setting", "certificate lifetime", command));
        }
        if autolock && views.trust.unlock().is_none() {
            steps.push(Step::skip(
                "setting",
                "autolock",
                "it needs a new unlock key, so run `shoal update --autolock`",
            ));
        }
        steps
    }

    /// Names the keys and logins that [`Self::general`] restores. The backup cannot know about later revocations.
    pub(super) fn access_warning(&self, views: &Views) -> Option<String> {
        let grants = self.missing_grants(views);
        let names: Vec<String> = grants.map(|grant| format!("{} ({})", grant.name, grant.role.word())).collect();
        (!names.is_empty()).then(|| {
            format!(
                "restoring the keys and logins {}: run `shoal access rm NAME` for any that you have revoked since the \
                 backup",
                names.join(", ")
            )
        })
    }

    fn missing_grants<'a>(&'a self, views: &'a Views) -> impl Iterator<Item = &'a Grant> {
        let saved = self.grants.iter().map(|grant| &grant.0);
        saved.filter(move |grant| views.monitoring.grants.iter().all(|known| known.name != grant.name))
    }

    pub(super) fn alerts(&self, views: &Views) -> Vec<Step<'static>> {
        let mut steps = Vec::new();
        for (Encoded(receiver), Secret(url)) in &self.receivers {
            if views.monitoring.receivers.get(receiver.name.as_str()).is_none() {
                let Receiver { id, name, format, host, delay_ms, .. } = receiver.clone();
                let new = NewReceiver { id, name, format, host, url: url.clone(), delay_ms };
                let command = Command::Monitoring(MonitoringCommand::AddReceiver(new));
                steps.push(Step::create("alert", &receiver.name, command));
            }
        }
        steps
    }
}
