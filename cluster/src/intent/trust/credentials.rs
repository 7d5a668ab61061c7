//! Stores the root CA, node certificates, join tokens and the unlock key.
//!
//! This crate never parses a certificate. It only knows each certificate's node, issuing root and expiry time. See
//! `docs/internals/trust.md#certificates`.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::sync::Arc;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::keyring::{Wrapped, set, values};
use crate::crdt::Register;
use crate::hash;
use crate::id::{self, NodeId, ObjectId};
use crate::intent::Intent;
use crate::intent::key::{Key, Kind};
use crate::wire::extension::Extensible;

/// The default lifetime of a node certificate: 90 days, as in Docker.
pub const LIFETIME_MS: u64 = 90 * 86_400_000;

/// A credential or setting that all managers share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    Root(Root),
    /// The private key of a certificate signing request for a new root, which an external CA has yet to sign.
    Request(Wrapped),
    /// The lifetime of node certificates, in milliseconds.
    Lifetime(u64),
    /// The keys that unlock managers, starting with the current key.
    Unlock(Wrapped),
    /// The key that all nodes shared in format 1. It is kept for data that an uninformed node encrypted with it.
    DataKey(Wrapped),
    Token(Token),
}

impl Extensible for Item {}

/// The root CA, which issues node certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// The number of roots that preceded this root.
    pub generation: u64,
    /// The certificate in DER.
    #[serde(with = "serde_bytes")]
    pub certificate: Vec<u8>,
    /// The private key, as PKCS#8 in DER.
    pub key: Wrapped,
    /// The certificates of earlier roots that are still trusted.
    pub earlier: Vec<Vec<u8>>,
}

/// A join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Whether the token admits nodes as managers.
    pub manager: bool,
    /// The number of times that the tokens of this role were rotated before this token was created.
    pub generation: u64,
    /// See [`Token::id_of`].
    pub id: ObjectId,
    /// The secret, which is stored only for the default token of a role. Limited tokens are displayed only once.
    pub secret: Option<Wrapped>,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// The maximum number of nodes that the token admits.
    pub uses: Option<u32>,
}

/// A node's certificate. While the node has a certificate here, its key is admitted even after the expiry time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub node: NodeId,
    /// The [`Root::id`] of the issuer.
    pub root: ObjectId,
    /// Whether the certificate names the node as a manager. This is informational: the role log decides the role.
    pub manager: bool,
    /// The time of issue, in milliseconds since the Unix epoch.
    pub issued_ms: u64,
    /// The expiry time, in milliseconds since the Unix epoch.
    pub until_ms: u64,
    /// The token with which the node joined.
    pub token: Option<ObjectId>,
    /// The certificate in DER.
    #[serde(with = "serde_bytes")]
    pub leaf: Vec<u8>,
}

impl Extensible for Certificate {}

/// The id of the root that issued the certificate which a node currently presents to its peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown(pub ObjectId);

impl Extensible for Shown {}

/// The decoded credentials of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    items: BTreeMap<String, Item>,
    /// The certificates, by the short id of the node.
    certificates: BTreeMap<[u8; 16], Arc<Certificate>>,
    shown: BTreeMap<[u8; 16], Shown>,
}

/// The name of the register of [`Item::Request`].
pub const REQUEST: &str = "request";
/// The name of the register of [`Item::Unlock`].
pub const UNLOCK: &str = "unlock";
const ROOT: &str = "root";
const LIFETIME: &str = "lifetime";
const DATA_KEY: &str = "data-key";

impl Item {
    /// Returns the key of the register that stores this item.
    pub fn key(&self) -> Key {
        let name = match self {
            Self::Root(_) => ROOT.to_string(),
            Self::Request(_) => REQUEST.to_string(),
            Self::Lifetime(_) => LIFETIME.to_string(),
            Self::Unlock(_) => UNLOCK.to_string(),
            Self::DataKey(_) => DATA_KEY.to_string(),
            Self::Token(Token { secret: Some(_), manager, .. }) => token_name(*manager).to_string(),
            Self::Token(token) => format!("token.{}", token.id),
        };
        Key::of(Kind::Trust, name)
    }

    fn generation(&self) -> u64 {
        match self {
            Self::Root(Root { generation, .. }) | Self::Token(Token { generation, .. }) => *generation,
            Self::Request(_) | Self::Lifetime(_) | Self::Unlock(_) | Self::DataKey(_) => 0,
        }
    }
}

fn token_name(manager: bool) -> &'static str {
    if manager { "token.manager" } else { "token.worker" }
}

impl Root {
    /// Returns the id of the root, which is a hash of its certificate.
    pub fn id(&self) -> ObjectId {
        ObjectId(hash::id128("root", &[&self.certificate]))
    }
}

impl Token {
    /// Returns the id of the token with this secret. The id is a hash and does not reveal the secret.
    pub fn id_of(secret: &[u8]) -> ObjectId {
        ObjectId(hash::id128("token", &[secret]))
    }
}

impl Trust {
    /// Returns the root CA, or `None` until a manager has imported it.
    pub fn root(&self) -> Option<&Root> {
        if let Item::Root(root) = self.items.get(ROOT)? { Some(root) } else { None }
    }

    /// Returns the private key of the pending certificate signing request.
    pub fn request(&self) -> Option<&Wrapped> {
        if let Item::Request(key) = self.items.get(REQUEST)? { Some(key) } else { None }
    }

    /// Returns the keys that unlock managers, or `None` if autolock is off.
    pub fn unlock(&self) -> Option<&Wrapped> {
        if let Item::Unlock(keys) = self.items.get(UNLOCK)? { Some(keys) } else { None }
    }

    /// Returns the key that all nodes shared in format 1.
    pub fn data_key(&self) -> Option<&Wrapped> {
        if let Item::DataKey(key) = self.items.get(DATA_KEY)? { Some(key) } else { None }
    }

    /// Returns the lifetime of node certificates, in milliseconds.
    pub fn lifetime_ms(&self) -> u64 {
        if let Some(Item::Lifetime(ms)) = self.items.get(LIFETIME) { *ms } else { LIFETIME_MS }
    }

    /// Returns the default join token for managers or for workers.
    pub fn token(&self, manager: bool) -> Option<&Token> {
        if let Item::Token(token) = self.items.get(token_name(manager))? { Some(token) } else { None }
    }

    /// Returns all tokens, including those that are no longer valid.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.items.values().filter_map(|item| if let Item::Token(token) = item { Some(token) } else { None })
    }

    /// Returns `true` if a token has neither been rotated nor expired.
    pub fn is_valid(&self, token: &Token, wall_ms: u64) -> bool {
        let is_current = self.token(token.manager).is_none_or(|default| default.generation <= token.generation);
        is_current && token.until_ms.is_none_or(|until_ms| wall_ms < until_ms)
    }

    pub fn certificate(&self, node: &NodeId) -> Option<&Certificate> {
        self.certificates.get(&node.shown()).map(Arc::as_ref)
    }

    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.certificates.values().map(Arc::as_ref)
    }

    /// Returns `true` if a node has reported that it presents a certificate from the current root. No report is needed
    /// while the cluster still has its first root.
    pub fn shows_root(&self, node: &NodeId) -> bool {
        self.root().is_none_or(|root| root.generation == 0 || self.shown.get(&node.shown()) == Some(&Shown(root.id())))
    }

    /// Updates the credentials after a register has changed. Among concurrent items, the highest generation wins, and
    /// then the latest write.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) {
        let versions = register.versions();
        match (key.kind(), id::parse(&key.name)) {
            (Some(Kind::Certificate), Some(node)) => {
                let certificate = values::<Certificate>(versions).find(|certificate| certificate.node.shown() == node);
                set(&mut self.certificates, node, certificate.map(Arc::new));
            }
            (Some(Kind::Shown), Some(node)) => set(&mut self.shown, node, values(versions).next()),
            (Some(Kind::Trust), _) => {
                let items = values::<Item>(versions).filter(|item| item.key() == *key);
                set(&mut self.items, key.name.clone(), items.rev().max_by_key(Item::generation));
            }
            _ => {}
        }
    }
}

impl Intent {
    /// Returns the root, the certificates and the tokens.
    pub fn trust(&self) -> &Arc<Trust> {
        &self.served.trust
    }

    /// Returns a counter that increases when credentials, the role log, encryption keys or encrypted data change.
    pub fn trust_changes(&self) -> u64 {
        self.trust_changes
    }
}
