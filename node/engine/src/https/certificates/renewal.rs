//! Asks the CA when a certificate should be renewed (ACME Renewal Information, RFC 9773).

use std::time::Duration;

use instant_acme::{CertificateIdentifier, Error};
use shoal_cluster::intent::model::certificates::SuggestedRenewal;
use shoal_cluster::{CertificateCommand, ObjectId};

use super::LocalNode;
use super::account::Accounts;
use super::bundle::parse_certificates;
use super::client::Client;
use super::stop::{Stop, refused};

const INTERVAL_MIN: Duration = Duration::from_mins(1);
const INTERVAL_MAX: Duration = Duration::from_hours(24);

/// Returns the name under which the CA knows a stored certificate.
pub(super) fn identifier(node: &LocalNode, contents: &ObjectId) -> Option<CertificateIdentifier<'static>> {
    let pem = node.views().encrypted.open(contents, &node.own, &*node.vault)?;
    let chain = parse_certificates(&pem.0).ok()?;
    CertificateIdentifier::try_from(chain.first()?).ok().map(CertificateIdentifier::into_owned)
}

/// Stores the CA's suggestion if it has changed. Returns the time until the next check.
pub(super) async fn check(node: &LocalNode, host: &str, contents: ObjectId) -> Result<Duration, Stop> {
    // The contents can arrive after their record.
    let Some(identifier) = identifier(node, &contents) else { return Ok(INTERVAL_MIN) };

    let settings = node.views().certificates.acme();
    let client = Client::new(&settings).await?;
    let account = Accounts { node, client: &client, settings: &settings }.anonymous().await?;
    let (information, retry_after) = match account.renewal_info(&identifier).await {
        Err(Error::Unsupported(_)) => return Ok(INTERVAL_MAX),
        result => result?,
    };

    let window = [information.suggested_window.start, information.suggested_window.end];
    let [from_ms, until_ms] = window.map(|time| u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1_000);
    if until_ms <= from_ms {
        return Err(refused("the CA suggested an empty period for the renewal"));
    }

    let renewal = SuggestedRenewal { host: host.to_owned(), contents, from_ms, until_ms };
    if node.views().certificates.renewals.get(host) != Some(&renewal) {
        node.apply(CertificateCommand::SuggestRenewal(renewal)).await?;
        tracing::info!(host, explanation = information.explanation_url, "the CA suggested a time for the renewal");
    }
    Ok(retry_after.clamp(INTERVAL_MIN, INTERVAL_MAX))
}
