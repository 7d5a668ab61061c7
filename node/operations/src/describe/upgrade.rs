//! Determines what delays an upgrade, and which members run a release that is too old.

use shoal_cluster::Views;
use shoal_cluster::intent::format::Upgrade;
use shoal_cluster::membership::member::Member;
use shoal_cluster::wire::extension::{FORMAT, FORMAT_OLDEST};

/// Returns `true` if only an operator's hold keeps the cluster from a newer format.
pub fn is_held_back(upgrade: &Upgrade) -> bool {
    // A hold below the active format cannot lower that format.
    upgrade.held.is_some_and(|held| held.max(upgrade.in_force) < upgrade.possible)
}

/// Returns `true` if this release rejects the connections of the release that a member last ran.
pub(crate) fn is_rejected(upgrade: &Upgrade, member: &Member) -> bool {
    // The previous release follows the rules of the stored format, and this release has no rules below the floor.
    let needed = if upgrade.stored < FORMAT_OLDEST { FORMAT } else { FORMAT_OLDEST };
    member.meta.wire_version < needed
}

/// Returns `true` if a member is up, and its record can be trusted to show the release that it runs.
///
/// Right after all daemons were stopped for an upgrade, the stored records still show the old releases as up.
pub fn runs_recorded_release(views: &Views, member: &Member) -> bool {
    if !member.state.is_up() {
        return false;
    }
    if member.meta.wire_version >= FORMAT_OLDEST {
        return true;
    }

    // The previous release still accepts such a member, and reports it as alive.
    let is_witness = |other: &Member| other.meta.wire_version == FORMAT_OLDEST && !is_rejected(&views.upgrade, other);
    let has_witness = views.members.iter().any(|other| other.state.is_up() && is_witness(other));
    views.settled && has_witness
}
