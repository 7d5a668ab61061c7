//! The `shoal` binary. The code is in the library, so that tests in other crates can call it.

/// `git archive` replaces this placeholder with the commit.
const ARCHIVED_COMMIT: &str = "$Format:%h$";
const CHECKED_OUT_COMMIT: &str =
    git_version::git_version!(args = ["--always", "--exclude=*", "--dirty"], fallback = "unknown");

fn main() -> std::process::ExitCode {
    shoal_api::release::set_commit(if ARCHIVED_COMMIT.starts_with('$') { CHECKED_OUT_COMMIT } else { ARCHIVED_COMMIT });
    shoal_cli::main()
}
