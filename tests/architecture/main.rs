//! Checks the project's structural rules: dependencies between crates and modules, comments, links and scripts.

mod imports;
mod scripts;
mod sources;
mod text;
