//! The commit that the running program was built from, and the release before it.
//!
//! Only the program's `main` knows the commit at compile time, so that a new commit rebuilds no library.

use std::sync::OnceLock;

/// The previous release. No older release can run next to this release, or serve its client.
pub const PREVIOUS_VERSION: &str = "0.5.0";

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the commit. Only the first call has an effect.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the abbreviated commit, or `unknown`.
pub fn commit() -> &'static str {
    COMMIT.get().unwrap_or(&"unknown")
}

/// Returns `true` if a version such as `0.4.0` is older than [`PREVIOUS_VERSION`].
pub fn is_unsupported(version: &str) -> bool {
    numbers(version).is_some_and(|version| Some(version) < numbers(PREVIOUS_VERSION))
}

/// Returns `true` if a version is newer than [`PREVIOUS_VERSION`].
pub fn is_current(version: &str) -> bool {
    numbers(version) > numbers(PREVIOUS_VERSION)
}

fn numbers(version: &str) -> Option<Vec<u32>> {
    version.split('.').map(|number| number.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert!(is_unsupported("0.4.0"));
        assert!(is_current(env!("CARGO_PKG_VERSION")) && !is_current(PREVIOUS_VERSION) && !is_current("unknown"));
        for version in [PREVIOUS_VERSION, env!("CARGO_PKG_VERSION"), "0.100.0", "1.0.0", "unknown"] {
            assert!(!is_unsupported(version), "{version}");
        }
    }
}
