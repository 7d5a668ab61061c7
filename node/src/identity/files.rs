//! The identity on disk: `<data>/identity/`, written as a whole and renamed into place.
//!
//! | file | mode | holds |
//! |---|---|---|
//! | `node.key` | 0600 | the node key, PKCS#8 in PEM |
//! | `node.crt`, `ca.crt` | 0644 | the leaf and the first root, DER |
//! | `roots` | 0644 | later roots that have issued a leaf of this node, PEM |
//! | `ca.key`, `tokens` | 0600 | the key of the first root, and the first tokens (two lines), until it is rotated |
//! | `data.key` | 0600 | the key of secrets and configs before format 5, 32 bytes |
//! | `locked`, `managers` | 0600 | in place of those four: see [`super::locked`] |
//! | `name` | 0644 | the node's name |
//! | `contacts` | 0644 | the members named at admission: a line each, key in hex and addresses |
//! | `seeds` | 0644 | the seeds that the node was started with last, a line each; see `up/seeds.rs` |

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rcgen::{KeyPair, PKCS_ED25519};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use shoal_cluster::id::NodeId;
use shoal_cluster::signer::vault::SecretKey;

use super::admission::Admitted;
use super::credentials::Credentials;
use super::root::holds_key_of;
use super::{Authority, Contacts, Identity, IdentityError, NodeKey, Secret, Secrets, Token, authority, locked, tls};
use crate::store::file;

/// What `data.key` holds once the key was dropped.
pub(super) const NO_DATA_KEY: [u8; 32] = [0; 32];

/// The files that hold secrets. Where the last is, all are that should be.
pub(super) const SECRET: [&str; 4] = ["ca.key", "tokens", "data.key", "node.key"];

/// The bytes of those, by their names.
pub(super) type SecretFiles = BTreeMap<String, Vec<u8>>;

/// Returns the folder of the identity in a data directory.
pub(super) fn folder(data: &Path) -> PathBuf {
    data.join("identity")
}

/// Forgets who the node is and what it knows of its shoal; images and volumes stay.
pub(super) fn forget(data: &Path) -> io::Result<()> {
    let (identity, state, old) = (folder(data), data.join("state"), data.join("identity.old"));
    // Without an identity the rest means nothing, so that goes first, at once.
    fs::rename(&identity, &old)?;
    file::sync_directory(data)?;
    fs::remove_dir_all(&state)?;
    fs::remove_dir_all(&old)
}

/// Writes all files to a folder beside the final one and renames it into place, so that no half identity is seen.
pub(super) fn save(data: &Path, identity: &Identity) -> Result<(), IdentityError> {
    let target = folder(data);
    if target.exists() {
        return Err(IdentityError::Exists { path: target });
    }
    if data.join("state").join("log").exists() {
        return Err(IdentityError::Orphaned { path: data.to_path_buf() });
    }
    let new = data.join("identity.new");
    let failed = |source| IdentityError::Unwritable { path: new.clone(), source };
    match fs::remove_dir_all(&new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
        Ok(()) | Err(_) => {}
    }
    let secrets = secret_files(identity)?;
    let public = [
        ("node.crt", identity.leaf().to_vec()),
        ("ca.crt", identity.ca.to_vec()),
        ("roots", identity.roots.iter().map(authority::pem).collect::<String>().into_bytes()),
        ("name", format!("{}\n", identity.name).into_bytes()),
        ("contacts", write_contacts(&identity.contacts).into_bytes()),
    ];
    let write = || -> io::Result<()> {
        file::create_directory(&new)?;
        for (name, bytes) in &secrets {
            file::write_durably(&new.join(name), bytes, file::SECRET_MODE)?;
        }
        for (name, bytes) in &public {
            file::write_durably(&new.join(name), bytes, file::PUBLIC_MODE)?;
        }
        file::sync_directory(&new)?;
        fs::rename(&new, &target)?;
        file::sync_directory(data)
    };
    write().map_err(failed)
}

/// Returns the files that hold its secrets.
pub(super) fn secret_files(identity: &Identity) -> Result<SecretFiles, IdentityError> {
    let token = |secret| Token { fingerprint: identity.ca_fingerprint(), secret };
    let bytes = [
        identity.authority.as_ref().map(|key| key.serialize_pem().into_bytes()),
        identity.secrets.map(|secrets| format!("{}\n{}\n", token(secrets.manager), token(secrets.worker)).into_bytes()),
        identity.data_key.map(|key| key.0.to_vec()),
        Some(identity.key.to_pem()?.into_bytes()),
    ];
    Ok(SECRET.into_iter().zip(bytes).filter_map(|(name, bytes)| Some((name.to_owned(), bytes?))).collect())
}

/// Reads the files that hold secrets; one that others may read is refused.
pub(super) fn read_secrets(folder: &Path) -> Result<SecretFiles, IdentityError> {
    match fs::symlink_metadata(folder) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(IdentityError::Missing { path: file::parent(folder).to_path_buf() });
        }
        Err(source) => return Err(IdentityError::Unreadable { path: folder.to_path_buf(), source }),
    }
    if !folder.join("node.key").exists() && folder.join(locked::FILE).exists() {
        return Err(IdentityError::Locked);
    }
    let there = SECRET.into_iter().filter(|name| *name == "node.key" || folder.join(name).exists());
    there
        .map(|name| check_hidden(&folder.join(name)).and_then(|()| Ok((name.to_owned(), read(&folder.join(name))?))))
        .collect()
}

/// Reads the other files, and checks that all fit together.
pub(super) fn load(data: &Path, secret: &SecretFiles) -> Result<Identity, IdentityError> {
    let folder = folder(data);
    let damaged = |file: &str, what| IdentityError::Damaged { path: folder.join(file), what };
    let pkcs8 = |name: &str| PrivatePkcs8KeyDer::from_pem_slice(secret.get(name)?).ok();
    let key = pkcs8("node.key").and_then(|der| NodeKey::from_pkcs8(der.secret_pkcs8_der()));
    let key = key.ok_or_else(|| damaged("node.key", NO_KEY))?;
    let authority = match (secret.contains_key("ca.key"), secret.get("tokens")) {
        (true, Some(tokens)) => Some(Authority {
            ca_key: pkcs8("ca.key").ok_or_else(|| damaged("ca.key", NO_KEY))?.secret_pkcs8_der().to_vec(),
            secrets: parse_tokens(tokens).ok_or_else(|| damaged("tokens", "does not hold two tokens"))?,
        }),
        _ => None,
    };
    let data_key = secret.get("data.key").filter(|bytes| **bytes != NO_DATA_KEY);
    let data_key = data_key.map(|bytes| bytes[..].try_into().map(SecretKey)).transpose();
    let roots = if folder.join("roots").exists() { read(&folder.join("roots"))? } else { Vec::new() };
    let admitted = Admitted {
        leaf: read_certificate(&folder.join("node.crt"))?,
        ca: read_certificate(&folder.join("ca.crt"))?,
        roots: CertificateDer::pem_slice_iter(&roots).map_while(Result::ok).collect(),
        authority,
        data_key: data_key.map_err(|_| damaged("data.key", "is not a key of 32 bytes"))?,
        members: read_contacts(&folder.join("contacts"))?,
    };
    assemble(&folder, String::from_utf8_lossy(&read(&folder.join("name"))?).trim(), key, &admitted)
}

const NO_KEY: &str = "is not an ed25519 key in PKCS#8";

/// Checks that key, leaf and roots belong together. That the leaf has expired is no matter: others know the key.
pub(super) fn assemble(
    folder: &Path,
    name: &str,
    key: NodeKey,
    admitted: &Admitted,
) -> Result<Identity, IdentityError> {
    let damaged = |file: &str, what| IdentityError::Damaged { path: folder.join(file), what };
    let Admitted { leaf, ca, roots, authority, data_key, members } = admitted;
    if authority::node_id_of(std::slice::from_ref(leaf)) != Some(key.node_id()) {
        return Err(damaged("node.crt", "is not the certificate of the key in node.key"));
    }
    let issuer = roots.iter().rev().chain([ca]).find(|root| tls::check_issuer(leaf, root).is_ok());
    let issuer =
        issuer.ok_or_else(|| damaged("node.crt", "was not issued by the CA in ca.crt, nor by one in roots"))?;
    let read = |it: &Authority| KeyPair::from_pkcs8_der_and_sign_algo(&it.ca_key[..].into(), &PKCS_ED25519);
    let ca_key = authority.as_ref().map(read).transpose().map_err(|_| damaged("ca.key", NO_KEY))?;
    if ca_key.as_ref().is_some_and(|key| !holds_key_of(key, ca)) {
        return Err(damaged("ca.key", "is not the key of the certificate in ca.crt"));
    }
    // Since format 5 the certificates of members may have expired, or be by another root.
    let known = members.iter().map(|(node, _)| *node).filter(|_| data_key.is_none()).collect();
    Ok(Identity {
        name: name.to_owned(),
        credentials: Credentials::new(&key, [leaf.clone(), issuer.clone()], known)?.into(),
        key,
        ca: ca.clone(),
        roots: roots.clone(),
        contacts: members.clone(),
        authority: ca_key,
        secrets: authority.as_ref().map(|authority| authority.secrets),
        data_key: *data_key,
    })
}

fn parse_tokens(bytes: &[u8]) -> Option<Secrets> {
    let mut lines = str::from_utf8(bytes).ok()?.lines();
    let mut next = || -> Option<Secret> { Some(lines.next()?.parse::<Token>().ok()?.secret) };
    Some(Secrets { manager: next()?, worker: next()? })
}

/// Returns members and their addresses as lines.
pub(super) fn write_contacts(contacts: &[(NodeId, Vec<SocketAddr>)]) -> String {
    let mut text = String::new();
    for (node, addresses) in contacts {
        text.extend(node.0.iter().map(|byte| format!("{byte:02x}")));
        text.extend(addresses.iter().map(|address| format!(" {address}")));
        text.push('\n');
    }
    text
}

/// Reads such lines.
pub(super) fn read_contacts(path: &Path) -> Result<Contacts, IdentityError> {
    let contacts: Option<Contacts> = String::from_utf8_lossy(&read(path)?).lines().map(parse_contact).collect();
    contacts.ok_or(IdentityError::Damaged { path: path.to_path_buf(), what: "does not hold node keys and addresses" })
}

fn parse_contact(line: &str) -> Option<(NodeId, Vec<SocketAddr>)> {
    let mut words = line.split(' ');
    let key = words.next().filter(|key| key.len() == 64 && key.is_ascii())?;
    let mut node = NodeId([0; 32]);
    for (index, byte) in node.0.iter_mut().enumerate() {
        *byte = u8::from_str_radix(&key[index * 2..index * 2 + 2], 16).ok()?;
    }
    let addresses = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    Some((node, addresses))
}

/// Reads a certificate in DER.
pub(super) fn read_certificate(path: &Path) -> Result<CertificateDer<'static>, IdentityError> {
    let certificate = CertificateDer::from(read(path)?);
    match authority::validity(&certificate) {
        Some(_) => Ok(certificate),
        None => Err(IdentityError::Damaged { path: path.to_path_buf(), what: "is not a certificate in DER" }),
    }
}

/// Refuses a file that others may read.
fn check_hidden(path: &Path) -> Result<(), IdentityError> {
    let unreadable = |source| IdentityError::Unreadable { path: path.to_path_buf(), source };
    let mode = fs::metadata(path).map_err(unreadable)?.mode() & 0o777;
    match mode & 0o077 {
        0 => Ok(()),
        _ => Err(IdentityError::Exposed { path: path.to_path_buf(), mode }),
    }
}

/// Reads a file.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, IdentityError> {
    fs::read(path).map_err(|source| IdentityError::Unreadable { path: path.to_path_buf(), source })
}
