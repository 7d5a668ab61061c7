//! Normalizes `cap_add` and `cap_drop` as the Docker CLI does.

use std::collections::BTreeSet;

const ALL: &str = "ALL";

/// Returns the sorted lists of added and dropped capabilities. `ALL` replaces the other names in its list, and a
/// capability in both lists is added.
pub fn effective(add: Option<&[String]>, drop: Option<&[String]>) -> (Vec<String>, Vec<String>) {
    let add = normalized(add.unwrap_or_default());
    let drop = normalized(drop.unwrap_or_default()).difference(&add).cloned().collect();
    (add.into_iter().collect(), drop)
}

fn normalized(names: &[String]) -> BTreeSet<String> {
    let full = |name: &String| match name.trim().to_uppercase() {
        name if name == ALL || name.starts_with("CAP_") => name,
        name => format!("CAP_{name}"),
    };
    let names: BTreeSet<String> = names.iter().map(full).collect();
    if names.contains(ALL) { [ALL.to_owned()].into() } else { names }
}
