//! Reports concurrent writes (`/shoal/conflicts`) and the number of nodes that have stored a change.
//!
//! Docker has no equivalent, because Swarm rejects writes without a quorum.

use std::collections::{BTreeMap, BTreeSet};

use axum::Json;
use axum::extract::State;
use bollard::models::NodeSpecAvailabilityEnum;
use serde::Serialize;
use serde_json::Value;
use shoal_api::status::{ConcurrentWrite, Conflict};
use shoal_cluster::Views;
use shoal_cluster::intent::conflict::{Conflict as Found, ConflictingWrite as Version, Written};
use shoal_cluster::intent::key::{Key, Kind};
use shoal_cluster::intent::model::access::AccessRole;
use shoal_cluster::intent::model::backups::{BackupSchedule, Retention};
use shoal_cluster::intent::model::certificates::zones::ZoneMethod;
use shoal_cluster::intent::model::verbatim::Verbatim;
use shoal_cluster::name::Name;
use shoal_operations::cluster::ClusterAccess;

use super::spec::{answer, show};
use super::{nodes, ports};
use crate::http::error::ApiError;
use crate::lookup;

/// `GET /shoal/conflicts`
pub async fn list(State(cluster): State<ClusterAccess>) -> Result<Json<Value>, ApiError> {
    let views = cluster.views();
    let written = views.conflicts.iter().map(|found| conflict(&views, found));
    let revoked = views.revoked_writes.iter().map(|found| Conflict { set_aside: true, ..conflict(&views, found) });
    answer(&cluster, &written.chain(revoked).chain(ports::conflicts(&views)).collect::<Vec<_>>())
}

/// Returns the conflict for the named service, if there is one.
pub(crate) fn of_service(views: &Views, name: &Name) -> Option<Conflict> {
    let key = Key::service(name);
    views.conflicts.iter().find(|found| found.key == key).map(|found| conflict(views, found))
}

/// Returns a warning if a write to the named service would also overwrite concurrent writes from other nodes.
pub(crate) fn replaced(views: &Views, name: &Name) -> Option<String> {
    let others = of_service(views, name)?.versions.into_iter().skip(1);
    let authors: BTreeSet<String> = others.map(|write| write.author_name.unwrap_or(write.author)).collect();
    let authors = authors.into_iter().collect::<Vec<_>>().join(", ");
    Some(format!("this also replaces the changes made to {name} on {authors} while the nodes were disconnected"))
}

fn conflict(views: &Views, found: &Found) -> Conflict {
    let kind = match found.key.kind() {
        Some(Kind::Service) => "service".to_owned(),
        Some(Kind::Node) => "node".to_owned(),
        Some(Kind::Block) => "block".to_owned(),
        Some(Kind::Volume) => "volume".to_owned(),
        Some(Kind::Verdict) => "verdict".to_owned(),
        Some(Kind::Share) => "share".to_owned(),
        Some(Kind::Network) => "network".to_owned(),
        Some(Kind::Secret) => "secret".to_owned(),
        Some(Kind::Config) => "config".to_owned(),
        Some(Kind::Part) => "part".to_owned(),
        Some(Kind::Completions) => "completions".to_owned(),
        Some(Kind::Settings) => "swarm".to_owned(),
        Some(Kind::Format) => "format".to_owned(),
        Some(Kind::BackupTarget) => "backup-target".to_owned(),
        Some(Kind::BackupSchedule) => "backup-schedule".to_owned(),
        Some(Kind::Receiver) => "alert-receiver".to_owned(),
        Some(Kind::Grant) => "access".to_owned(),
        Some(Kind::AcmeSettings) => "cert-config".to_owned(),
        Some(Kind::CertificateZone) => "cert-zone".to_owned(),
        Some(Kind::ImageTag) => "image".to_owned(),
        _ => found.key.kind.to_string(),
    };

    let versions = found.versions.iter().map(|version| concurrent_write(views, found, version)).collect();
    Conflict { kind, name: found.name(), versions, set_aside: false }
}

fn concurrent_write(views: &Views, found: &Found, version: &Version) -> ConcurrentWrite {
    let author = views.members.iter().find(|member| member.id == version.author);
    ConcurrentWrite {
        author: version.author.to_string(),
        author_name: author.map(|member| member.meta.name.to_string()),
        written_ms: version.stamp.wall_ms,
        spec: spec(views, &version.written(&found.key)),
        removed: version.value.is_none(),
        service: None,
    }
}

/// The fields that are shown for a write to an object other than a service. They never include credentials.
#[derive(Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
enum Summary<'a> {
    Node {
        availability: NodeSpecAvailabilityEnum,
        labels: &'a BTreeMap<String, String>,
    },
    Volume {
        node: String,
    },
    Network {
        #[serde(rename = "ID")]
        id: String,
        internal: bool,
        labels: &'a BTreeMap<String, String>,
    },
    Data {
        #[serde(rename = "ID")]
        id: String,
        bytes: u32,
        labels: &'a BTreeMap<String, String>,
    },
    Settings(&'a Verbatim),
    BackupTarget {
        repository: &'a str,
    },
    BackupSchedule {
        #[serde(rename = "ID")]
        id: String,
        cron: &'a str,
        timezone: Option<&'a str>,
        keep: Retention,
        pause_ms: Option<u64>,
    },
    Receiver {
        format: &'a str,
        host: &'a str,
        delay_ms: u64,
    },
    Grant {
        name: &'a str,
        role: AccessRole,
    },
    Acme {
        enabled: bool,
        directory: &'a str,
        email: Option<&'a str>,
        directory_ca: Option<&'a str>,
        eab_key_id: Option<&'a str>,
    },
    Image {
        digest: &'a str,
    },
    Zone {
        /// `None` for the internal CA.
        provider: Option<&'a str>,
        /// The name of the secret with the credentials.
        secret: Option<&'a str>,
    },
}

fn spec(views: &Views, written: &Written) -> Option<Value> {
    let summary = match written {
        Written::Service(service) => return serde_json::to_value(show(&service.spec)).ok(),
        Written::Node(node) => {
            Summary::Node { availability: nodes::availability(node.spec.availability), labels: &node.spec.labels }
        }
        Written::Volume(node) => Summary::Volume { node: lookup::node_name(views, node) },
        Written::Network(network) => {
            Summary::Network { id: network.id.to_string(), internal: network.spec.internal, labels: &network.labels }
        }
        Written::Data(data) => Summary::Data { id: data.id.to_string(), bytes: data.spec.bytes, labels: &data.labels },
        Written::Settings(settings) => Summary::Settings(&settings.verbatim),
        Written::BackupTarget(target) => Summary::BackupTarget { repository: &target.location },
        Written::BackupSchedule(BackupSchedule { id, spec, .. }) => Summary::BackupSchedule {
            id: id.to_string(),
            cron: &spec.cron,
            timezone: spec.timezone.as_deref(),
            keep: spec.keep,
            pause_ms: spec.pause_ms,
        },
        Written::Receiver(receiver) => {
            Summary::Receiver { format: &receiver.format, host: &receiver.host, delay_ms: receiver.delay_ms }
        }
        Written::Grant(grant) => Summary::Grant { name: grant.name.as_str(), role: grant.role },
        Written::AcmeSettings(acme) => Summary::Acme {
            enabled: acme.is_enabled,
            directory: &acme.directory,
            email: acme.email.as_deref(),
            directory_ca: acme.trusted_pem.as_deref(),
            eab_key_id: acme.external_account.as_ref().map(|account| account.key_id.as_str()),
        },
        Written::Zone(zone) => match &zone.method {
            ZoneMethod::Dns(dns) => Summary::Zone { provider: Some(&dns.name), secret: Some(dns.secret.as_str()) },
            ZoneMethod::InternalCa => Summary::Zone { provider: None, secret: None },
        },
        Written::ImageTag(tag) => Summary::Image { digest: &tag.digest },
        Written::Nothing | Written::Unknown => return None,
    };
    serde_json::to_value(summary).ok()
}

#[cfg(test)]
mod tests {
    use shoal_engine::testing;

    use super::*;

    #[test]
    fn warning_names_the_overwritten_author() {
        let views = testing::views();
        let name = |name: &str| Name::new(name).unwrap();
        let other = views.conflicts[0].versions[1].author.to_string();
        assert!(replaced(&views, &name("web")).unwrap().contains(&other));
        assert_eq!(replaced(&views, &name("db")), None);
    }
}
