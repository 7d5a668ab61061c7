//! Reads and writes `<data>/identity/`. The directory is written under a temporary name and renamed into place.
//!
//! | File | Mode | Contents |
//! |---|---|---|
//! | `node.key` | 0600 | The node key as PKCS#8 PEM |
//! | `node.crt`, `ca.crt` | 0644 | The node's certificate and the first root, as DER |
//! | `roots` | 0644 | Later roots that have issued a certificate to this node, as PEM |
//! | `ca.key`, `tokens` | 0600 | The first root's key and the first two join tokens, until the root is rotated |
//! | `data.key` | 0600 | The 32-byte key that encrypted secrets and configs in format 1 |
//! | `locked`, `managers` | 0600 | Replace the four secret files on a locked manager; see [`super::locked`] |
//! | `name` | 0644 | The node's name |
//! | `contacts` | 0644 | The members listed at admission, one per line, as a hex key followed by addresses |
//! | `seeds` | 0644 | The most recent `--seed` values, one per line; see `daemon/seeds.rs` |

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use rcgen::{KeyPair, PKCS_ED25519};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use shoal_cluster::id::NodeId;
use shoal_cluster::signer::vault::SecretKey;
use shoal_sys::file;

use super::admission::Admitted;
use super::credentials::Credentials;
use super::root::holds_key_of;
use super::{Authority, Contacts, Identity, IdentityError, NodeKey, Secret, Token, authority, locked, tls};

/// Releases up to 0.5.0 erased the data key by writing these bytes to `data.key`.
const NO_DATA_KEY: [u8; 32] = [0; 32];

/// The files that contain secrets. `node.key` is written last and removed first, so it marks a complete set.
pub(super) const SECRET: [&str; 4] = ["ca.key", "tokens", "data.key", "node.key"];

/// The contents of the secret files, by file name.
pub(super) type SecretFiles = BTreeMap<String, Vec<u8>>;

/// Returns the path of the identity directory.
pub(super) fn folder(data: &Path) -> PathBuf {
    data.join("identity")
}

/// Deletes the identity and the cluster state. Images and volumes are kept.
pub(super) fn forget(data: &Path) -> io::Result<()> {
    let identity = folder(data);
    let old = data.join("identity.left");

    // Remove the identity first and atomically. The state is meaningless without it.
    fs::rename(&identity, &old)?;
    file::sync_directory(data)?;

    finish_forgetting(data)
}

/// Deletes the remains of a cluster that the node has left, also after a crash.
fn finish_forgetting(data: &Path) -> io::Result<()> {
    let old = data.join("identity.left");
    if !old.exists() {
        return Ok(());
    }

    for directory in [data.join("state"), old] {
        if directory.exists() {
            fs::remove_dir_all(directory)?;
            file::sync_directory(data)?;
        }
    }
    Ok(())
}

/// Writes all files to a temporary directory and renames it, so that a partial identity is never visible.
pub(super) fn save(data: &Path, identity: &Identity) -> Result<(), IdentityError> {
    let target = folder(data);
    if target.exists() {
        return Err(IdentityError::Exists { path: target });
    }
    finish_forgetting(data).map_err(|source| IdentityError::Unwritable { path: data.to_path_buf(), source })?;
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

/// Encodes the secrets of an identity as files.
pub(super) fn secret_files(identity: &Identity) -> Result<SecretFiles, IdentityError> {
    let token = |secret| Token { fingerprint: identity.ca_fingerprint(), secret };
    let authority = identity.authority.as_ref();
    let bytes = [
        authority.map(|authority| authority.key.serialize_pem().into_bytes()),
        authority.map(|authority| format!("{}\n{}\n", token(authority.manager), token(authority.worker)).into_bytes()),
        identity.data_key.map(|key| key.0.to_vec()),
        Some(identity.key.to_pem()?.into_bytes()),
    ];
    Ok(SECRET.into_iter().zip(bytes).filter_map(|(name, bytes)| Some((name.to_owned(), bytes?))).collect())
}

/// Reads the secret files. Returns an error if other users can access any of them.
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

    let mut secrets = SecretFiles::new();
    for name in SECRET {
        let path = folder.join(name);
        if name == "node.key" || path.exists() {
            check_private(&path)?;
            secrets.insert(name.to_owned(), read(&path)?);
        }
    }
    Ok(secrets)
}

/// Reads the public files, combines them with the secret files, and checks that they all match.
pub(super) fn load(data: &Path, secret: &SecretFiles) -> Result<Identity, IdentityError> {
    let folder = folder(data);
    let damaged = |file: &str, what| IdentityError::Damaged { path: folder.join(file), what };

    let key = pkcs8(secret, "node.key").and_then(|der| NodeKey::from_pkcs8(der.secret_pkcs8_der()));
    let key = key.ok_or_else(|| damaged("node.key", NO_KEY))?;
    let data_key = secret.get("data.key").filter(|bytes| **bytes != NO_DATA_KEY);
    let data_key = data_key.map(|bytes| bytes[..].try_into().map(SecretKey)).transpose();
    let data_key = data_key.map_err(|_| damaged("data.key", "is not a key of 32 bytes"))?;

    let roots = if folder.join("roots").exists() { read(&folder.join("roots"))? } else { Vec::new() };
    let admitted = Admitted {
        leaf: read_certificate(&folder.join("node.crt"))?,
        ca: read_certificate(&folder.join("ca.crt"))?,
        roots: CertificateDer::pem_slice_iter(&roots).map_while(Result::ok).collect(),
        members: salvage_contacts(&folder.join("contacts")),
    };

    let name = read(&folder.join("name"))?;
    let member = assemble(&folder, String::from_utf8_lossy(&name).trim(), key, &admitted)?;
    Ok(Identity { authority: parse_authority(&folder, secret, &admitted.ca)?, data_key, ..member })
}

fn pkcs8(secret: &SecretFiles, name: &str) -> Option<PrivatePkcs8KeyDer<'static>> {
    PrivatePkcs8KeyDer::from_pem_slice(secret.get(name)?).ok()
}

/// Returns the key of the first root `ca` and the first join tokens, if the node still has both files.
fn parse_authority(
    folder: &Path,
    secret: &SecretFiles,
    ca: &CertificateDer<'_>,
) -> Result<Option<Authority>, IdentityError> {
    let damaged = |file: &str, what| IdentityError::Damaged { path: folder.join(file), what };
    let (true, Some(tokens)) = (secret.contains_key("ca.key"), secret.get("tokens")) else { return Ok(None) };

    let key = pkcs8(secret, "ca.key").and_then(|der| KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519).ok());
    let key = key.ok_or_else(|| damaged("ca.key", NO_KEY))?;
    if !holds_key_of(&key, ca) {
        return Err(damaged("ca.key", "does not match the certificate in ca.crt"));
    }

    let [manager, worker] = parse_tokens(tokens).ok_or_else(|| damaged("tokens", "does not contain two tokens"))?;
    Ok(Some(Authority { key, manager, worker }))
}

const NO_KEY: &str = "is not an ed25519 key in PKCS#8";

/// Builds an identity after checking that the key, the leaf and the roots match. An expired leaf is accepted, because
/// the other members recognise the node by its key.
pub(super) fn assemble(
    folder: &Path,
    name: &str,
    key: NodeKey,
    admitted: &Admitted,
) -> Result<Identity, IdentityError> {
    let damaged = |file: &str, what| IdentityError::Damaged { path: folder.join(file), what };
    let Admitted { leaf, ca, roots, members } = admitted;
    if authority::node_id_of(std::slice::from_ref(leaf)) != Some(key.node_id()) {
        return Err(damaged("node.crt", "does not match the key in node.key"));
    }

    let issuer = roots.iter().rev().chain([ca]).find(|root| tls::check_issuer(leaf, root).is_ok());
    let issuer = issuer.ok_or_else(|| damaged("node.crt", "was not issued by any CA in ca.crt or roots"))?;

    // A member's certificate may be expired or come from another root, so accept contacts by key.
    let known = members.iter().map(|(node, _)| *node).collect();
    Ok(Identity {
        name: name.to_owned(),
        credentials: Credentials::new(&key, [leaf.clone(), issuer.clone()], known)?.into(),
        key,
        ca: ca.clone(),
        roots: roots.clone(),
        contacts: members.clone(),
        authority: None,
        data_key: None,
    })
}

/// Returns the secrets of the manager token and the worker token.
fn parse_tokens(bytes: &[u8]) -> Option<[Secret; 2]> {
    let mut lines = str::from_utf8(bytes).ok()?.lines();
    let mut next = || -> Option<Secret> { Some(lines.next()?.parse::<Token>().ok()?.secret) };
    Some([next()?, next()?])
}

/// Formats members and their addresses, one member per line.
pub(super) fn write_contacts(contacts: &[(NodeId, Vec<SocketAddr>)]) -> String {
    let mut text = String::new();
    for (node, addresses) in contacts {
        HEXLOWER.encode_append(&node.0, &mut text);
        text.extend(addresses.iter().map(|address| format!(" {address}")));
        text.push('\n');
    }
    text
}

/// Reads a file in the format of [`write_contacts`].
pub(super) fn read_contacts(path: &Path) -> Result<Contacts, IdentityError> {
    let contacts: Option<Contacts> = String::from_utf8_lossy(&read(path)?).lines().map(parse_contact).collect();
    contacts
        .ok_or(IdentityError::Damaged { path: path.to_path_buf(), what: "does not contain node keys and addresses" })
}

/// Returns the contacts that can still be read. A node rarely needs them, because its state also lists the members.
fn salvage_contacts(path: &Path) -> Contacts {
    read_contacts(path).unwrap_or_else(|_| {
        tracing::warn!(
            "{} is damaged or missing: if this node does not find its cluster, start it with --seed ADDRESS; \
             otherwise replace the file with an empty one",
            path.display()
        );
        String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).lines().filter_map(parse_contact).collect()
    })
}

fn parse_contact(line: &str) -> Option<(NodeId, Vec<SocketAddr>)> {
    let mut words = line.split(' ');
    let key = HEXLOWER.decode(words.next()?.as_bytes()).ok()?;
    let node = NodeId(key.try_into().ok()?);

    let addresses = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
    Some((node, addresses))
}

/// Reads a DER-encoded certificate.
pub(super) fn read_certificate(path: &Path) -> Result<CertificateDer<'static>, IdentityError> {
    let certificate = CertificateDer::from(read(path)?);
    match authority::validity(&certificate) {
        Some(_) => Ok(certificate),
        None => Err(IdentityError::Damaged { path: path.to_path_buf(), what: "is not a DER-encoded certificate" }),
    }
}

/// Returns an error if the file is accessible to other users.
fn check_private(path: &Path) -> Result<(), IdentityError> {
    let unreadable = |source| IdentityError::Unreadable { path: path.to_path_buf(), source };
    let mode = fs::metadata(path).map_err(unreadable)?.mode() & 0o777;
    match mode & 0o077 {
        0 => Ok(()),
        _ => Err(IdentityError::Exposed { path: path.to_path_buf(), mode }),
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>, IdentityError> {
    fs::read(path).map_err(|source| IdentityError::Unreadable { path: path.to_path_buf(), source })
}
