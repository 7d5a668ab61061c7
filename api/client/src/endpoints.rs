//! The methods of the client, by subject. A parameter called `name` also accepts an ID.
//!
//! An update names the `version` of the object that it is based on. If the object has changed since then, the update
//! fails with [`shoal_api::error::ErrorCode::OutOfSequence`].

mod access;
mod backups;
mod cluster;
mod containers;
mod images;
mod monitoring;
mod objects;
mod preview;
mod services;
mod stacks;
mod system;
mod volumes;
