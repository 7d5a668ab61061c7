//! Reads the keys `name` and `external`, which networks, volumes, secrets and configs have in common.

use super::ReadContext;
use super::tree::{ComposeError, Located};

/// The values of the keys `name` and `external`.
#[derive(Debug, Default)]
pub(super) struct Naming {
    own: Option<String>,
    /// The object must already exist, and the stack does not create it.
    pub(super) external: bool,
}

impl Naming {
    /// Reads `key` if it is `name` or `external`, and returns `false` for any other key. The legacy syntax
    /// `external: { name: … }` is also accepted.
    pub(super) fn read_key(&mut self, key: &str, at: &Located<'_>) -> Result<bool, ComposeError> {
        match key {
            "name" => self.own = Some(at.text()?),
            "external" if at.is_map() => {
                self.external = true;
                for (key, at) in at.entries()? {
                    match key {
                        "name" => self.own = Some(at.text()?),
                        _ => return Err(at.unknown()),
                    }
                }
            }
            "external" => self.external = at.boolean()?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns the name in the cluster of the object that the file calls `name`.
    pub(super) fn resolve(self, name: &str, context: &ReadContext<'_>) -> String {
        match self {
            Self { own: Some(own), .. } => own,
            Self { own: None, external: true } => name.to_owned(),
            Self { own: None, external: false } => context.scoped(name),
        }
    }
}
