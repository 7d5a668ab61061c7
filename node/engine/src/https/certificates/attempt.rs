//! Runs one attempt to get a certificate: opens an order or resumes the open order, and finishes it.
//!
//! Each step is written to intent before it is taken. Any manager can therefore continue after any step, and the CA
//! issues only one certificate, because an order can be finalized only once.

use std::time::Duration;

use instant_acme::{
    Account, AuthorizationStatus, ChallengeStatus, ChallengeType, Identifier, Key, NewOrder, OrderStatus, Problem,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use shoal_api::escape::short_line;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_cluster::intent::model::certificates::{AcmeAccount, AcmeSettings, Challenge, OpenOrder, Order, Source};
use shoal_cluster::plan::certificates::{ATTEMPT_MS_MAX, Failure, FailureKind};
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{CertificateCommand, CommandError, ObjectId};
use shoal_sys::error_chain::chain;
use shoal_sys::random::random;
use tokio::time::{sleep, timeout};

use super::bundle::Bundle;
use super::client::Client;
use super::{LocalNode, probe, with_schedule};
use crate::driver::commands::ApplyError;

const POLL_FIRST: Duration = Duration::from_millis(500);
const POLL_MAX: Duration = Duration::from_secs(5);
/// A longer pause that the CA asks for ends the attempt. The order stays open.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
const MESSAGE_BYTES_MAX: usize = 600;
const URL_BYTES_MAX: usize = 2_048;

/// The reason why an attempt ends without a certificate.
enum Stop {
    Failed(FailureKind, String),
    /// Another manager has taken over, or this node cannot write. Nothing more is recorded.
    Interrupted(ApplyError),
}

pub(super) struct Attempt {
    pub(super) node: LocalNode,
    pub(super) settings: AcmeSettings,
    pub(super) account: AcmeAccount,
    pub(super) record: Order,
}

impl Attempt {
    pub(super) async fn run(mut self) {
        let host = self.record.host.clone();
        if let Err(error) = self.run_and_record().await {
            tracing::debug!(host, %error, "stopped ordering a certificate");
        }
    }

    async fn run_and_record(&mut self) -> Result<(), ApplyError> {
        with_schedule(&self.node.views(), |schedule| schedule.begin(&mut self.record, &self.account.thumbprint));
        self.write(None).await?;

        let mut retry_after_ms = None;
        let result = match Client::new(&self.settings).await {
            Ok(client) => {
                let result = timeout(Duration::from_millis(ATTEMPT_MS_MAX), self.order(&client)).await;
                retry_after_ms = client.retry_after_ms();
                result.unwrap_or_else(|_| Err(temporary("the CA did not finish the order in time")))
            }
            Err(reason) => Err(temporary(format!("cannot create a client for the CA: {reason}"))),
        };

        match result {
            Ok(()) => self.record.succeeded(),
            Err(Stop::Interrupted(error)) => return Err(error),
            Err(Stop::Failed(kind, message)) => {
                let message = short_line(&message, MESSAGE_BYTES_MAX);
                tracing::warn!(host = self.record.host, error = message, "cannot get a certificate");

                let is_validation = kind == FailureKind::Validation;
                let failure = Failure { kind, message, retry_after_ms: retry_after_ms.filter(|_| !is_validation) };
                let views = self.node.views();
                let diagnosis = if is_validation { probe::diagnose(&views, &self.record.host).await } else { None };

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

    async fn order(&mut self, client: &Client) -> Result<(), Stop> {
        let account = self.register(client).await.inspect_err(|_| self.record.not_ordered())?;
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
                OrderStatus::Valid => return self.store(&mut order, &key).await,
                OrderStatus::Invalid => return Err(self.invalid(&mut order).await),
            }

            let asked = Duration::from_millis(client.retry_after_ms().unwrap_or(0).saturating_sub(now_ms()));
            if asked > RETRY_AFTER_MAX {
                return Err(temporary("the CA is still processing the order"));
            }
            sleep(pause.max(asked)).await;
            pause = (pause + POLL_FIRST).min(POLL_MAX);
            order.refresh().await?;
        }
    }

    /// Registers the account's key. A CA that already knows the key returns the existing account.
    async fn register(&self, client: &Client) -> Result<Account, Stop> {
        let key = self.node.unwrap(&self.node.views(), &self.account.key);
        let key = PrivatePkcs8KeyDer::from(key.ok_or_else(|| temporary("cannot decrypt the account key"))?.0);
        let key = (Key::from_pkcs8_der(key.clone_key())?, key.into());

        let builder = Account::builder_with_http(Box::new(client.clone()));
        let (account, _) = builder.create_from_key(key, self.settings.directory.clone()).await?;
        if let Some(email) = &self.settings.email {
            account.update_contacts(&[&format!("mailto:{email}")]).await?;
        }
        Ok(account)
    }

    async fn open(&mut self, account: &Account) -> Result<instant_acme::Order, Stop> {
        let host = self.record.host.clone();
        let mut order = account.new_order(&NewOrder::new(&[Identifier::Dns(host.clone())])).await?;
        if order.url().len() > URL_BYTES_MAX {
            return Err(refused("the URL of the CA's order is too long"));
        }

        let alpn_digest = self.choose_challenge(&mut order).await?;
        let key = KeyPair::generate().map_err(|error| temporary(format!("cannot generate a key: {error}")))?;
        let thumbprint = self.account.thumbprint.clone();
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
        self.record.challenge = offered.ok_or_else(|| refused("the CA offers neither HTTP-01 nor TLS-ALPN-01"))?;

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

    /// Asks the CA to validate the challenge, unless it is already doing so.
    async fn start_validation(&self, order: &mut instant_acme::Order) -> Result<(), Stop> {
        let mut authorizations = order.authorizations();
        let Some(mut authorization) = authorizations.next().await.transpose()? else { return Ok(()) };
        let Some(mut challenge) = authorization.challenge(acme_type(self.record.challenge)) else { return Ok(()) };

        if challenge.status == ChallengeStatus::Pending {
            probe::wait_for_nodes(&self.node.views(), &self.record.host, self.record.challenge).await;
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

        with_schedule(&self.node.views(), |schedule| schedule.finalize(&mut self.record));
        self.write(None).await?;
        match order.finalize_csr(request.der()).await {
            // Another manager was faster. It used the same key, so its certificate is just as good.
            Err(instant_acme::Error::Api(problem)) if has_type(&problem, "orderNotReady") => Ok(()),
            result => Ok(result?),
        }
    }

    async fn store(&mut self, order: &mut instant_acme::Order, key: &KeyPair) -> Result<(), Stop> {
        let chain = order.certificate().await?.ok_or_else(|| temporary("the CA has not sent the certificate"))?;
        let pem = format!("{}\n{chain}", key.serialize_pem()).into_bytes();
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
            (Some(reason), _) => {
                let message = format!("the {} challenge failed: {reason}", self.record.challenge.word());
                Stop::Failed(FailureKind::Validation, message)
            }
            (None, reason) => {
                refused(format!("the CA refused the order: {}", reason.as_deref().unwrap_or("it expired")))
            }
        }
    }
}

impl From<instant_acme::Error> for Stop {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) if has_type(&problem, "rateLimited") => {
                temporary(format!("the CA refused the request because of a rate limit: {}", detail(&problem)))
            }
            instant_acme::Error::Api(problem) if is_temporary(&problem) => {
                temporary(format!("the CA has a temporary problem: {}", detail(&problem)))
            }
            instant_acme::Error::Api(problem) => refused(format!("the CA refused the request: {}", detail(&problem))),
            instant_acme::Error::Json(error) => temporary(format!("the server's response is not valid ACME: {error}")),
            other => temporary(format!("cannot reach the CA: {}", chain(&other))),
        }
    }
}

impl From<ApplyError> for Stop {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Refused(full @ CommandError::NoRoom { .. }) => temporary(full.to_string()),
            other => Self::Interrupted(other),
        }
    }
}

fn temporary(message: impl Into<String>) -> Stop {
    Stop::Failed(FailureKind::Temporary, message.into())
}

fn refused(message: impl Into<String>) -> Stop {
    Stop::Failed(FailureKind::Refused, message.into())
}

fn acme_type(challenge: Challenge) -> ChallengeType {
    match challenge {
        Challenge::Http => ChallengeType::Http01,
        Challenge::TlsAlpn => ChallengeType::TlsAlpn01,
    }
}

fn has_type(problem: &Problem, name: &str) -> bool {
    problem.r#type.as_deref().and_then(|urn| urn.strip_prefix("urn:ietf:params:acme:error:")) == Some(name)
}

fn is_temporary(problem: &Problem) -> bool {
    ["badNonce", "rateLimited", "serverInternal"].iter().any(|name| has_type(problem, name))
        || problem.status.is_some_and(|status| status == 429 || status >= 500)
}

fn detail(problem: &Problem) -> String {
    let details = problem.detail.iter().chain(problem.subproblems.iter().filter_map(|it| it.detail.as_ref()));
    let details: Vec<&str> = details.map(String::as_str).collect();
    if details.is_empty() { problem.r#type.clone().unwrap_or_default() } else { details.join("; ") }
}
