//! Parses comma-separated option values, such as `--mount type=bind,source=/data,target=/data`.

use anyhow::Context;

/// The value of one option, split into its fields.
pub(super) struct Fields<'a> {
    flag: &'static str,
    text: &'a str,
    fields: Vec<String>,
}

/// One field, which is either `key=value` or a bare key.
pub(super) struct OptionField<'a> {
    of: &'a Fields<'a>,
    text: &'a str,
    /// The key, in lower case.
    pub(super) key: String,
    value: Option<&'a str>,
}

impl<'a> Fields<'a> {
    /// Splits an option's value at the commas that are not inside double quotes.
    pub(super) fn new(flag: &'static str, text: &'a str) -> anyhow::Result<Self> {
        let mut fields = Vec::new();
        let mut field = String::new();
        let mut quoted = false;
        for character in text.chars() {
            match character {
                '"' => quoted = !quoted,
                ',' if !quoted => fields.push(std::mem::take(&mut field)),
                other => field.push(other),
            }
        }

        anyhow::ensure!(!quoted, "{flag} {text}: missing closing quote");
        fields.push(field);
        Ok(Self { flag, text, fields })
    }

    /// Returns the first field if it has no `=`, as in `--secret NAME,mode=0400`.
    pub(super) fn name(&self) -> Option<&str> {
        self.fields.first().map(String::as_str).filter(|field| !field.is_empty() && !field.contains('='))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = OptionField<'_>> {
        self.fields.iter().map(|text| {
            let (key, value) = text.split_once('=').map_or((text.as_str(), None), |(key, value)| (key, Some(value)));
            OptionField { of: self, text, key: key.to_ascii_lowercase(), value }
        })
    }

    /// Returns an error about the whole option value.
    pub(super) fn invalid(&self, reason: &str) -> anyhow::Error {
        anyhow::anyhow!("{} {}: {reason}", self.flag, self.text)
    }
}

impl<'a> OptionField<'a> {
    /// Returns the field's value, or an error if the field is a bare key.
    pub(super) fn value(&self) -> anyhow::Result<&'a str> {
        let Fields { flag, text, .. } = self.of;
        self.value.with_context(|| format!("{flag} {text}: {0} has no value, use {0}=VALUE", self.key))
    }

    /// Parses the value as a boolean. A bare key means `true`.
    pub(super) fn flag(&self) -> anyhow::Result<bool> {
        self.value.unwrap_or("true").parse().map_err(|_| self.invalid())
    }

    /// Returns the error for an invalid value.
    pub(super) fn invalid(&self) -> anyhow::Error {
        self.of.invalid(&format!("invalid field {:?}", self.text))
    }

    /// Returns the error for an unknown key.
    pub(super) fn unknown(&self) -> anyhow::Error {
        self.of.invalid(&format!("unknown option {:?}", self.key))
    }

    /// Returns an error with a specific reason.
    pub(super) fn error(&self, reason: &str) -> anyhow::Error {
        self.of.invalid(reason)
    }
}
