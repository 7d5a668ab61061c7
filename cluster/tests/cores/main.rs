//! Runs several complete cores in one process. The tests are one program, which is quicker to build than several.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod agreement;
mod authority;
mod backups;
mod canaries;
mod certificate_keys;
mod clocks;
mod closed_ports;
mod cluster;
mod conditions;
mod durability;
mod edits;
mod exits;
mod formats;
mod golden;
mod gossip;
mod hostile;
mod intent;
mod isolation;
mod last_working;
mod merges;
mod objects;
mod pauses;
mod placement;
mod plugins;
mod progress;
mod published;
mod rebalancing;
mod recovery;
mod register;
mod removal;
mod reports;
mod rollouts;
mod running_jobs;
mod salvage;
mod schedules;
mod start_failures;
mod stranded;
mod support;
mod trust;
mod users;
mod verdicts;
mod versions;
mod views;
mod volumes;
