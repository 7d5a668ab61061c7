//! Where is a slot's data, and may a task on this node use it?

pub(super) mod anonymous;
pub(super) mod claims;
mod held;
mod homes;

use self::anonymous::AnonymousVolumes;
use self::held::HeldVolumes;
use self::homes::HostPaths;

#[derive(Clone, Debug, Default)]
pub(crate) struct LocalStorage {
    pub(crate) held: HeldVolumes,
    pub(crate) anonymous: AnonymousVolumes,
    pub(crate) host_paths: HostPaths,
}
