//! The table with which a deployment or a restore shows what it will do.

/// Returns the line of one object, such as `create  service  web`. The note may be empty.
pub fn line(action: &str, kind: &str, name: &str, note: &str) -> String {
    let line = format!("{action:<6}  {kind:<7}  {name}");
    if note.is_empty() { line } else { format!("{line}  ({note})") }
}

/// Returns the last line, which says how often each of the `counted` actions occurs.
pub fn summary(counted: &[&str], actions: &[&str]) -> String {
    let count = |word: &&str| format!("{} to {word}", actions.iter().filter(|action| *action == word).count());
    counted.iter().map(count).collect::<Vec<_>>().join(", ")
}
