//! Creates the cluster's account at a CA, updates its contact, and replaces its key after a manager was revoked.

use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use instant_acme::{Account, AccountBuilder, Error, ExternalAccountKey, Key, NewAccount};
use rustls::pki_types::PrivatePkcs8KeyDer;
use shoal_api::timestamp::now_ms;
use shoal_cluster::CertificateCommand;
use shoal_cluster::intent::model::certificates::{AcmeAccount, AcmeSettings, ExternalAccount, Registration};
use shoal_cluster::signer::vault::Plain;
use tokio::time::sleep;

use super::LocalNode;
use super::client::{Client, URL_BYTES_MAX};
use super::stop::{Stop, has_type, is_temporary, refused, temporary};

/// The time in which a key that another manager has just registered reaches this node.
const KEY_ARRIVAL: Duration = Duration::from_secs(2);

/// Manages the account at the CA of `settings`.
pub(super) struct Accounts<'a> {
    pub(super) node: &'a LocalNode,
    pub(super) client: &'a Client,
    pub(super) settings: &'a AcmeSettings,
}

impl Accounts<'_> {
    /// Returns an account whose key no revoked manager knows. Creates an account if the CA has none.
    pub(super) async fn open(&self) -> Result<Account, Stop> {
        let _turn = self.node.account_turn.lock().await;
        match self.refresh().await? {
            Some(account) => Ok(account),
            None => self.create().await,
        }
    }

    /// Updates the key and the contact of an existing account.
    pub(super) async fn update(&self) -> Result<(), Stop> {
        let _turn = self.node.account_turn.lock().await;
        let Some(AcmeAccount { thumbprint, .. }) = self.stored() else { return Ok(()) };

        if self.refresh().await?.is_none() {
            let directory = self.settings.directory.clone();
            self.node.apply(CertificateCommand::RemoveAccount { directory, thumbprint }).await?;
        }
        Ok(())
    }

    /// Returns a handle for requests that the CA answers without checking the account.
    pub(super) async fn anonymous(&self) -> Result<Account, Stop> {
        let (_, key) = Key::generate_pkcs8()?;
        Ok(self.builder().from_parts(String::new(), key, self.settings.directory.clone()).await?)
    }

    /// Returns `None` if the cluster has no key that the CA accepts.
    async fn refresh(&self) -> Result<Option<Account>, Stop> {
        let views = self.node.views();
        // A node that was demoted during an attempt would register a key that it cannot store.
        if !views.is_manager(&self.node.own) {
            return Err(temporary("this node is no longer a manager"));
        }

        let revocations = views.revoked.len();
        let Some(stored) = self.stored() else { return Ok(None) };
        let mut key =
            self.node.unwrap(&views, &stored.key).ok_or_else(|| temporary("cannot decrypt the account key"))?;

        let Some(mut account) = self.find(&stored, &key).await? else {
            return self.check_unchanged(&stored).await.map(|()| None);
        };
        let mut registration = self.registration(&account)?;
        registration.email = stored.registration.as_ref().and_then(|known| known.email.clone());
        registration.created_ms = stored.registration.as_ref().map_or(0, |known| known.created_ms);

        if stored.is_exposed(revocations) {
            let Some(replacement) = self.replace_key(&mut account, &stored, &key).await? else { return Ok(None) };
            key = replacement;
            self.store(&account, &key, revocations, &registration).await?;
            tracing::info!(account = account.id(), "replaced the key of the ACME account");
        }

        if registration.email != self.settings.email {
            account.update_contacts(self.contact().as_deref().as_slice()).await?;
            registration.email.clone_from(&self.settings.email);
        }

        // Another manager may have replaced the key in the meantime.
        if let Some(latest) = self.stored()
            && latest.thumbprint == account.key_thumbprint()
            && latest.registration.as_ref() != Some(&registration)
        {
            self.store(&account, &key, latest.revocations as usize, &registration).await?;
        }
        Ok(Some(account))
    }

    /// Looks up the account of a key (RFC 8555, section 7.3.1). Returns `None` if it is unknown or deactivated.
    async fn find(&self, stored: &AcmeAccount, key: &Plain) -> Result<Option<Account>, Stop> {
        let directory = &self.settings.directory;
        let der = PrivatePkcs8KeyDer::from(key.0.clone());
        let pair = (Key::from_pkcs8_der(der.clone_key())?, der.clone_key().into());

        match self.builder().from_key(pair, directory.clone()).await {
            Ok((account, _)) => Ok(Some(account)),
            Err(Error::Api(problem))
                if has_type(&problem, "accountDoesNotExist") || has_type(&problem, "unauthorized") =>
            {
                Ok(None)
            }
            // A CA may demand a binding even for a lookup.
            Err(Error::Api(problem)) if has_type(&problem, "externalAccountRequired") => match &stored.registration {
                Some(known) => Ok(Some(self.builder().from_parts(known.url.clone(), der, directory.clone()).await?)),
                None => Ok(None),
            },
            Err(error) => Err(error.into()),
        }
    }

    /// Changes the key (RFC 8555, section 7.3.5). If the CA cannot, deactivates the account and returns `None`.
    async fn replace_key(
        &self,
        account: &mut Account,
        stored: &AcmeAccount,
        key: &Plain,
    ) -> Result<Option<Plain>, Stop> {
        match account.update_key().await {
            Ok(credentials) => return Ok(Some(Plain(credentials.private_key().secret_pkcs8_der().to_vec()))),
            Err(Error::Api(problem)) if !is_temporary(&problem) => {}
            Err(_) if !self.client.offers_key_change() => {}
            Err(error) => return Err(error.into()),
        }
        self.check_unchanged(stored).await?;

        // The library ignores the response to a deactivation.
        account.clone().deactivate().await?;
        if self.find(stored, key).await?.is_some() {
            tracing::error!(
                account = account.id(),
                "a former manager can still use this ACME account: ask the CA to close it"
            );
        } else {
            tracing::warn!(
                account = account.id(),
                "deactivated the ACME account, because the CA cannot change its key"
            );
        }
        Ok(None)
    }

    /// The CA also rejects a key that another manager has just replaced. The account must not be given up then.
    async fn check_unchanged(&self, stored: &AcmeAccount) -> Result<(), Stop> {
        sleep(KEY_ARRIVAL).await;
        if self.stored().is_some_and(|latest| latest.thumbprint != stored.thumbprint) {
            return Err(temporary("another manager has just replaced the account key"));
        }
        Ok(())
    }

    async fn create(&self) -> Result<Account, Stop> {
        let revocations = self.node.views().revoked.len();
        let binding = self.settings.external_account.as_ref().map(|external| self.binding(external)).transpose()?;
        let contact = self.contact();
        let contacts = Vec::from_iter(contact.as_deref());

        let request = NewAccount { contact: &contacts, terms_of_service_agreed: true, only_return_existing: false };
        let (account, credentials) =
            self.builder().create(&request, self.settings.directory.clone(), binding.as_ref()).await?;

        let key = Plain(credentials.private_key().secret_pkcs8_der().to_vec());
        self.store(&account, &key, revocations, &self.registration(&account)?).await?;
        tracing::info!(account = account.id(), "created an ACME account");
        Ok(account)
    }

    fn binding(&self, external: &ExternalAccount) -> Result<ExternalAccountKey, Stop> {
        let key = parse_mac_key(&self.node.secret(&external.secret)?.0);
        let key = key.ok_or_else(|| refused(format!("secret {} is not a MAC key in base64", external.secret)))?;
        Ok(ExternalAccountKey::new(external.key_id.clone(), &key))
    }

    async fn store(
        &self,
        account: &Account,
        key: &Plain,
        revocations: usize,
        registration: &Registration,
    ) -> Result<(), Stop> {
        let command = CertificateCommand::StoreAccount {
            thumbprint: account.key_thumbprint().to_owned(),
            key: key.clone(),
            revocations: revocations as u64,
            registration: Box::new(registration.clone()),
        };
        Ok(self.node.apply(command).await?)
    }

    fn registration(&self, account: &Account) -> Result<Registration, Stop> {
        if account.id().len() > URL_BYTES_MAX {
            return Err(refused("the URL of the account is too long"));
        }

        let AcmeSettings { directory, trusted_pem, email, .. } = self.settings.clone();
        Ok(Registration { directory, trusted_pem, url: account.id().to_owned(), email, created_ms: now_ms() })
    }

    fn stored(&self) -> Option<AcmeAccount> {
        self.node.views().certificates.account_at(&self.settings.directory).cloned()
    }

    fn contact(&self) -> Option<String> {
        self.settings.email.as_ref().map(|email| format!("mailto:{email}"))
    }

    fn builder(&self) -> AccountBuilder {
        Account::builder_with_http(Box::new(self.client.clone()))
    }
}

/// Decodes the key for external account binding. Both alphabets of base64 are accepted, with or without padding.
pub fn parse_mac_key(secret: &[u8]) -> Option<Vec<u8>> {
    let text = str::from_utf8(secret).ok()?.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
    BASE64_URL_SAFE_NO_PAD.decode(text).ok().filter(|key| !key.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mac_keys() {
        for valid in ["-_8", "+/8=\n"] {
            assert_eq!(parse_mac_key(valid.as_bytes()), Some(vec![0xfb, 0xff]));
        }
        for invalid in ["\n", "not a key"] {
            assert_eq!(parse_mac_key(invalid.as_bytes()), None);
        }
    }
}
