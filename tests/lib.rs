//! This package contains only tests. `architecture/` checks the repository's structure. The other suites run the
//! real binary, so `cli/Cargo.toml` declares them.
