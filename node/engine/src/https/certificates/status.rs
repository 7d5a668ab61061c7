//! Describes the certificate of each host for the CLI, the dashboard and the alerts.

use shoal_api::certificates::{CertificateState, ShownCertificate};
use shoal_cluster::Views;
use shoal_cluster::clock::is_in_future;
use shoal_cluster::intent::model::certificates::{Certificate, Source};
use shoal_cluster::plan::certificates::{Method, NoMethod, Schedule, is_rejected_wildcard, private_domain};

use super::maintenance::outdated_accounts;
use super::{managers, txt, with_schedule};

/// A user's own certificate is expiring in the last third of its lifetime, but not earlier than this before its end.
const EXPIRING_MS_MAX: u64 = 30 * 24 * 3_600_000;
const ROUTE_ADVICE: &str = "list each host name in the label shoal.https, or add a level, as in *.apps.home.arpa";

/// Lists the hosts of all services, followed by the certificate secrets that no host uses.
pub fn list(views: &Views, now_ms: u64) -> Vec<ShownCertificate> {
    let mut shown: Vec<ShownCertificate> = with_schedule(views, |schedule| {
        views.https.hosts().map(|host| of_host(views, Schedule { now_ms, ..schedule }, host)).collect()
    });

    for certificate in views.certificates.own() {
        let mut unused = of_certificate(Some(certificate), now_ms);
        if shown.iter().any(|used| used.secret == unused.secret) {
            continue;
        }

        unused.name = certificate.names.join(", ");
        unused.state = if unused.error.is_some() { CertificateState::Invalid } else { CertificateState::Unused };
        shown.push(unused);
    }
    shown
}

/// Returns the directories of the CAs that still accept the account key of a former manager.
pub fn exposed_accounts(views: &Views) -> Vec<String> {
    let records = &views.certificates;
    let mut outdated = outdated_accounts(views, &records.acme());
    outdated.retain(|it| records.account_at(&it.directory).is_some_and(|it| it.is_exposed(views.revoked.len())));
    outdated.into_iter().map(|settings| settings.directory).collect()
}

pub fn of_host(views: &Views, schedule: Schedule<'_>, host: &str) -> ShownCertificate {
    let mut shown = with_order(views, schedule, host);
    if shown.state == CertificateState::Valid
        && let Some(wildcard) = schedule.rejected_wildcard(host)
    {
        let advice = if host == wildcard {
            ROUTE_ADVICE
        } else if shown.secret.is_some() {
            "use a certificate that lists the host name"
        } else {
            "wait until the host has its own certificate"
        };
        shown.state = CertificateState::Rejected;
        shown.diagnosis = Some(format!("{}: {advice}", rejection(wildcard)));
    }
    shown
}

/// Names the internal CA as the fix if a private name gets no certificate.
pub fn suggest_internal_ca(shown: &mut ShownCertificate, method: Result<Method, NoMethod>) {
    let is_missing = matches!(shown.state, CertificateState::Missing | CertificateState::Ordering);
    let has_problem = shown.error.is_some() || shown.diagnosis.is_some();
    let is_stuck = is_missing && has_problem;
    let has_other_source = shown.secret.is_some() || matches!(method, Ok(Method::InternalCa | Method::Dns));
    if !is_stuck || has_other_source {
        return;
    }
    let Some(domain) = private_domain(&shown.name) else { return };

    let advice = format!(
        "public CAs issue no certificates for a private name: run `shoal cert ca add {domain}` to use the internal CA"
    );
    // The configured CA may be a private one, which does need DNS and port 80.
    shown.diagnosis = Some(match &shown.diagnosis {
        Some(finding) => format!("{advice}. If you run your own ACME CA instead: {finding}"),
        None => advice,
    });
}

/// Returns the warning for a route whose host is a wildcard that browsers reject.
pub fn route_warning(host: &str) -> Option<String> {
    is_rejected_wildcard(host).then(|| format!("{}: {ROUTE_ADVICE}", rejection(host)))
}

fn rejection(wildcard: &str) -> String {
    format!("browsers such as Chrome reject a certificate for {wildcard}, because it covers a whole public suffix")
}

/// Describes the certificate that is served for a host, and the progress of its order.
fn with_order(views: &Views, schedule: Schedule<'_>, host: &str) -> ShownCertificate {
    let mut shown = of_certificate(schedule.serving(host), schedule.now_ms);
    shown.name = host.to_owned();

    let ids = views.https.services_of(host);
    let services = views.services.iter().filter(|service| ids.contains(&service.id));
    shown.services = services.map(|service| service.spec.name.to_string()).collect();
    if shown.secret.is_some() {
        return shown;
    }

    let method = schedule.method(host);
    let order = schedule.order(schedule.ordered_name(host));
    shown.internal = method == Ok(Method::InternalCa);

    let Some(next) = schedule.next_attempt(&order) else {
        if shown.state != CertificateState::Valid {
            shown.error = method.err().map(|reason| reason.to_string());
        }
        return shown;
    };

    if order.host != host {
        shown.covered_by = Some(order.host.clone());
    }
    let published = txt::of_order(&views.certificates, &order).find(|record| record.is_published);
    shown.waiting_for = published.map(|record| record.name.clone());

    // With a CA, only a failed renewal makes a certificate's age a problem.
    if shown.state == CertificateState::Expiring {
        shown.state = CertificateState::Valid;
    }

    let managers = managers(views);
    let is_running = schedule.is_running(&order, &managers);
    shown.ordering_on = views.member(&order.write.author).filter(|_| is_running).map(|it| it.meta.name.to_string());
    shown.next_attempt_ms = (!is_running).then_some(next.at_ms.max(schedule.now_ms));
    shown.delayed_by = next.limit.filter(|_| !is_running).map(|limit| limit.to_string());
    shown.diagnosis = order.diagnosis;
    shown.error = order.error;

    let is_overdue = !is_running && !order.is_waiting && schedule.is_overdue(&order.host);
    if shown.error.is_none() && (shown.state != CertificateState::Valid || is_overdue) {
        let overdue = || is_overdue.then(|| "the renewal is overdue, but no manager has started it".to_owned());
        let no_manager = managers.is_empty().then(|| "no manager is up".to_owned());
        shown.error = no_manager.or_else(|| shown.delayed_by.clone()).or_else(overdue);
    }
    shown.state = match (shown.state, &shown.error) {
        (CertificateState::Missing, None) => CertificateState::Ordering,
        (CertificateState::Valid, Some(_)) => CertificateState::RenewalFailing,
        (state, _) => state,
    };
    shown
}

fn of_certificate(certificate: Option<&Certificate>, now_ms: u64) -> ShownCertificate {
    let Some(certificate) = certificate else { return ShownCertificate::default() };
    let (secret, error) = match &certificate.source {
        Source::Secret { name, error, .. } => (Some(name.to_string()), error.as_ref()),
        Source::Acme { .. } => (None, None),
    };
    if let Some(reason) = error {
        let error = Some(format!("the secret is not a valid certificate: {reason}"));
        return ShownCertificate { secret, error, ..ShownCertificate::default() };
    }

    let state = match certificate.until_ms.saturating_sub(now_ms) {
        _ if is_in_future(certificate.from_ms, now_ms) => CertificateState::NotYetValid,
        0 => CertificateState::Expired,
        left_ms if left_ms < (certificate.lifetime_ms() / 3).min(EXPIRING_MS_MAX) => CertificateState::Expiring,
        _ => CertificateState::Valid,
    };
    let issuer = Some(certificate.issuer.clone());
    ShownCertificate { state, secret, issuer, until_ms: Some(certificate.until_ms), ..ShownCertificate::default() }
}

#[cfg(test)]
mod tests {
    use shoal_cluster::ObjectId;
    use shoal_cluster::intent::model::object::ObjectName;

    use super::*;

    fn cause(host: &str, method: Result<Method, NoMethod>, finding: Option<&str>) -> Option<String> {
        let mut shown = ShownCertificate {
            name: host.to_owned(),
            state: CertificateState::Missing,
            error: Some("the order failed".to_owned()),
            diagnosis: finding.map(str::to_owned),
            ..ShownCertificate::default()
        };
        suggest_internal_ca(&mut shown, method);
        shown.diagnosis
    }

    #[test]
    fn private_name_is_pointed_to_the_internal_ca() {
        let ordered = cause("app.lan", Ok(Method::Ports), Some("DNS has no address")).unwrap();
        let (fix, alternative) = ordered.split_once("your own ACME CA").unwrap();
        assert!(fix.contains("`shoal cert ca add lan`") && alternative.contains("DNS"), "{ordered}");

        assert!(cause("nas", Err(NoMethod::AcmeOff), None).unwrap().contains("add nas`"));
        assert!(cause("*.a.home.arpa", Err(NoMethod::WildcardWithoutZone), None).unwrap().contains("add home.arpa`"));
    }

    #[test]
    fn other_causes_are_kept() {
        assert_eq!(cause("example.com", Ok(Method::Ports), Some("DNS")).as_deref(), Some("DNS"));
        assert_eq!(cause("app.lan", Ok(Method::InternalCa), None), None);
        assert_eq!(cause("app.lan", Ok(Method::Dns), None), None);
    }

    #[test]
    fn certificate_is_not_valid_before_its_start() {
        let contents = ObjectId([1; 16]);
        let source = Source::Secret { name: ObjectName::new("site").unwrap(), parts: contents, error: None };
        let certificate = Certificate {
            source,
            contents,
            names: Vec::new(),
            issuer: String::new(),
            from_ms: 1 << 30,
            until_ms: 1 << 40,
        };

        assert_eq!(of_certificate(Some(&certificate), 1).state, CertificateState::NotYetValid);
        assert_eq!(of_certificate(Some(&certificate), 1 << 30).state, CertificateState::Valid);
    }
}
