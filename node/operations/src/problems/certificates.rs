//! Finds the problems with the certificates of the cluster and of the HTTPS proxy.

use shoal_api::certificates::{CertificateState, ShownCertificate};
use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::rfc3339;
use shoal_cluster::Views;
use shoal_cluster::intent::model::certificates::zones::ZoneMethod;
use shoal_cluster::membership::member::Member;
use shoal_engine::https::certificates::status;

use super::{Fix, problem};
use crate::describe::ca;

/// The subject of a problem with the root certificate. It is not a valid name for a node.
pub(super) const ROOT: &str = "root CA";
/// How long a new host may wait for its first certificate from the internal CA before that is a problem.
const INTERNAL_ORDER_MS: u64 = 30_000;
/// The same for an ACME server, in addition to the time that a DNS record may need to propagate.
const ACME_ORDER_MS: u64 = 120_000;

pub(super) fn all(views: &Views, now_ms: u64) -> Vec<Problem> {
    let mut problems = Vec::from_iter(of_root(views, now_ms));
    let up = views.listed().filter(|member| member.state.is_up() && !views.removed.contains_key(&member.id));
    problems.extend(up.filter_map(|member| of_node(views, member, now_ms)));
    problems.extend(status::list(views, now_ms).iter().filter_map(|shown| of_host(views, shown, now_ms)));
    problems
}

fn of_root(views: &Views, now_ms: u64) -> Option<Problem> {
    let summary = format!("The root certificate expires at {}", rfc3339(ca::root_expires_soon(views, now_ms)?));
    let fix = Fix::new("Replace the root certificate:", "shoal ca rotate");
    Some(problem(ProblemKind::CertificateExpiring, ROOT, &summary, "It is not renewed automatically.", fix))
}

/// A certificate is renewed in the last third of its lifetime. It is a problem once half of that third has passed.
fn of_node(views: &Views, member: &Member, now_ms: u64) -> Option<Problem> {
    let certificate = views.trust.certificate(&member.id)?;
    let lifetime_ms = certificate.until_ms.saturating_sub(certificate.issued_ms);
    if certificate.until_ms.saturating_sub(now_ms) >= lifetime_ms / 6 {
        return None;
    }

    let name = member.meta.name.as_str();
    let summary = format!("The certificate of node {name} expires at {}", rfc3339(certificate.until_ms));
    let fix = Fix::new("Check that a manager is up and that the root certificate is valid:", "shoal ca show");
    Some(problem(ProblemKind::CertificateExpiring, name, &summary, "No manager has renewed it.", fix))
}

/// Returns `true` if all routes of a host have just been added. A time far in the future gives no reason to wait.
fn is_new(views: &Views, shown: &ShownCertificate, now_ms: u64) -> bool {
    let host = shown.name.as_str();
    let propagation_ms = views.certificates.zone_of(host).map_or(0, |zone| match &zone.method {
        ZoneMethod::Dns(provider) => provider.propagation_ms,
        ZoneMethod::InternalCa => 0,
    });
    let patience_ms = if shown.internal { INTERNAL_ORDER_MS } else { ACME_ORDER_MS.saturating_add(propagation_ms) };

    let mut claims = views.https.holders().filter(|(route, _)| route.host == host);
    claims.all(|(_, claim)| now_ms.abs_diff(claim.since_ms) < patience_ms)
}

fn of_host(views: &Views, shown: &ShownCertificate, now_ms: u64) -> Option<Problem> {
    let host = &shown.name;
    let until = shown.until_ms.map_or_default(rfc3339);
    let (kind, summary) = match shown.state {
        CertificateState::Valid | CertificateState::Unused => return None,
        CertificateState::Ordering if is_new(views, shown, now_ms) => return None,
        CertificateState::Ordering => {
            (ProblemKind::HttpsCertificateMissing, format!("{host} is still waiting for its first certificate"))
        }
        CertificateState::Missing => (ProblemKind::HttpsCertificateMissing, format!("{host} has no certificate")),
        CertificateState::Expired => {
            (ProblemKind::HttpsCertificateMissing, format!("The certificate for {host} expired at {until}"))
        }
        CertificateState::NotYetValid => {
            (ProblemKind::HttpsCertificateMissing, format!("The certificate for {host} is not yet valid"))
        }
        CertificateState::Rejected => {
            (ProblemKind::HttpsCertificateMissing, format!("Browsers reject the certificate for {host}"))
        }
        CertificateState::RenewalFailing => (
            ProblemKind::HttpsCertificateExpiring,
            format!("The certificate for {host} cannot be renewed, and expires at {until}"),
        ),
        CertificateState::Expiring => {
            (ProblemKind::HttpsCertificateExpiring, format!("The certificate for {host} expires at {until}"))
        }
        CertificateState::Invalid => {
            (ProblemKind::HttpsCertificateMissing, format!("Secret {} cannot be served", shown.secret.as_ref()?))
        }
    };

    let (advice, command) = match &shown.secret {
        Some(secret) => ("Replace the certificate and its key:", format!("shoal secret update {secret} FILE")),
        None => ("Show the details:", format!("shoal why {host}")),
    };
    let record = shown.waiting_for.as_ref().map(|name| format!("The TXT record {name} is not visible yet."));
    let subject = if host.is_empty() { shown.secret.as_ref()? } else { host };
    Some(problem(
        kind,
        subject,
        &summary,
        shown.cause().or(record.as_deref()).unwrap_or_default(),
        Fix::new(advice, command),
    ))
}
