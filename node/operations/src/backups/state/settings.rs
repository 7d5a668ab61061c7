//! The settings of a cluster in a backup, and the commands that bring back the missing ones.

use std::collections::BTreeMap;

use anyhow::Context;
use serde::{Deserialize, Serialize};
use shoal_cluster::intent::model::access::Grant;
use shoal_cluster::intent::model::certificates::zones::Zone;
use shoal_cluster::intent::model::certificates::{AcmeSettings, Certificate};
use shoal_cluster::intent::model::monitoring::Receiver;
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::intent::model::table::Row;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::io::NewReceiver;
use shoal_cluster::{CertificateCommand, Command, MonitoringCommand, Views};

use super::encoding::{Encoded, Secret};
use crate::cluster::ClusterAccess;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Settings {
    swarm: Verbatim,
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

/// A command, and the name of the object that it restores.
pub(super) struct Step {
    pub(super) object: String,
    pub(super) command: Command,
}

impl Step {
    pub(super) fn new(object: impl Into<String>, command: Command) -> Self {
        Self { object: object.into(), command }
    }
}

impl Settings {
    pub(super) fn of(cluster: &ClusterAccess, views: &Views) -> anyhow::Result<Self> {
        let mut settings = Self {
            swarm: views.settings.verbatim.clone(),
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
        for certificate in views.certificates.stored.iter().filter(|certificate| !certificate.is_own()) {
            // The restored cluster orders a missing certificate again.
            if let Some(pem) = views.encrypted.open(&certificate.contents, &cluster.about.id, &*cluster.about.vault) {
                settings.certificates.push((Encoded(certificate.clone()), Secret(pem)));
            }
        }
        for receiver in views.monitoring.receivers.iter() {
            let url = cluster.unwrap(views, &receiver.url).context("cannot decrypt the URL of an alert receiver")?;
            settings.receivers.push((Encoded(receiver.clone()), Secret(url)));
        }
        Ok(settings)
    }

    /// Returns the steps for the volumes that are not stored on a node.
    pub(super) fn storage(&self, views: &Views) -> BTreeMap<VolumeName, Step> {
        let mut steps = BTreeMap::new();
        for (name, options) in &self.shares {
            let command = Command::WriteShare { name: name.clone(), options: Some(options.clone()) };
            steps.insert(name.clone(), Step::new(format!("share {name}"), command));
        }
        for (name, driver) in &self.plugin_volumes {
            let command = Command::WritePluginVolume { name: name.clone(), driver: driver.clone() };
            steps.insert(name.clone(), Step::new(format!("plugin volume {name}"), command));
        }

        steps.retain(|name, _| {
            !views.shares.contains_key(name)
                && !views.plugin_volumes.contains_key(name)
                && !views.volumes.contains_key(name)
        });
        steps
    }

    /// Returns the steps for the cluster's settings, HTTPS and access.
    pub(super) fn general(&self, views: &Views) -> Vec<Step> {
        let mut steps = Vec::new();
        let mut verbatim = self.swarm.clone();
        verbatim.extend(views.settings.verbatim.clone());
        if verbatim != views.settings.verbatim {
            let command = Command::UpdateSettings { version: views.settings.index, verbatim };
            steps.push(Step::new("the cluster's settings", command));
        }

        let https = &views.certificates;
        if let Some(Encoded(acme)) = &self.acme
            && https.settings.is_empty()
        {
            steps.push(Step::new(
                "the ACME settings",
                Command::Certificate(CertificateCommand::Configure(acme.clone())),
            ));
        }
        if let Some((pem, Secret(key))) = &self.root
            && https.root().is_none()
        {
            let command =
                CertificateCommand::CreateRoot { certificate_pem: pem.clone(), key: key.clone(), replace: false };
            steps.push(Step::new("the internal CA", Command::Certificate(command)));
        }
        for Encoded(zone) in self.zones.iter().filter(|zone| https.zones.get(&zone.0.name).is_none()) {
            let command = Command::Certificate(CertificateCommand::WriteZone(zone.clone()));
            steps.push(Step::new(format!("certificate zone {}", zone.name), command));
        }
        for (Encoded(certificate), Secret(pem)) in &self.certificates {
            if https.stored.get(&certificate.name()).is_none() {
                let command =
                    CertificateCommand::Store { certificate: Box::new(certificate.clone()), pem: pem.clone() };
                steps.push(Step::new(format!("certificate {}", certificate.name()), Command::Certificate(command)));
            }
        }

        for grant in self.missing_grants(views) {
            let command = Command::Monitoring(MonitoringCommand::AddGrant(grant.clone()));
            steps.push(Step::new(format!("{} access for {}", grant.role.word(), grant.name), command));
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

    pub(super) fn alerts(&self, views: &Views) -> Vec<Step> {
        let mut steps = Vec::new();
        for (Encoded(receiver), Secret(url)) in &self.receivers {
            if views.monitoring.receivers.get(receiver.name.as_str()).is_none() {
                let Receiver { id, name, format, host, delay_ms, .. } = receiver.clone();
                let new = NewReceiver { id, name, format, host, url: url.clone(), delay_ms };
                let command = Command::Monitoring(MonitoringCommand::AddReceiver(new));
                steps.push(Step::new(format!("alert receiver {}", receiver.name), command));
            }
        }
        steps
    }
}
