//! The identity follows intent: a renewed certificate is shown and kept, keys that have had their day leave the disk,
//! and a manager's are locked as operators say.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use shoal_cluster::Views;
use shoal_cluster::membership::member::{Member, Role};
use shoal_cluster::signer::Signer;
use tokio::sync::watch;

use super::files::{self, SecretFiles};
use super::locked::{self, UnlockKey};
use super::{Contacts, Identity, authority, tls};
use crate::store::file;

/// How soon what could not be written is tried again.
const RETRY: Duration = Duration::from_secs(10);
/// Managers that a locked one knows of.
const MANAGERS_MAX: usize = 32;

/// Keeps one identity up to date.
pub struct Follower {
    identity: Arc<Identity>,
    vault: Arc<dyn Signer>,
    folder: PathBuf,
    /// The secrets that are still needed.
    secrets: SecretFiles,
    /// What was written last: the leaf; which secrets, under which key, with which managers beside them.
    leaf: CertificateDer<'static>,
    written: Option<(SecretFiles, Option<(UnlockKey, Contacts)>)>,
}

impl Identity {
    /// Lets TLS follow intent: whom it takes, and what it shows.
    pub fn follow(&self, views: &Views) {
        self.credentials.trust(&views.trust);
        let Some((root, own)) = views.trust.root().zip(views.trust.certificate(&self.node_id())) else { return };
        let chain = [&own.leaf, &root.certificate].map(|der| CertificateDer::from(der.clone()));
        let is_own = || authority::node_id_of(&chain) == Some(self.node_id());
        if chain[0] != self.leaf()
            && own.root == root.id()
            && is_own()
            && tls::check_issuer(&chain[0], &chain[1]).is_ok()
        {
            self.credentials.show(chain);
        }
    }
}

impl Follower {
    /// Makes that of the identity in this data directory.
    pub fn new(data: &Path, identity: Arc<Identity>, vault: Arc<dyn Signer>) -> Result<Self, super::IdentityError> {
        let (secrets, folder) = (files::secret_files(&identity)?, files::folder(data));
        // Not the one that is shown: that is newer if the node died between storing intent and writing the file.
        let leaf = files::read_certificate(&folder.join("node.crt"))?;
        Ok(Self { identity, vault, folder, secrets, leaf, written: None })
    }

    /// Runs until the views' sender is gone.
    pub async fn run(mut self, mut views: watch::Receiver<Arc<Views>>) {
        let mut trust = None;
        loop {
            let present = Arc::clone(&views.borrow_and_update());
            if trust.replace(Arc::clone(&present.trust)).is_none_or(|last| !Arc::ptr_eq(&last, &present.trust)) {
                self.identity.follow(&present);
            }
            // A node that has left has no folder.
            match self.keep_leaf().and_then(|()| self.keep_secrets(&present)) {
                Err(error) if self.folder.exists() => {
                    tracing::warn!(folder = %self.folder.display(), %error, "cannot bring the identity up to date");
                    tokio::time::sleep(RETRY).await;
                }
                _ if views.changed().await.is_err() => return,
                _ => {}
            }
        }
    }

    /// The root first: the next start must find the one that issued the leaf.
    fn keep_leaf(&mut self) -> io::Result<()> {
        let [leaf, root] = self.identity.credentials.chain();
        if leaf == self.leaf {
            return Ok(());
        }
        let (path, pem) = (self.folder.join("roots"), authority::pem(&root));
        let known = fs::read_to_string(&path).unwrap_or_default();
        if root != self.identity.ca && !known.contains(&pem) {
            file::replace(&path, (known + &pem).as_bytes(), file::PUBLIC_MODE)?;
        }
        file::replace(&self.folder.join("node.crt"), &leaf, file::PUBLIC_MODE)?;
        self.leaf = leaf;
        Ok(())
    }

    fn keep_secrets(&mut self, views: &Views) -> io::Result<()> {
        let own = self.identity.node_id();
        // Before, a node may not have heard all.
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

    /// At every moment either `node.key` and all with it are there, or the locked file.
    fn write(&self, secrets: &SecretFiles, lock: Option<&(UnlockKey, Contacts)>) -> io::Result<()> {
        let path = |name: &str| self.folder.join(name);
        if let Some((key, managers)) = lock {
            file::replace(&path(locked::MANAGERS), files::write_contacts(managers).as_bytes(), file::SECRET_MODE)?;
            file::replace(&path(locked::FILE), &key.lock(&self.identity.node_id(), secrets), file::SECRET_MODE)?;
            return files::SECRET.into_iter().rev().try_for_each(|name| shred(&path(name)));
        }
        for name in files::SECRET {
            match secrets.get(name) {
                Some(bytes) if !path(name).exists() => drop(file::replace(&path(name), bytes, file::SECRET_MODE)?),
                Some(_) => {}
                None if name == "data.key" => blank(&path(name))?,
                None => shred(&path(name))?,
            }
        }
        [locked::FILE, locked::MANAGERS].into_iter().try_for_each(|name| shred(&path(name)))
    }
}

fn needs_data_key(views: &Views) -> bool {
    let named = views.secrets.values().chain(views.configs.values()).map(|data| data.id);
    let used = views.services.iter().flat_map(|service| &service.spec.task.container.files).map(|file| file.id);
    named.chain(used).any(|id| views.encrypted.is_under_data_key(&id))
}

/// Returns this manager, and some others.
fn managers(views: &Views, own: shoal_cluster::NodeId) -> Contacts {
    let is_other = |member: &&Member| member.id != own && member.meta.role == Role::Manager;
    let all = views.member(&own).into_iter().chain(views.listed().filter(is_other));
    all.take(MANAGERS_MAX).map(|member| (member.id, vec![member.meta.gossip])).collect()
}

/// Leaves zeros in place of the data key: without the file an older release would call the identity damaged, and not
/// say that it is too old.
fn blank(path: &Path) -> io::Result<()> {
    if fs::read(path).is_ok_and(|key| key != files::NO_DATA_KEY) {
        shred(path)?;
        file::replace(path, &files::NO_DATA_KEY, file::SECRET_MODE)?;
    }
    Ok(())
}

/// Removes a file if it is there, and writes over its bytes unless it has another name, as in a backup by links.
fn shred(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::MetadataExt;
    let mut open = match OpenOptions::new().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        open => open?,
    };
    fs::remove_file(path)?;
    file::sync_directory(file::parent(path))?;
    let left = open.metadata()?;
    if left.nlink() == 0 {
        open.write_all(&vec![0; left.len() as usize]).and_then(|()| open.sync_all())
    } else {
        Ok(())
    }
}
