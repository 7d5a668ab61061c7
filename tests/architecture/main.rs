//! Checks the project's structural rules: dependencies between crates and modules, module comments, and links.

mod imports;
mod sources;
mod text;
