//! Finds the input interfaces by which another firewall filters forwarded packets.
//!
//! Such a rule cannot match a packet that arrives through a shortcut. The input is `nft --terse list ruleset`.

use std::collections::{BTreeMap, BTreeSet};

use super::foreign::is_known;

/// The input interfaces that a rule selects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Selected {
    /// A name, which may end in `*`.
    Named(String),
    /// The listing does not show the names, for example because they are in a set.
    Unknown,
}

impl Selected {
    /// Returns the condition of a rule for these interfaces.
    pub(super) fn condition(&self) -> String {
        match self {
            Self::Named(name) => format!("iifname \"{name}\""),
            Self::Unknown => String::new(),
        }
    }
}

/// Returns the interfaces of the rules that can drop a forwarded packet, directly or in a chain that they call.
pub(super) fn filtered_interfaces(ruleset: &str) -> BTreeSet<Selected> {
    let mut rules: BTreeMap<(&str, &str), Vec<Vec<&str>>> = BTreeMap::new();
    let mut reached = Vec::new();
    let mut table = "";
    let mut chain = "";
    for line in ruleset.lines() {
        let words: Vec<&str> = line.split([' ', '\t', ',']).filter(|word| !word.is_empty()).collect();
        match words[..] {
            ["table", ..] => table = line.trim_start_matches("table ").trim_end_matches(" {"),
            ["chain", name, "{"] => chain = name,
            // The bridge family does not see routed packets.
            ["type", "filter", "hook", "forward", ..] if !is_known(table) && !table.starts_with("bridge ") => {
                reached.push((table, chain));
            }
            _ => rules.entry((table, chain)).or_default().push(words),
        }
    }

    let mut interfaces = BTreeSet::new();
    while let Some((table, chain)) = reached.pop() {
        // Each chain is read once, because it is removed.
        for rule in rules.remove(&(table, chain)).unwrap_or_default() {
            let calls = rule.windows(2).filter(|pair| matches!(pair[0], "jump" | "goto"));
            reached.extend(calls.map(|pair| (table, pair[1])));

            if rule.iter().any(|word| matches!(*word, "drop" | "reject" | "\"REJECT\"" | "jump" | "goto")) {
                interfaces.extend(selected(&rule));
            }
        }
    }
    interfaces
}

/// A rule that excludes interfaces also applies to the shortcut, so it selects none.
fn selected(rule: &[&str]) -> Vec<Selected> {
    let Some(position) = rule.iter().position(|word| matches!(*word, "iif" | "iifname")) else { return Vec::new() };
    match rule[position + 1..] {
        ["!=", ..] | [] => Vec::new(),
        ["{", ref list @ ..] | ["vmap", "{", ref list @ ..] => {
            let items = list.iter().take_while(|word| **word != "}");
            items.filter(|word| word.starts_with('"')).map(|word| named(word)).collect()
        }
        [word, ..] => vec![named(word)],
    }
}

fn named(word: &str) -> Selected {
    let is_plain = |name: &&str| name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.*".contains(letter));
    let name = word.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    name.filter(is_plain).map_or(Selected::Unknown, |name| Selected::Named(name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(rule: &str) -> Vec<String> {
        let ruleset = format!(
            "table ip filter {{\n\tchain INPUT {{\n\t\ttype filter hook input priority filter; policy accept;\n\
             \t\tiifname \"eth9\" drop\n\t}}\n\
             \tchain FORWARD {{\n\t\ttype filter hook forward priority filter; policy accept;\n\
             \t\tcounter packets 0 bytes 0 jump DOCKER-USER\n\t}}\n\
             \tchain DOCKER-USER {{\n\t\t{rule}\n\t}}\n}}\n"
        );
        filtered_interfaces(&ruleset).iter().map(Selected::condition).collect()
    }

    #[test]
    fn only_rules_that_can_drop_by_interface_count() {
        assert_eq!(found(r#"iifname "eth0" ip saddr != 192.0.2.0/24 drop"#), [r#"iifname "eth0""#]);
        assert_eq!(found(r#"iif { "a", "b*" } jump mine"#), [r#"iifname "a""#, r#"iifname "b*""#]);
        assert_eq!(found(r#"iifname vmap { "eth0" : goto mine }"#), [r#"iifname "eth0""#]);
        assert_eq!(found("iifname @outside reject"), [""]);
        for rule in [r#"iifname "wg0" accept"#, r#"iifname != "wg0" drop"#, "ip saddr 192.0.2.9 drop"] {
            assert_eq!(found(rule), Vec::<String>::new(), "{rule}");
        }
    }
}
