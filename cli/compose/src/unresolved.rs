//! Tracks the values that cannot be determined, such as a variable that is not set.
//!
//! Such a value matters only if it is deployed. A later file can override it, and its service can be outside the
//! selected profiles. The value therefore carries a mark through all merges, and [`Unresolved`] collects the marks
//! that remain. Marks are delimited by Unicode's noncharacters, which are reserved for a program's internal use.

use std::collections::BTreeSet;

use serde_json::Value;

use super::tree::{ComposeError, Located};
use super::{ReadContext, files, ignored, networks};

const UNSET: char = '\u{fdd0}';
const AMBIGUOUS: char = '\u{fdd1}';
const END: char = '\u{fdd2}';

/// Returns the mark that stands for a variable that is not set.
pub(super) fn unset(name: &str) -> String {
    format!("{UNSET}{name}{END}")
}

/// Returns the mark that follows a value with several possible readings. `reason` must not contain the value.
pub(super) fn ambiguous(reason: &str) -> String {
    format!("{AMBIGUOUS}{reason}{END}")
}

/// Returns a copy of a value without its marks.
pub(super) fn unmarked(value: &Value) -> Value {
    let mut value = value.clone();
    Unresolved::default().take(&mut value);
    value
}

/// The marks that have been removed from values.
#[derive(Debug, Default)]
pub(super) struct Unresolved {
    unset: BTreeSet<String>,
    ambiguous: BTreeSet<String>,
}

impl Unresolved {
    /// Returns `true` if a variable is not set.
    pub(super) fn has_unset(&self) -> bool {
        !self.unset.is_empty()
    }

    /// Returns the marks as text, to put them back into a value.
    pub(super) fn marks(&self) -> String {
        let names = self.unset.iter().map(|name| unset(name));
        names.chain(self.ambiguous.iter().map(|reason| ambiguous(reason))).collect()
    }

    /// Returns the errors that prevent a deployment.
    pub(super) fn errors(self) -> Vec<ComposeError> {
        let mut errors = Vec::new();
        if self.has_unset() {
            errors.push(ComposeError::Unset(self.unset.into_iter().collect()));
        }
        errors.extend(self.ambiguous.into_iter().map(ComposeError::Ambiguous));
        errors
    }

    /// Moves the marks of a text into this collection.
    pub(super) fn take_from_text(&mut self, text: &mut String) {
        if !text.contains([UNSET, AMBIGUOUS]) {
            return;
        }

        let marked = std::mem::take(text);
        let mut rest = marked.as_str();
        while let Some(start) = rest.find([UNSET, AMBIGUOUS]) {
            text.push_str(&rest[..start]);
            let (mark, after) = rest[start..].split_once(END).unwrap_or((&rest[start..], ""));
            match mark.strip_prefix(UNSET) {
                Some(name) => self.unset.insert(name.to_owned()),
                None => self.ambiguous.insert(mark.trim_prefix(AMBIGUOUS).to_owned()),
            };
            rest = after;
        }
        text.push_str(rest);
    }

    /// Moves the marks of a tree into this collection.
    pub(super) fn take(&mut self, value: &mut Value) {
        match value {
            Value::String(text) => self.take_from_text(text),
            Value::Array(list) => list.iter_mut().for_each(|item| self.take(item)),
            Value::Object(map) => {
                // A key has a mark if its map was written as a list.
                for (mut key, mut item) in std::mem::take(map) {
                    self.take_from_text(&mut key);
                    self.take(&mut item);
                    map.insert(key, item);
                }
            }
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
    }

    /// Moves the marks of the keys that name other files and services. They are needed before anything is merged.
    pub(super) fn take_from_references(&mut self, file: &mut Value) {
        if let Some(include) = file.get_mut("include") {
            self.take(include);
        }
        for extends in entries(file, "services").filter_map(|(_, service)| service.get_mut("extends")) {
            self.take(extends);
        }
    }

    /// Removes all marks from the merged file, and keeps the marks of the parts that are deployed.
    pub(super) fn take_from_deployed(&mut self, file: &mut Value, context: &ReadContext<'_>) {
        let mut selected = Vec::new();
        for (name, service) in entries(file, "services") {
            if let Some(profiles) = service.get_mut("profiles") {
                self.take(profiles);
            }
            // Invalid profiles are reported when the service is read.
            if name.starts_with("x-") || context.selects(&Located::root(service)) == Ok(false) {
                continue;
            }

            for (key, value) in service.as_object_mut().into_iter().flatten() {
                if !ignored::is_unread(key, context) {
                    self.take(value);
                }
            }
            selected.push(name.clone());
        }

        let services = unmarked(&file["services"]);
        let selected: Vec<&Value> = selected.iter().map(|name| &services[name]).collect();
        for section in ["networks", "volumes", "secrets", "configs"] {
            let left_out = files::only_in_skipped(&services, &selected, section);
            let used = files::names_in(selected.iter().copied(), section);

            for (name, object) in entries(file, section) {
                let is_deployed = match section {
                    "networks" => name == networks::DEFAULT || used.contains(name.as_str()),
                    "volumes" => used.contains(name.as_str()),
                    // Secrets and configs are created even if no service uses them.
                    _ => !left_out.contains(name.as_str()),
                };
                if is_deployed {
                    self.take(object);
                }
            }
        }
        Self::default().take(file);
    }
}

fn entries<'a>(file: &'a mut Value, section: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> {
    file.get_mut(section).and_then(Value::as_object_mut).into_iter().flatten()
}
