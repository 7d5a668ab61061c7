//! The work between orders. A manager derives it from the records, so a successor finds what is left to do.

use std::time::Duration;

use shoal_cluster::intent::model::certificates::zones::TxtRecord;
use shoal_cluster::intent::model::certificates::{AcmeSettings, Order, Registration};
use shoal_cluster::plan::certificates::{Method, Schedule};
use shoal_cluster::{CertificateCommand, NodeId, ObjectId, Views};

use super::account::Accounts;
use super::client::Client;
use super::stop::Stop;
use super::{LocalNode, managers, probe, renewal, txt};

/// How often a problem with DNS or port 80 is checked again. The check does not contact the CA.
const RECHECK: Duration = Duration::from_secs(15);
const RETRY: Duration = Duration::from_mins(5);
const RENEWAL_RETRY: Duration = Duration::from_hours(1);
/// The managers take turns at updating accounts, because some may be unable to reach the CA.
const ACCOUNT_TURN_MS: u64 = 600_000;

pub(super) enum Maintenance {
    UpdateAccount(AcmeSettings),
    Withdraw(Box<TxtRecord>),
    Recheck(Box<Order>),
    Redate(Box<Order>),
    CheckRenewal { host: String, contents: ObjectId },
}

impl Maintenance {
    /// Lists the work of a manager, starting with the most urgent. `orders` has the order of each host.
    pub(super) fn find(views: &Views, schedule: Schedule<'_>, orders: &[Order], own: NodeId) -> Vec<Self> {
        let managers = managers(views);
        let mut found = Vec::new();

        let turn = (schedule.now_ms / ACCOUNT_TURN_MS) as usize % managers.len().max(1);
        if schedule.settings.is_enabled && managers.iter().nth(turn) == Some(&own) {
            found.extend(outdated_accounts(views, schedule.settings).into_iter().map(Self::UpdateAccount));
        }

        for record in views.certificates.txt_records.iter() {
            // A record can become obsolete by its age, so a wrong clock could withdraw a record that is in use.
            let may_withdraw = schedule.trusts_clock && schedule.is_obsolete(record);
            if may_withdraw && schedule.manager(&schedule.order(&record.host), &managers) == Some(own) {
                found.push(Self::Withdraw(Box::new(record.clone())));
            }
        }

        for order in orders.iter().filter(|order| schedule.manager(order, &managers) == Some(own)) {
            if schedule.trusts_clock && schedule.is_misdated(order) {
                found.push(Self::Redate(Box::new(order.clone())));
            }

            let method = schedule.method(&order.host);
            if order.is_running || method == Ok(Method::InternalCa) || schedule.next_attempt(order).is_none() {
                continue;
            }

            if order.diagnosis.is_some() && method == Ok(Method::Ports) {
                found.push(Self::Recheck(Box::new(order.clone())));
            }
            if let Some(certificate) = schedule.current(&order.host)
                && certificate.until_ms > schedule.now_ms
            {
                found.push(Self::CheckRenewal { host: order.host.clone(), contents: certificate.contents });
            }
        }
        found
    }

    /// Returns the host or the directory. Only one job runs for each subject.
    pub(super) fn subject(&self) -> &str {
        match self {
            Self::UpdateAccount(settings) => &settings.directory,
            Self::Withdraw(record) => &record.host,
            Self::Recheck(order) | Self::Redate(order) => &order.host,
            Self::CheckRenewal { host, .. } => host,
        }
    }

    /// Identifies the work, so that it is not repeated too soon.
    pub(super) fn id(&self) -> String {
        match self {
            Self::UpdateAccount(settings) => format!("account {} {:?}", settings.directory, settings.email),
            Self::Withdraw(record) => format!("withdraw {} {}", record.name, record.value),
            Self::Recheck(order) => format!("recheck {}", order.host),
            Self::Redate(order) => format!("redate {}", order.host),
            Self::CheckRenewal { contents, .. } => format!("renewal {contents}"),
        }
    }

    /// Does the work, and returns the time until it may be repeated.
    pub(super) async fn run(&self, node: &LocalNode) -> Duration {
        let (action, retry, result) = match self {
            Self::UpdateAccount(settings) => ("update the ACME account", RETRY, update_account(node, settings).await),
            Self::Withdraw(record) => {
                ("remove a TXT record", RETRY, txt::withdraw(node, record).await.map(|()| Duration::ZERO))
            }
            Self::Recheck(order) => ("check DNS and port 80", RECHECK, recheck(node, order.clone()).await),
            Self::Redate(order) => ("correct the times of an order", RECHECK, redate(node, order.clone()).await),
            Self::CheckRenewal { host, contents } => {
                ("get renewal information", RENEWAL_RETRY, renewal::check(node, host, *contents).await)
            }
        };

        result.unwrap_or_else(|error| {
            tracing::warn!(subject = self.subject(), %error, "cannot {action}");
            retry
        })
    }
}

/// Returns the settings for each account that needs a new key or contact, also at CAs that were used earlier.
pub(super) fn outdated_accounts(views: &Views, settings: &AcmeSettings) -> Vec<AcmeSettings> {
    let revocations = views.revoked.len();
    let mut outdated = Vec::new();

    if let Some(account) = views.certificates.account_at(&settings.directory) {
        let has_old_contact = account.registration.as_ref().is_some_and(|known| known.email != settings.email);
        if has_old_contact || account.is_exposed(revocations) {
            outdated.push(settings.clone());
        }
    }

    for account in views.certificates.accounts.iter().filter(|account| account.is_exposed(revocations)) {
        if let Some(Registration { directory, trusted_pem, email, .. }) = account.registration.clone()
            && directory != settings.directory
        {
            outdated.push(AcmeSettings { directory, trusted_pem, email, ..AcmeSettings::default() });
        }
    }
    outdated
}

async fn update_account(node: &LocalNode, settings: &AcmeSettings) -> Result<Duration, Stop> {
    let client = Client::new(settings).await?;
    Accounts { node, client: &client, settings }.update().await?;
    Ok(Duration::from_secs(1))
}

/// Stores an order whose times the schedule has corrected.
async fn redate(node: &LocalNode, order: Box<Order>) -> Result<Duration, Stop> {
    node.apply(CertificateCommand::WriteOrder { order, key: None }).await?;
    Ok(RECHECK)
}

/// Checks DNS and port 80 again. Only the end of the problem is written, because its description can vary.
async fn recheck(node: &LocalNode, mut order: Box<Order>) -> Result<Duration, Stop> {
    if probe::diagnose(&node.views(), &order.host).await.is_none() {
        order.diagnosed(None);
        node.apply(CertificateCommand::WriteOrder { order, key: None }).await?;
    }
    Ok(RECHECK)
}
