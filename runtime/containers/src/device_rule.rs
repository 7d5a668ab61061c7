//! Parses device cgroup rules, such as `c 189:* rwm`.

use super::ContainerSpec;

/// Allows access to all matching devices. `None` matches any number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DeviceRule<'a> {
    /// `c` or `b`.
    pub(super) kind: &'static str,
    pub(super) major: Option<i32>,
    pub(super) minor: Option<i32>,
    pub(super) access: &'a str,
}

/// Parses one rule. The type `a` results in one rule for each type of device.
pub(super) fn parse(text: &str) -> Option<Vec<DeviceRule<'_>>> {
    let (kind, rest) = text.split_once(' ')?;
    let (numbers, access) = rest.split_once(' ')?;
    let (major, minor) = numbers.split_once(':')?;

    let number = |text: &str| match text {
        "*" => Some(None),
        digits => digits.parse::<i32>().ok().filter(|number| *number >= 0).map(Some),
    };
    let major = number(major)?;
    let minor = number(minor)?;

    let has_access = (1..=3).contains(&access.len()) && access.chars().all(|letter| "rwm".contains(letter));
    if !has_access || !matches!(kind, "a" | "b" | "c") {
        return None;
    }

    let kinds = ["b", "c"].into_iter().filter(|one| kind == "a" || kind == *one);
    Some(kinds.map(|kind| DeviceRule { kind, major, minor, access }).collect())
}

/// Returns the rules of a valid spec.
pub(super) fn of(spec: &ContainerSpec) -> Vec<DeviceRule<'_>> {
    spec.device_rules.iter().filter_map(|text| parse(text)).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_have_docker_syntax() {
        assert_eq!(parse("c 7:* rw").unwrap(), [DeviceRule { kind: "c", major: Some(7), minor: None, access: "rw" }]);
        assert_eq!(parse("a *:* m").unwrap().len(), 2);

        for text in ["", "c 7:1", "c 7:1 ", "x 7:1 r", "c 7 r", "c -1:1 r", "c 7:1 rx", "c 7:1 r\na"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
