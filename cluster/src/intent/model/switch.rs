//! The words that turn a label on or off.

/// The value of a label is not one of the words.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", Self::REASON)]
pub struct InvalidSwitch;

impl InvalidSwitch {
    pub const REASON: &'static str = "expected on or off (true and false also work)";
}

/// Parses the value of an on/off label.
///
/// Do not add words. Nodes with an earlier release read the same stored labels, and would take a new word for `off`.
///
/// # Errors
/// Returns an error for any other word.
pub fn parse(value: &str) -> Result<bool, InvalidSwitch> {
    match value {
        "on" | "true" => Ok(true),
        "off" | "false" => Ok(false),
        _ => Err(InvalidSwitch),
    }
}

/// Returns `true` if a label is set and turned on.
pub fn is_on(value: Option<&impl AsRef<str>>) -> bool {
    value.is_some_and(|value| parse(value.as_ref()) == Ok(true))
}
