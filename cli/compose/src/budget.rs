//! Limits how far aliases, variables, ranges and other files can expand a stack.

use std::cell::Cell;

use serde_json::Value;

use super::ports;
use super::tree::{ComposeError, Located};

/// The total size of a stack's files after all expansion.
pub(super) const EXPANDED_BYTES_MAX: usize = 64 << 20;
/// Each value counts this much besides its text, which is about the memory that it needs.
pub(super) const VALUE_BYTES: usize = 64;
/// Each file counts as at least this size, which limits their number.
const FILE_BYTES_MIN: usize = 16 << 10;

#[derive(Debug, Default)]
pub(super) struct Budget {
    spent_bytes: Cell<usize>,
}

impl Budget {
    pub(super) fn check(&self) -> Result<(), ComposeError> {
        if self.spent_bytes.get() > EXPANDED_BYTES_MAX { Err(ComposeError::TooLarge) } else { Ok(()) }
    }

    pub(super) fn spend(&self, bytes: usize) -> Result<(), ComposeError> {
        self.spent_bytes.update(|spent| spent.saturating_add(bytes));
        self.check()
    }

    pub(super) fn spend_on_file(&self, bytes: usize) -> Result<(), ComposeError> {
        self.spend(bytes.max(FILE_BYTES_MIN))
    }

    /// Counts a tree, and each port of the ranges in it.
    pub(super) fn spend_on_tree(&self, tree: &Value) -> Result<(), ComposeError> {
        self.spend(VALUE_BYTES + tree.as_str().map_or(0, str::len))?;
        for item in tree.as_array().into_iter().flatten() {
            self.spend_on_tree(item)?;
        }
        for (key, value) in tree.as_object().into_iter().flatten() {
            self.spend(key.len())?;
            self.spend_on_tree(value)?;
        }

        for item in tree["ports"].as_array().into_iter().flatten() {
            // An invalid port is reported when its service is read.
            let count = ports::read(&Located::root(&super::unresolved::unmarked(item))).map_or(0, |ports| ports.len());
            self.spend(count * VALUE_BYTES)?;
        }
        Ok(())
    }
}
