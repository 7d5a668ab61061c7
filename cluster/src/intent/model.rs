//! The objects that intent stores: services, nodes, networks, secrets, configs and volumes.

pub mod access;
pub mod backups;
pub mod canary;
pub mod certificates;
pub mod constraint;
pub mod contents;
pub mod deployment;
pub(crate) mod edits;
pub mod history;
pub mod image_tag;
pub mod job;
pub mod monitoring;
pub mod node;
pub mod object;
pub mod removed;
pub(crate) mod rollback;
pub mod runs;
pub mod schedule;
pub mod service;
pub mod share;
pub mod table;
pub mod update;
pub mod verbatim;
pub(crate) mod verdicts;
pub mod volume;
pub mod volume_data;
