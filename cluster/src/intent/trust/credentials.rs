//! Trust: the root, the certificates of nodes, the tokens, and the key that locks managers.
//!
//! Input: the registers of kinds 15 to 17. Output: what of them counts. The core reads no certificate: it knows of
//! each whose it is, by which root, and until when. See `docs/protocol.md#certificates`.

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

/// How long a node's certificate is valid unless operators say otherwise: 90 days, as in Docker.
pub const LIFETIME_MS: u64 = 90 * 86_400_000;

/// One thing that managers share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Item {
    /// The root.
    Root(Root),
    /// The key of a request for a root, which waits for a CA outside to sign it.
    Request(Wrapped),
    /// How long certificates of nodes are valid, in milliseconds.
    Lifetime(u64),
    /// The keys that unlock managers, the present one first.
    Unlock(Wrapped),
    /// The key that all nodes shared before format 5, for what was encrypted under it where nobody knew better.
    DataKey(Wrapped),
    /// A token.
    Token(Token),
}

impl Extensible for Item {}

/// The CA that issues the certificates of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// How many came before it.
    pub generation: u64,
    /// Its certificate, in DER.
    #[serde(with = "crate::bytes")]
    pub certificate: Vec<u8>,
    /// Its key, PKCS#8 in DER.
    pub key: Wrapped,
    /// The roots before it, while they are still trusted.
    pub earlier: Vec<Vec<u8>>,
}

/// What admits machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// Whether as managers.
    pub manager: bool,
    /// How often the tokens of this role were rotated before.
    pub generation: u64,
    /// See [`Token::id_of`].
    pub id: ObjectId,
    /// Its secret, if it is the one of its role that managers show. Those with bounds are shown once.
    pub secret: Option<Wrapped>,
    /// When it ends, in milliseconds since the Unix epoch.
    pub until_ms: Option<u64>,
    /// How many machines it admits.
    pub uses: Option<u32>,
}

/// A node's certificate. While it has one here its key is let in, whatever the date.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// The node.
    pub node: NodeId,
    /// See [`Root::id`].
    pub root: ObjectId,
    /// Whether it says that the node is a manager. That is for people and tools: the charter decides.
    pub manager: bool,
    /// When it was issued, in milliseconds since the Unix epoch.
    pub issued_ms: u64,
    /// When it ends.
    pub until_ms: u64,
    /// The token that the node was admitted with.
    pub token: Option<ObjectId>,
    /// The certificate, in DER.
    #[serde(with = "crate::bytes")]
    pub leaf: Vec<u8>,
}

impl Extensible for Certificate {}

/// By which root the certificate is that a node shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shown(pub ObjectId);

impl Extensible for Shown {}

/// What counts of it all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trust {
    items: BTreeMap<String, Item>,
    /// By the nodes as they are shown, as in keys.
    certificates: BTreeMap<[u8; 16], Arc<Certificate>>,
    shown: BTreeMap<[u8; 16], Shown>,
}

/// The name of the register of [`Item::Request`].
pub const REQUEST: &str = "request";
/// That of [`Item::Unlock`].
pub const UNLOCK: &str = "unlock";
const ROOT: &str = "root";
const LIFETIME: &str = "lifetime";
const DATA_KEY: &str = "data-key";

impl Item {
    /// Returns the key of its register.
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
    /// Returns what names it.
    pub fn id(&self) -> ObjectId {
        ObjectId(hash::id128("root", &[&self.certificate]))
    }
}

impl Token {
    /// Returns what names the token with this secret, and tells nothing of it.
    pub fn id_of(secret: &[u8]) -> ObjectId {
        ObjectId(hash::id128("token", &[secret]))
    }
}

impl Trust {
    /// Returns the root; none before format 5.
    pub fn root(&self) -> Option<&Root> {
        if let Item::Root(root) = self.items.get(ROOT)? { Some(root) } else { None }
    }

    /// Returns the key of the request that waits to be signed.
    pub fn request(&self) -> Option<&Wrapped> {
        if let Item::Request(key) = self.items.get(REQUEST)? { Some(key) } else { None }
    }

    /// Returns the keys that unlock managers; none unless they are locked.
    pub fn unlock(&self) -> Option<&Wrapped> {
        if let Item::Unlock(keys) = self.items.get(UNLOCK)? { Some(keys) } else { None }
    }

    /// Returns the key that all nodes shared before format 5.
    pub fn data_key(&self) -> Option<&Wrapped> {
        if let Item::DataKey(key) = self.items.get(DATA_KEY)? { Some(key) } else { None }
    }

    /// Returns how long certificates of nodes are valid, in milliseconds.
    pub fn lifetime_ms(&self) -> u64 {
        if let Some(Item::Lifetime(ms)) = self.items.get(LIFETIME) { *ms } else { LIFETIME_MS }
    }

    /// Returns the token of a role that managers show.
    pub fn token(&self, manager: bool) -> Option<&Token> {
        if let Item::Token(token) = self.items.get(token_name(manager))? { Some(token) } else { None }
    }

    /// Returns all tokens, also those that admit nobody any more.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.items.values().filter_map(|item| if let Item::Token(token) = item { Some(token) } else { None })
    }

    /// Returns `true` if a token was neither rotated nor has run out of time.
    pub fn is_valid(&self, token: &Token, wall_ms: u64) -> bool {
        let is_present = self.token(token.manager).is_none_or(|shown| shown.generation <= token.generation);
        is_present && token.until_ms.is_none_or(|until_ms| wall_ms < until_ms)
    }

    /// Returns a node's certificate.
    pub fn certificate(&self, node: &NodeId) -> Option<&Certificate> {
        self.certificates.get(&node.shown()).map(Arc::as_ref)
    }

    /// Returns all certificates.
    pub fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.certificates.values().map(Arc::as_ref)
    }

    /// Returns `true` if a node has said that it shows a certificate by the present root. Of the first it need not.
    pub fn shows_root(&self, node: &NodeId) -> bool {
        self.root().is_none_or(|root| root.generation == 0 || self.shown.get(&node.shown()) == Some(&Shown(root.id())))
    }

    /// Follows a change of one register. Of concurrent items the greatest generation counts, then the latest.
    pub(crate) fn refresh(&mut self, key: &Key, register: &Register) {
        let versions = register.versions();
        match (key.kind(), id::parse(&key.name)) {
            (Some(Kind::Certificate), Some(node)) => {
                let certificate = values::<Certificate>(versions).find(|it| it.node.shown() == node);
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

    /// Returns a number that grows with each change of these, of the charter, and of keys and what they open.
    pub fn trust_changes(&self) -> u64 {
        self.trust_changes
    }
}
