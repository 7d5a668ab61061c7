//! Runs one attempt to get a certificate: opens an order or resumes the open order, and finishes it.
//!
//! Each step is written to intent before it is taken. Any manager can therefore continue after any step, and the CA
//! issues only one certificate, because an order can be finalized only once.

use std::time::Duration;

use instant_acme::{Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, NewOrder, OrderStatus};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use shoal_api::escape::short_line;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::certificates::zones::INTERNAL_DIRECTORY;
use shoal_cluster::intent::model::certificates::{AcmeSettings, Challenge, OpenOrder, Order, Source};
use shoal_cluster::plan::certificates::{ATTEMPT_MS_MAX, Failure, FailureKind};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, ObjectId};
use shoal_sys::random::random;
use tokio::time::{sleep, timeout};

use super::account::Accounts;
use super::bundle::Bundle;
use super::client::{Client, URL_BYTES_MAX};
use super::stop::{MESSAGE_BYTES_MAX, Stop, detail, has_type, is_temporary, refused, temporary};
use super::{LocalNode, internal, probe, renewal, txt, usable_account, with_schedule};
use crate::driver::commands::ApplyError;

const POLL_FIRST: Duration = Duration::from_millis(500);
const POLL_MAX: Duration = Duration::from_secs(5);
/// A longer pause that the CA asks for ends the attempt. The order stays open.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

pub(super) struct Attempt {
    node: LocalNode,
    settings: AcmeSettings,
    record: Order,
    /// The last error of a validation that the CA is still retrying (RFC 8555, section 8.2).
    validation_error: Option<String>,
}

impl Attempt {
    pub(super) fn new(node: LocalNode, settings: AcmeSettings, record: Order) -> Self {
        Self { node, settings, record, validation_error: None }
    }

    pub(super) async fn run(mut self) {
        let host = self.record.host.clone();
        if let Err(error) = self.run_and_record().await {
            tracing::debug!(host, %error, "stopped ordering a certificate");
        }
    }

    /// Gets a certificate from the internal CA without writing the order, because that CA has no limits to count and
    /// no steps to resume. A failure is repeated as an ordinary attempt, which records the error and its back-off.
    pub(super) async fn run_unrecorded(self) {
        if self.issue_internally().await.is_err() {
            self.run().await;
        }
    }

    async fn run_and_record(&mut self) -> Result<(), ApplyError> {
        let views = self.node.views();
        let thumbprint = usable_account(&views).map_or("", |account| &account.thumbprint);
        with_schedule(&views, |schedule| schedule.begin(&mut self.record, thumbprint));
        self.write(None).await?;

        let mut retry_after_ms = None;
        let result = if self.record.directory.starts_with(INTERNAL_DIRECTORY) {
            self.issue_internally().await
        } else {
            match Client::new(&self.settings).await {
                Ok(client) => {
                    let result = timeout(Duration::from_millis(ATTEMPT_MS_MAX), self.order(&client)).await;
                    retry_after_ms = client.retry_after_ms();
                    result.unwrap_or_else(|_| Err(self.unfinished("the order was not finished in time")))
                }
                Err(stop) => Err(stop),
            }
        };

        match result {
            Ok(()) => self.record.succeeded(),
            Err(Stop::Waiting) => with_schedule(&views, |schedule| schedule.wait(&mut self.record)),
            Err(Stop::Interrupted(error)) => return Err(error),
            Err(Stop::Failed(kind, message)) => {
                let message = short_line(&message, MESSAGE_BYTES_MAX);
                tracing::warn!(host = self.record.host, error = message, "cannot get a certificate");

                let views = self.node.views();
                let mut diagnosis = None;
                if kind == FailureKind::Validation {
                    retry_after_ms = None;
                    diagnosis = match self.record.challenge {
                        Challenge::Dns => txt::diagnose(&views.certificates, &self.record).await,
                        Challenge::Http | Challenge::TlsAlpn => probe::diagnose(&views, &self.record.host).await,
                    };
                }

                let failure = Failure { kind, message, retry_after_ms };
                with_schedule(&views, |schedule| schedule.fail(&mut self.record, failure));
                self.record.diagnosis = diagnosis;
            }
        }
        self.write(None).await
    }

    async fn write(&mut self, key: Option<Plain>) -> Result<(), ApplyError> {
        self.node.apply(CertificateCommand::WriteOrder { order: Box::new(self.record.clone()), key }).await?;
        self.record.write.sequence += 1;
        self.record.write.author = self.node.own;
        Ok(())
    }

    async fn issue_internally(&self) -> Result<(), Stop> {
        let views = self.node.views();
        let root = views.certificates.root().filter(|root| root.directory() == self.record.directory);
        let root = root.ok_or_else(|| temporary("the root of the internal CA has changed"))?;
        let key =
            self.node.unwrap(&views, &root.key).ok_or_else(|| temporary("cannot decrypt the internal CA's key"))?;

        let until_ms = with_schedule(&views, |schedule| schedule.provisional_until_ms(&self.record.host));
        let pem = internal::issue(&root.certificate_pem, &key, &self.record.host, until_ms);
        self.store(pem.map_err(|error| refused(format!("the internal CA cannot sign: {error}")))?).await
    }

    async fn order(&mut self, client: &Client) -> Result<(), Stop> {
        let account = Accounts { node: &self.node, client, settings: &self.settings }.open().await;
        let account = account.inspect_err(|_| self.record.not_ordered())?;
        self.record.open.take_if(|open| open.thumbprint != account.key_thumbprint());

        let mut order = match &self.record.open {
            Some(open) => {
                tracing::info!(host = self.record.host, "resuming the order of a certificate");
                account.order(open.url.clone()).await?
            }
            None => self.open(&account).await?,
        };
        let key = self.private_key()?;

        let mut pause = POLL_FIRST;
        loop {
            match order.state().status {
                OrderStatus::Pending => self.start_validation(&mut order).await?,
                OrderStatus::Ready => self.finalize(&mut order, &key).await?,
                OrderStatus::Processing => {}
                OrderStatus::Valid => return self.download(&mut order, &key).await,
                OrderStatus::Invalid => return Err(self.invalid(&mut order).await),
            }

            let asked = Duration::from_millis(client.retry_after_ms().unwrap_or(0).saturating_sub(now_ms()));
            if asked > RETRY_AFTER_MAX {
                return Err(self.unfinished("the CA is still processing the order"));
            }
            sleep(pause.max(asked)).await;
            pause = (pause + POLL_FIRST).min(POLL_MAX);
            order.refresh().await?;
        }
    }

    fn unfinished(&self, message: &str) -> Stop {
        self.validation_error.as_ref().map_or_else(|| temporary(message), |reason| self.failed_validation(reason))
    }

    fn failed_validation(&self, reason: &str) -> Stop {
        Stop::Failed(
            FailureKind::Validation,
            format!("the {} challenge failed: {reason}", self.record.challenge.word()),
        )
    }

    /// Names the certificate that the order replaces, which can exempt it from rate limits (RFC 9773, section 5).
    async fn new_order(&self, account: &Account) -> Result<instant_acme::Order, Stop> {
        let identifiers = [Identifier::Dns(self.record.host.clone())];
        if let Some(replaced) = self.record.replaces.and_then(|contents| renewal::identifier(&self.node, &contents)) {
            match account.new_order(&NewOrder::new(&identifiers).replaces(replaced)).await {
                Ok(order) => return Ok(order),
                Err(instant_acme::Error::Api(problem)) if has_type(&problem, "rateLimited") => {
                    return Err(instant_acme::Error::Api(problem).into());
                }
                // The CA may lack the extension, or the certificate may belong to an earlier account or order.
                Err(error) => tracing::debug!(host = self.record.host, ?error, "cannot order a replacement"),
            }
        }
        Ok(account.new_order(&NewOrder::new(&identifiers)).await?)
    }

    async fn open(&mut self, account: &Account) -> Result<instant_acme::Order, Stop> {
        let host = self.record.host.clone();
        let mut order = self.new_order(account).await?;
        if order.url().len() > URL_BYTES_MAX {
            return Err(refused("the URL of the CA's order is too long"));
        }

        let alpn_digest = self.choose_challenge(&mut order).await?;
        let key = KeyPair::generate().map_err(|error| temporary(format!("cannot generate a key: {error}")))?;
        let thumbprint = account.key_thumbprint().to_owned();
        let open = OpenOrder { url: order.url().to_owned(), thumbprint, alpn_digest, is_counted: false };

        self.record.opened(open, now_ms());
        self.write(Some(Plain(key.serialize_pem().into_bytes()))).await?;
        tracing::info!(host, challenge = self.record.challenge.word(), "ordered a certificate");
        Ok(order)
    }

    /// Switches to the other challenge if the CA does not offer the wanted one. Returns the digest for TLS-ALPN-01.
    async fn choose_challenge(&mut self, order: &mut instant_acme::Order) -> Result<Option<[u8; 32]>, Stop> {
        let mut authorizations = order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(None) };
        if authorization.status != AuthorizationStatus::Pending {
            return Ok(None);
        }

        let is_offered = |kind: &Challenge| authorization.challenges.iter().any(|it| it.r#type == acme_type(*kind));
        let offered = [self.record.challenge, self.record.challenge.other()].into_iter().find(is_offered);
        self.record.challenge = offered.ok_or_else(|| match self.record.challenge {
            Challenge::Dns => refused("the CA does not offer DNS-01"),
            _ => refused("the CA offers neither HTTP-01 nor TLS-ALPN-01: set up DNS-01 with `shoal cert dns add`"),
        })?;

        let alpn = authorization.challenge(ChallengeType::TlsAlpn01);
        let alpn = alpn.filter(|_| self.record.challenge == Challenge::TlsAlpn);
        Ok(alpn.and_then(|challenge| challenge.key_authorization().digest().as_ref().try_into().ok()))
    }

    /// Reads the key from the record, so that the first manager and a successor use the same key.
    fn private_key(&self) -> Result<KeyPair, Stop> {
        let views = self.node.views();
        let record = views.certificates.order(&self.record.directory, &self.record.host);
        let wrapped = record.and_then(|record| record.key.as_ref()).ok_or_else(|| refused("the order has no key"))?;

        let pem = self.node.unwrap(&views, wrapped).ok_or_else(|| temporary("cannot decrypt the order's key"))?;
        KeyPair::from_pem(&String::from_utf8_lossy(&pem.0)).map_err(|_| refused("the order's key is damaged"))
    }

    /// Asks the CA to validate each pending authorization, unless it is already doing so.
    async fn start_validation(&mut self, order: &mut instant_acme::Order) -> Result<(), Stop> {
        let mut authorizations = order.authorizations();
        while let Some(mut authorization) = authorizations.next().await.transpose()? {
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let Some(mut challenge) = authorization.challenge(acme_type(self.record.challenge)) else { continue };
            self.validation_error = challenge.error.as_ref().map(detail);
            if challenge.status != ChallengeStatus::Pending {
                continue;
            }

            if self.record.challenge == Challenge::Dns {
                let record = txt::publish(&self.node, &self.record, challenge.key_authorization().dns_value()).await?;
                txt::wait_until_visible(&record).await?;
            } else {
                probe::wait_for_nodes(&self.node.views(), &self.record.host, self.record.challenge).await;
            }

            match challenge.set_ready().await {
                // The CA may already have the result, or a request from the previous manager. The order shows both.
                Err(instant_acme::Error::Api(problem)) if !is_temporary(&problem) => {
                    tracing::debug!(host = self.record.host, %problem, "the CA did not start a validation");
                }
                result => result?,
            }
        }
        Ok(())
    }

    async fn finalize(&mut self, order: &mut instant_acme::Order, key: &KeyPair) -> Result<(), Stop> {
        let request = CertificateParams::new([self.record.host.clone()]).and_then(|mut parameters| {
            parameters.distinguished_name = DistinguishedName::new();
            parameters.serialize_request(key)
        });
        let request = request.map_err(|error| refused(format!("cannot create a signing request: {error}")))?;

        self.validation_error = None;
        with_schedule(&self.node.views(), |schedule| schedule.finalize(&mut self.record));
        self.write(None).await?;
        match order.finalize_csr(request.der()).await {
            // Another manager was faster. It used the same key, so its certificate is just as good.
            Err(instant_acme::Error::Api(problem)) if has_type(&problem, "orderNotReady") => Ok(()),
            result => Ok(result?),
        }
    }

    async fn download(&self, order: &mut instant_acme::Order, key: &KeyPair) -> Result<(), Stop> {
        let chain = order.certificate().await?.ok_or_else(|| temporary("the CA has not sent the certificate"))?;
        self.store(format!("{}\n{chain}", key.serialize_pem())).await
    }

    /// Stores a private key and its chain.
    async fn store(&self, pem: String) -> Result<(), Stop> {
        let pem = pem.into_bytes();
        let bundle = Bundle::parse(&pem).map_err(|reason| refused(format!("invalid chain from CA: {reason}")))?;

        let Order { host, directory, challenge, .. } = self.record.clone();
        let source = Source::Acme { host: host.clone(), directory, challenge, received_ms: now_ms() };
        let certificate = bundle.describe(source, ObjectId(random()));
        if !certificate.covers(&host) {
            return Err(refused("the CA sent a certificate for another name"));
        }

        let until = rfc3339(certificate.until_ms);
        self.node.apply(CertificateCommand::Store { certificate: Box::new(certificate), pem: Plain(pem) }).await?;
        tracing::info!(host, until, "received a certificate");
        Ok(())
    }

    /// Finds the CA's reason for an invalid order.
    async fn invalid(&self, order: &mut instant_acme::Order) -> Stop {
        let of_order = order.state().error.as_ref().map(detail);
        let mut authorizations = order.authorizations();
        let authorization = authorizations.next().await.and_then(Result::ok);
        let of_challenge =
            authorization.and_then(|it| it.challenges.iter().find_map(|it| it.error.as_ref().map(detail)));

        match (of_challenge, of_order) {
            (Some(reason), _) => self.failed_validation(&reason),
            (None, reason) => {
                refused(format!("the CA refused the order: {}", reason.as_deref().unwrap_or("it expired")))
            }
        }
    }
}

fn acme_type(challenge: Challenge) -> ChallengeType {
    match challenge {
        Challenge::Http => ChallengeType::Http01,
        Challenge::TlsAlpn => ChallengeType::TlsAlpn01,
        Challenge::Dns => ChallengeType::Dns01,
    }
}
