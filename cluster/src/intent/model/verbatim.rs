//! Verbatim fields: what a client wrote and wants to read back, where shoal has other words or no use for it.
//!
//! Tools compare what they read with what they would write. The core keeps these texts, and decides nothing by them.
//! See `docs/design/0049-what-clients-read-back.md`.

use alloc::collections::BTreeMap;
use alloc::string::String;

use serde::{Deserialize, Serialize};

use crate::intent::index::index;
use crate::intent::key::Key;
use crate::intent::{Entry, Intent};
use crate::wire::extension::{self, Extensible};

/// The format that brought them.
pub const VERBATIM_FORMAT: u16 = 4;

/// Texts by the names of their fields.
pub type Verbatim = BTreeMap<String, String>;

/// What operators wrote on the shoal as a whole: Docker's `SwarmSpec`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Grows by one with each accepted write.
    pub version: u64,
    /// What an update must name that was made from this. Not stored; a node gives it to what it reads.
    #[serde(skip)]
    pub index: u64,
    /// When they were last written, in milliseconds since the Unix epoch by their author's clock.
    pub updated_ms: u64,
    /// The fields.
    pub verbatim: Verbatim,
}

impl Extensible for Settings {}

impl Intent {
    /// Returns what operators wrote on the shoal as a whole.
    pub fn settings(&self) -> Settings {
        let written = self.registers.get(&Key::settings()).and_then(|register| {
            let (settings, _) = extension::decode::<Settings>(register.winner()?.value.as_ref()?).ok()?;
            Some(Settings { index: index(settings.version, register), ..settings })
        });
        written.unwrap_or(Settings { index: 1, ..Settings::default() })
    }

    /// Replaces it.
    pub fn write_settings(&mut self, wall_ms: u64, verbatim: Verbatim) -> Entry {
        let version = self.settings().version.saturating_add(1);
        let settings = Settings { version, index: 0, updated_ms: wall_ms, verbatim };
        self.write(wall_ms, Key::settings(), Some(extension::encode(&settings)))
    }
}
