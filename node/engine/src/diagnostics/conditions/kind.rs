//! Encodes and decodes the kind of a node condition.
//!
//! A condition has no field for its kind on the wire, so the kind is a code at the end of its text. The code is
//! removed before the text is shown.

use std::path::Path;

use shoal_cluster::reports::condition::NodeCondition;

const DISK_FULL_CODE: &str = " [disk-full]";

/// The kinds of conditions that cause different problems and alerts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConditionKind {
    DiskFull,
    Other,
}

/// A condition that a node has reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Condition<'a> {
    pub kind: ConditionKind,
    /// The message for operators, without the code.
    pub text: &'a str,
}

impl<'a> Condition<'a> {
    pub fn decode(reported: &'a NodeCondition) -> Self {
        let text = reported.text.as_str();
        // A condition that blocks services has no code, and can end with a path from a service's spec.
        if reported.blocks.is_empty()
            && let Some(text) = text.strip_suffix(DISK_FULL_CODE)
        {
            return Self { kind: ConditionKind::DiskFull, text };
        }
        Self { kind: ConditionKind::Other, text }
    }
}

/// Returns the text that reports a nearly full disk. The advice follows the last colon.
pub(super) fn disk_full(data: &Path) -> String {
    let advice = "free some space, for example with `shoal image prune --all`";
    format!("the disk of {} is nearly full: {advice}{DISK_FULL_CODE}", data.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn code_decides_the_kind_and_is_not_shown() {
        for (sent, kind, text) in [
            ("other words [disk-full]", ConditionKind::DiskFull, "other words"),
            ("the table is nearly full", ConditionKind::Other, "the table is nearly full"),
        ] {
            let reported = NodeCondition { text: sent.to_owned(), blocks: [].into() };
            assert_eq!(Condition::decode(&reported), Condition { kind, text });
        }
    }
}
