//! Finds the problems with the certificates of the HTTPS proxy.

use shoal_api::certificates::{CertificateState, ShownCertificate};
use shoal_api::problems::{Problem, ProblemKind};
use shoal_api::timestamp::rfc3339;
use shoal_cluster::Views;
use shoal_engine::https::certificates::status;

pub(super) fn all(views: &Views, now_ms: u64) -> impl Iterator<Item = Problem> {
    status::list(views, now_ms).into_iter().filter_map(|shown| of(&shown))
}

fn of(shown: &ShownCertificate) -> Option<Problem> {
    let host = &shown.name;
    let until = shown.until_ms.map(rfc3339).unwrap_or_default();
    let (kind, summary) = match shown.state {
        CertificateState::Valid | CertificateState::Ordering | CertificateState::Unused => return None,
        CertificateState::Missing => (ProblemKind::HttpsCertificateMissing, format!("{host} has no certificate")),
        CertificateState::Expired => {
            (ProblemKind::HttpsCertificateMissing, format!("The certificate for {host} expired at {until}"))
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
    let subject = shown.secret.as_ref().filter(|_| host.is_empty()).unwrap_or(host).clone();
    let cause = shown.cause().unwrap_or_default().to_owned();
    Some(Problem { kind, subject, summary, cause, advice: advice.to_owned(), command })
}
