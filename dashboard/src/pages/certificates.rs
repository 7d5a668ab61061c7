//! The host names that are served over HTTPS, with their certificates.

use askama::Template;
use shoal_api::certificates::{CertificateState, ShownCertificate};
use shoal_client::ClientError;

use super::{Content, Context};
use crate::address::matches;
use crate::widgets::{Badge, Empty, Pager, Prose, Search, Time};

#[derive(Template)]
#[template(path = "certificates.html")]
struct Certificates<'a> {
    search: Search<'a>,
    rows: Vec<Row>,
    pager: Pager,
    empty: Empty,
}

struct Row {
    badge: Badge,
    expires: Option<Time>,
    next_attempt: Option<Time>,
    diagnosis: Option<Prose>,
    error: Option<Prose>,
    shown: ShownCertificate,
}

pub(super) async fn render(context: &Context<'_>) -> Result<Content, ClientError> {
    let mut all = context.api.certificates().await?;
    let empty = if all.is_empty() {
        Empty::new("No certificates", "A service gets a certificate when it has the label shoal.https=HOST:PORT.")
    } else {
        Empty::no_matches()
    };

    all.retain(|shown| matches(context.term(), [&shown.name].into_iter().chain(&shown.services).map(String::as_str)));
    all.sort_by_key(|shown| matches!(shown.state, CertificateState::Valid | CertificateState::Unused));
    let pager = Pager::cut(&mut all, context.address);

    let rows = all.into_iter().map(row).collect();
    let page = Certificates { search: context.search("Search certificates"), rows, pager, empty };
    Ok(Content::new("Certificates", "Certificates", &page))
}

fn row(shown: ShownCertificate) -> Row {
    let badge = match shown.state {
        CertificateState::Valid => Badge::new("ok", "Valid"),
        CertificateState::Ordering => Badge::new("info", "Ordering"),
        CertificateState::RenewalFailing => Badge::new("warn", "Renewal failing"),
        CertificateState::Expiring => Badge::new("warn", "Expiring"),
        CertificateState::Expired => Badge::new("bad", "Expired"),
        CertificateState::NotYetValid => Badge::new("bad", "Not yet valid"),
        CertificateState::Rejected => Badge::new("bad", "Rejected"),
        CertificateState::Unused => Badge::new("idle", "Unused"),
        CertificateState::Invalid => Badge::new("bad", "Invalid"),
        CertificateState::Missing => Badge::new("bad", "Missing"),
    };
    let next_attempt = shown.next_attempt_ms.filter(|_| shown.error.is_some()).map(Time::at);
    let diagnosis = shown.diagnosis.clone().map(Prose);
    let error = shown.error.clone().map(Prose);
    Row { badge, expires: shown.until_ms.map(Time::at), next_attempt, diagnosis, error, shown }
}
