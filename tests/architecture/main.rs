//! Checks the project's structural rules: dependencies between crates and modules, comments, links and scripts.

mod agent;
mod client;
mod features;
mod imports;
mod releases;
mod scripts;
mod sources;
mod text;
