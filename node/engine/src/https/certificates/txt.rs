//! Publishes the TXT record of a DNS-01 challenge, waits until the name servers have it, and withdraws it.

use std::time::Duration;

use futures::future::join_all;
use shoal_api::timestamp::now_ms;
use shoal_cluster::CertificateCommand;
use shoal_cluster::intent::model::certificates::zones::{DnsProvider, TxtRecord};
use shoal_cluster::intent::model::certificates::{Certificates, Order};
use shoal_dns::Resolver;
use tokio::time::{sleep, timeout};

use super::LocalNode;
use super::provider::{Change, Provider};
use super::stop::{Stop, refused, temporary};

const ALIASES_MAX: usize = 8;
const NAME_SERVERS_MAX: usize = 16;
/// An attempt pauses if its record takes longer to spread.
const WAIT_MAX: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_secs(1);
/// With anycast, the CA reaches other servers than this node does. They get at least this much time.
const SPREAD_MS_MIN: u64 = 10_000;
/// The time after which shoal stops trying to withdraw a record.
const WITHDRAWAL_MS_MAX: u64 = 7 * 24 * 3_600_000;

/// Publishes a value for an open order, unless a manager has already done so.
pub(super) async fn publish(node: &LocalNode, order: &Order, value: String) -> Result<TxtRecord, Stop> {
    let views = node.views();
    let records = &views.certificates;
    if let Some(published) = of_order(records, order).find(|record| record.value == value && record.is_published) {
        return Ok(published.clone());
    }

    let mut record = locate(records, order, value).await.ok_or_else(|| refused("the DNS zone was removed"))?;
    node.apply(CertificateCommand::WriteTxtRecord(Box::new(record.clone()))).await?;
    change(node, Change::Add, &record).await?;

    record.is_published = true;
    record.at_ms = now_ms();
    node.apply(CertificateCommand::WriteTxtRecord(Box::new(record.clone()))).await?;
    tracing::info!(host = order.host, name = record.name, "published a TXT record");
    Ok(record)
}

/// Returns the records of an open order.
pub(super) fn of_order<'a>(records: &'a Certificates, order: &'a Order) -> impl Iterator<Item = &'a TxtRecord> {
    records.txt_records.iter().filter(|record| order.open.as_ref().is_some_and(|open| open.url == record.order_url))
}

/// Follows aliases to the last name that lies in a configured zone.
///
/// An alias that leads elsewhere usually comes from a wildcard CNAME record, which the new record overrides.
async fn locate(records: &Certificates, order: &Order, value: String) -> Option<TxtRecord> {
    let resolver = Resolver::new(records.zone_of(&order.host)?.provider()?.resolver);
    let mut names = vec![format!("_acme-challenge.{}", order.host.trim_start_matches("*."))];
    while names.len() <= ALIASES_MAX
        && let Some(target) = resolver.alias(names.last()?).await
    {
        names.push(target);
    }

    let name = names.into_iter().rfind(|name| records.zone_of(name).is_some_and(|zone| zone.provider().is_some()))?;
    let zone = records.zone_of(&name)?;
    Some(TxtRecord {
        name,
        value,
        zone: zone.name.clone(),
        provider: zone.provider()?.clone(),
        host: order.host.clone(),
        order_url: order.open.as_ref()?.url.clone(),
        order_sequence: order.write.sequence,
        directory: order.directory.clone(),
        is_published: false,
        at_ms: now_ms(),
    })
}

/// Returns when the CA may be asked, or with [`Stop::Waiting`].
///
/// A firewall or an internal view of the zone can hide the record from this node, so the wait ends after a timeout.
pub(super) async fn wait_until_visible(record: &TxtRecord) -> Result<(), Stop> {
    let polling = async {
        loop {
            let age_ms = now_ms().abs_diff(record.at_ms);
            if age_ms >= record.provider.propagation_ms || age_ms >= SPREAD_MS_MIN && is_visible(record).await {
                break;
            }
            sleep(POLL).await;
        }
    };
    timeout(WAIT_MAX, polling).await.map_err(|_| Stop::Waiting)
}

/// Asks the zone's name servers directly, because a resolver would cache that the record is missing.
async fn is_visible(record: &TxtRecord) -> bool {
    let resolver = Resolver::new(record.provider.resolver);
    let servers = resolver.name_servers(&record.zone).await;

    let checks: Vec<_> =
        servers.iter().take(NAME_SERVERS_MAX).map(|server| serves(&resolver, server, record)).collect();
    !servers.is_empty() && !join_all(checks).await.contains(&false)
}

async fn serves(resolver: &Resolver, server: &str, record: &TxtRecord) -> bool {
    for address in resolver.addresses(server).await {
        if let Some(has_record) = Resolver::new(Some(address)).has_text(&record.name, &record.value).await {
            return has_record;
        }
    }
    false
}

/// Returns the likely reason why the CA did not find the record of an order.
pub(super) async fn diagnose(records: &Certificates, order: &Order) -> Option<String> {
    let record = of_order(records, order).next()?;
    let TxtRecord { name, zone, .. } = record;
    if is_visible(record).await {
        return None;
    }

    Some(match Resolver::new(record.provider.resolver).alias(name).await {
        Some(target) => format!("{name} is an alias of {target}: add that name's zone with `shoal cert dns add`"),
        None => format!(
            "the TXT record {name} did not appear on all name servers of {zone}: check that the provider hosts this \
             zone, or run `shoal cert dns add` with a longer --propagation-timeout"
        ),
    })
}

pub(super) async fn withdraw(node: &LocalNode, record: &TxtRecord) -> Result<(), Stop> {
    match change(node, Change::Remove, record).await {
        Ok(()) => tracing::info!(host = record.host, name = record.name, "removed a TXT record"),
        Err(error) if now_ms().saturating_sub(record.at_ms) < WITHDRAWAL_MS_MAX => return Err(error),
        Err(error) => tracing::warn!(name = record.name, %error, "gave up on a TXT record: remove it yourself"),
    }
    Ok(node.apply(CertificateCommand::RemoveTxtRecord(Box::new(record.clone()))).await?)
}

async fn change(node: &LocalNode, change: Change, record: &TxtRecord) -> Result<(), Stop> {
    // The zone may have newer credentials than the record.
    let views = node.views();
    let current = views.certificates.zones.get(&record.zone).and_then(|zone| zone.provider());
    let DnsProvider { name, secret, .. } =
        current.filter(|it| it.name == record.provider.name).unwrap_or(&record.provider);

    // Some providers read and rewrite all values of a name, so concurrent changes would lose a value.
    let _turn = node.dns_turn.lock().await;
    let result = match Provider::parse(name, &node.secret(secret)?.0) {
        Ok(provider) => provider.apply(change, record).await,
        Err(error) => Err(error),
    };

    let own = views.member(&node.own).map_or("a manager", |member| member.meta.name.as_str());
    result.map_err(|error| temporary(format!("{own} cannot update the DNS zone {}: {error}", record.zone)))
}
