//! Encrypts the values in a spec that may be passwords: variables, the command, its arguments and the health check.
//!
//! A ciphertext is a text that takes the place of its value, and names its own key. Merges, revisions, the history and
//! the plan therefore treat it like any other value. Commands encrypt a spec on its way into intent, and only views
//! and task orders are decrypted. See `docs/internals/trust.md#values-in-specs`.

mod decrypt;
mod encrypt;

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use data_encoding::BASE64_NOPAD;
use serde::Serialize;

use super::deployment::Undo;
use super::object::Encrypted;
use super::service::health::HealthTest;
use super::service::{ServiceSpec, TaskSpec};
use crate::id::{NodeId, ObjectId};
use crate::intent::trust::keyring::{DerivedKey, Purpose};
use crate::signer::vault::{SecretKey, Vault};
use crate::{hash, wire};

/// The first format in which values are encrypted. Earlier releases would pass the ciphertext to the container.
pub const FORMAT_WITH_ENCRYPTED_VALUES: u16 = 19;

/// Starts every ciphertext. No process can be given this character, so the API has never accepted it in a value.
const MARK: char = '\0';

const SALT_BYTES: usize = 8;
/// The length of a ring's id and a salt in base64.
const HEADER_CHARS: usize = (size_of::<ObjectId>() + SALT_BYTES) / 3 * 4;

/// Values are padded to a multiple of this size, so that the length does not tell `true` from `false`.
const BLOCK_BYTES: usize = 16;

/// The entry of [`ServiceSpec::verbatim`] that can repeat the command of the health check.
const HEALTH_SPELLING: &str = "/TaskTemplate/ContainerSpec/Healthcheck/Test";

/// The place of a value in a spec. Each place has its own key, so equal values have different ciphertexts.
///
/// The keys are derived from its encoding, so new places must come last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
enum Place {
    Variable(String),
    Command,
    Arguments,
    HealthCheck,
    HealthSpelling,
}

/// Names the key of the values that one write has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Header {
    ring: ObjectId,
    salt: [u8; SALT_BYTES],
}

impl Header {
    fn parse(text: &str) -> Option<Self> {
        let bytes = BASE64_NOPAD.decode(text.as_bytes()).ok()?;
        let (ring, salt) = bytes.split_first_chunk()?;
        Some(Self { ring: ObjectId(*ring), salt: salt.try_into().ok()? })
    }

    fn key(self) -> DerivedKey {
        let id = ObjectId(hash::id128("values", &[&self.ring.0, &self.salt]));
        DerivedKey { id, ring: self.ring, purpose: Purpose::Values(self.ring) }
    }
}

/// Returns `true` if a text stands for an encrypted value.
pub fn is_ciphertext(text: &str) -> bool {
    text.starts_with(MARK)
}

/// Splits a ciphertext into its header and its body.
fn split(text: &str) -> Option<(&str, &str)> {
    text.strip_prefix(MARK)?.split_at_checked(HEADER_CHARS)
}

/// Returns the ciphertext that a value consists of, if it is encrypted.
fn ciphertext(words: &[String]) -> Option<&String> {
    words.first().filter(|text| is_ciphertext(text))
}

fn encrypt_value(vault: &dyn Vault, header: Header, key: &SecretKey, place: &Place, words: &[String]) -> String {
    let mut plain = wire::encode(&words);
    plain.resize(plain.len().next_multiple_of(BLOCK_BYTES), 0);

    let body = vault.encrypt_value(&key.derive(&wire::encode(place)), &plain);
    let bytes = [&header.ring.0[..], &header.salt, &body].concat();
    format!("{MARK}{}", BASE64_NOPAD.encode_display(&bytes))
}

fn decrypt_value(vault: &dyn Vault, key: &SecretKey, place: &Place, body: &str) -> Option<Vec<String>> {
    let body = BASE64_NOPAD.decode(body.as_bytes()).ok()?;
    let plain = vault.decrypt_value(&key.derive(&wire::encode(place)), &body)?;
    wire::decode_prefix(&plain.0).ok().map(|(words, _)| words)
}

/// Returns the keys that these texts name.
fn keys_of<'a>(texts: impl Iterator<Item = &'a str>) -> BTreeSet<DerivedKey> {
    // Most values of a spec share a key, which is then computed only once.
    let headers: BTreeSet<&str> = texts.filter_map(split).map(|(header, _)| header).collect();
    headers.into_iter().filter_map(Header::parse).map(Header::key).collect()
}

/// Receives each value as a list of words, and returns its replacement, if any.
type Replacer<'a> = dyn FnMut(Place, &[String]) -> Option<Vec<String>> + 'a;

fn replace_text(text: &mut String, place: Place, replacer: &mut Replacer<'_>) {
    if let Some(words) = replacer(place, core::slice::from_ref(text)) {
        *text = words.concat();
    }
}

fn replace_list(list: &mut Vec<String>, place: Place, replacer: &mut Replacer<'_>) {
    // An empty list selects the image's default, and hides nothing.
    if !list.is_empty()
        && let Some(words) = replacer(place, list)
    {
        *list = words;
    }
}

impl TaskSpec {
    /// Returns `true` if a value is encrypted. In the views, that means that this node lacks its key.
    pub fn has_ciphertext(&self) -> bool {
        self.value_texts().any(is_ciphertext)
    }

    /// Returns the keys that a node needs to run this task.
    pub(crate) fn value_keys(&self) -> BTreeSet<DerivedKey> {
        keys_of(self.value_texts())
    }

    /// Returns the first word of each value that [`Self::replace_values`] visits.
    fn value_texts(&self) -> impl Iterator<Item = &str> {
        let health = self.health.as_ref().and_then(|health| match &health.test {
            HealthTest::Command(command) => command.first(),
            HealthTest::Shell(line) => Some(line),
            HealthTest::Image | HealthTest::None | HealthTest::Http { .. } | HealthTest::Tcp { .. } => None,
        });

        let variables = self.env.iter().filter_map(|variable| variable.split_once('=')).map(|(_, value)| value);
        variables.chain([self.command.first(), self.args.first(), health].into_iter().flatten().map(String::as_str))
    }

    fn replace_values(&mut self, replacer: &mut Replacer<'_>) {
        for variable in &mut self.env {
            let Some((name, value)) = variable.split_once('=') else { continue };
            if let Some(words) = replacer(Place::Variable(name.into()), &[value.into()]) {
                *variable = format!("{name}={}", words.concat());
            }
        }

        replace_list(&mut self.command, Place::Command, replacer);
        replace_list(&mut self.args, Place::Arguments, replacer);
        match self.health.as_mut().map(|health| &mut health.test) {
            Some(HealthTest::Command(command)) => replace_list(command, Place::HealthCheck, replacer),
            Some(HealthTest::Shell(line)) => replace_text(line, Place::HealthCheck, replacer),
            Some(HealthTest::Image | HealthTest::None | HealthTest::Http { .. } | HealthTest::Tcp { .. }) | None => {}
        }
    }
}

impl ServiceSpec {
    /// Returns the keys that a manager needs to show this spec.
    pub(crate) fn value_keys(&self) -> BTreeSet<DerivedKey> {
        keys_of(self.task.value_texts().chain(self.verbatim.get(HEALTH_SPELLING).map(String::as_str)))
    }

    fn replace_values(&mut self, replacer: &mut Replacer<'_>) {
        self.task.replace_values(replacer);
        if let Some(spelling) = self.verbatim.get_mut(HEALTH_SPELLING) {
            replace_text(spelling, Place::HealthSpelling, replacer);
        }
    }
}

impl Undo {
    /// Returns the specs before and after a deployment, as far as they are recorded.
    pub(crate) fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        self.change.spec().into_iter().chain(self.after.as_ref().map(|after| &after.0))
    }
}

impl Encrypted {
    /// Returns `true` if a node has the keys of all values of a task spec.
    pub fn can_decrypt_values(&self, task: &TaskSpec, node: &NodeId) -> bool {
        task.value_keys().iter().all(|key| self.holds(key, node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::signer::HashSigner;

    /// Stored values must decrypt forever, so the layout and the derivation of the keys cannot change.
    #[test]
    fn format_is_stable() {
        let header = Header { ring: ObjectId([1; 16]), salt: [2; SALT_BYTES] };
        let header_text = "AQEBAQEBAQEBAQEBAQEBAQICAgICAgIC";
        assert_eq!(Header::parse(header_text), Some(header));
        assert_eq!(data_encoding::HEXLOWER.encode(&header.key().id.0), "8214510ff004d0f6c541f110a7004fb5");

        let key = SecretKey([3; 32]);
        let words = [String::from("x")];
        for (place, body) in [
            (Place::Variable("A".into()), "vk7FyVyDiBUBAXgAAAAAAAAAAAAAAAAA"),
            (Place::Command, "vbRwOkucY54BAXgAAAAAAAAAAAAAAAAA"),
            (Place::Arguments, "+jBxL1K4lN8BAXgAAAAAAAAAAAAAAAAA"),
            (Place::HealthCheck, "745ny25ujgoBAXgAAAAAAAAAAAAAAAAA"),
            (Place::HealthSpelling, "CdmGAuqH0awBAXgAAAAAAAAAAAAAAAAA"),
        ] {
            let text = encrypt_value(&HashSigner::Manager, header, &key, &place, &words);
            assert_eq!(split(&text), Some((header_text, body)));
            assert_eq!(decrypt_value(&HashSigner::Manager, &key, &place, body), Some(words.to_vec()));
        }
    }
}
