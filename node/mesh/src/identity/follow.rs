//! Keeps the identity in step with intent.
//!
//! The follower starts using a renewed certificate and saves it, erases keys that are no longer needed, and encrypts a
//! manager's keys while autolock is enabled.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use shoal_cluster::Views;
use shoal_cluster::intent::trust::credentials::Trust;
use shoal_cluster::membership::member::{Member, Role};
use shoal_cluster::signer::Signer;
use shoal_cluster::stored::format_1::needs_data_key;
use shoal_sys::file;
use tokio::sync::watch;

use super::files::{self, SecretFiles};
use super::locked::{self, UnlockKey};
use super::{Contacts, Identity, authority, tls};

/// The delay before a failed write is retried.
const RETRY: Duration = Duration::from_secs(10);
/// Maximum number of managers that are recorded for a locked node.
const MANAGERS_MAX: usize = 32;

/// Keeps an identity and its files up to date.
pub struct Follower {
    identity: Arc<Identity>,
    vault: Arc<dyn Signer>,
    folder: PathBuf,
    /// The secrets that are still needed.
    secrets: SecretFiles,
    /// The certificate that is on disk.
    leaf: CertificateDer<'static>,
    /// The secrets that were last written, with the unlock key and the list of managers if they were locked.
    written: Option<(SecretFiles, Option<(UnlockKey, Contacts)>)>,
}

impl Identity {
    /// Accepts the peers that have a certificate in `trust` or from one of its roots.
    pub fn trust(&self, trust: &Arc<Trust>) {
        self.credentials.trust(trust);
    }

    /// Updates the trusted peers and this node's TLS certificate from the views.
    pub fn follow(&self, views: &Views) {
        self.trust(&views.trust);
        self.credentials.accept_known(views);

        let Some((root, own)) = views.trust.root().zip(views.trust.certificate(&self.node_id())) else { return };
        let chain = [&own.leaf, &root.certificate].map(|der| CertificateDer::from(der.clone()));
        let is_own = || authority::node_id_of(&chain) == Some(self.node_id());
        if chain[0] != self.leaf()
            && own.root == root.id()
            && is_own()
            && tls::check_issuer(&chain[0], &chain[1]).is_ok()
        {
            self.credentials.set_chain(chain);
        }
    }
}

impl Follower {
    /// Creates the follower for the identity that is stored in `data`.
    pub fn new(data: &Path, identity: Arc<Identity>, vault: Arc<dyn Signer>) -> Result<Self, super::IdentityError> {
        let secrets = files::secret_files(&identity)?;
        let folder = files::folder(data);
        // Read the file: the certificate in use is newer if the node crashed between storing intent and writing it.
        let leaf = files::read_certificate(&folder.join("node.crt"))?;
        Ok(Self { identity, vault, folder, secrets, leaf, written: None })
    }

    /// Runs until the views channel closes.
    pub async fn run(mut self, mut views: watch::Receiver<Arc<Views>>) {
        let mut trust = None;
        loop {
            let current = Arc::clone(&views.borrow_and_update());
            let previous = trust.replace(Arc::clone(&current.trust));
            if previous.is_none_or(|previous| !Arc::ptr_eq(&previous, &current.trust)) {
                self.identity.follow(&current);
            } else {
                self.identity.credentials.accept_known(&current);
            }

            // Errors are expected after the node has left the cluster, because its identity directory is gone.
            let saved = self.save_leaf().and_then(|()| self.save_secrets(&current));
            if let Err(error) = saved
                && self.folder.exists()
            {
                tracing::warn!(folder = %self.folder.display(), %error, "cannot update the identity files");
                tokio::time::sleep(RETRY).await;
            } else if views.changed().await.is_err() {
                return;
            }
        }
    }

    /// Saves a renewed certificate. Its root is saved first, because the next start must be able to find the issuer.
    fn save_leaf(&mut self) -> io::Result<()> {
        let [leaf, root] = self.identity.credentials.chain();
        if leaf == self.leaf {
            return Ok(());
        }

        let path = self.folder.join("roots");
        let pem = authority::pem(&root);
        let known = match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
            known => known?,
        };
        if root != self.identity.ca && !known.contains(&pem) {
            file::replace(&path, (known + &pem).as_bytes(), file::PUBLIC_MODE)?;
        }

        file::replace(&self.folder.join("node.crt"), &leaf, file::PUBLIC_MODE)?;
        self.leaf = leaf;
        Ok(())
    }

    fn save_secrets(&mut self, views: &Views) -> io::Result<()> {
        let own = self.identity.node_id();
        // A node that has not settled yet may have incomplete intent.
        let Some(root) = views.trust.root().filter(|_| views.settled && !views.removed.contains_key(&own)) else {
            return Ok(());
        };

        let is_manager = views.is_manager(&own);
        if root.generation > 0 || !is_manager {
            self.secrets.retain(|name, _| name != "ca.key" && name != "tokens");
        }
        if self.secrets.contains_key("data.key") && views.trust.data_key().is_some() && !needs_data_key(views) {
            self.secrets.remove("data.key");
        }

        let lock = match views.trust.unlock().filter(|_| is_manager) {
            None => None,
            Some(keys) => {
                let keys = views.encrypted.unwrap(keys, &own, &*self.vault).map(|keys| UnlockKey::all(&keys));
                let Some(&key) = keys.iter().flatten().next() else { return Ok(()) };
                Some((key, managers(views, self.identity.node_id())))
            }
        };

        let wanted = Some((self.secrets.clone(), lock));
        if let Some((secrets, lock)) = wanted.as_ref().filter(|_| wanted != self.written) {
            self.write(secrets, lock.as_ref())?;
            self.written = wanted;
        }
        Ok(())
    }

    /// Writes the secrets. At every step the disk has either a complete set of plain files or the locked file.
    fn write(&self, secrets: &SecretFiles, lock: Option<&(UnlockKey, Contacts)>) -> io::Result<()> {
        let path = |name: &str| self.folder.join(name);
        if let Some((key, managers)) = lock {
            file::replace(&path(locked::MANAGERS), files::write_contacts(managers).as_bytes(), file::SECRET_MODE)?;
            file::replace(&path(locked::FILE), &key.lock(&self.identity.node_id(), secrets), file::SECRET_MODE)?;
            for name in files::SECRET.into_iter().rev() {
                shred(&path(name))?;
            }
            return Ok(());
        }

        for name in files::SECRET {
            match secrets.get(name) {
                Some(bytes) if !path(name).exists() => {
                    file::replace(&path(name), bytes, file::SECRET_MODE)?;
                }
                Some(_) => {}
                None => shred(&path(name))?,
            }
        }

        shred(&path(locked::FILE))?;
        shred(&path(locked::MANAGERS))
    }
}

/// Returns this manager followed by other managers, up to [`MANAGERS_MAX`] in total.
fn managers(views: &Views, own: shoal_cluster::NodeId) -> Contacts {
    let is_other = |member: &&Member| member.id != own && member.meta.role == Role::Manager;
    let all = views.member(&own).into_iter().chain(views.listed().filter(is_other));
    all.take(MANAGERS_MAX).map(|member| (member.id, vec![member.meta.gossip])).collect()
}

/// Removes a file if it exists, and overwrites its contents unless another hard link, such as a backup, remains.
fn shred(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;

    let mut open = match OpenOptions::new().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        open => open?,
    };
    fs::remove_file(path)?;
    file::sync_directory(file::parent(path))?;

    let metadata = open.metadata()?;
    if metadata.nlink() == 0 {
        open.write_all(&vec![0; metadata.len() as usize])?;
        open.sync_all()?;
    }
    Ok(())
}
