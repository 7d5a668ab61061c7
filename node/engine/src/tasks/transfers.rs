//! Transfers the data of this node's volumes: exports, imports, moves to another node, and backups of the whole node.

mod backup;
mod snapshot;
pub(super) mod storage;
pub(super) mod volume;
