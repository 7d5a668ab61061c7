//! Selects the suspects whose hosts this node checks. See `docs/internals/membership.md#silent-hosts`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use shoal_cluster::NodeId;
use shoal_cluster::membership::host_check::CHECKERS;
use shoal_cluster::membership::member::{Member, MemberState};

/// Returns the suspects of which this node is one of the first [`CHECKERS`] alive successors on the ring of ids.
pub(crate) fn to_check<'a>(members: impl Iterator<Item = &'a Member>, own: NodeId) -> BTreeSet<(NodeId, u64)> {
    let mut predecessors: Vec<_> = members.filter(|member| member.id != own).collect();
    if predecessors.iter().all(|member| member.state != MemberState::Suspect) {
        return BTreeSet::new();
    }
    predecessors.sort_by_key(|member| (member.id > own, Reverse(member.id)));

    let mut suspects = BTreeSet::new();
    let mut alive = 0;
    for member in predecessors {
        match member.state {
            MemberState::Suspect if alive < CHECKERS => {
                suspects.insert((member.id, member.incarnation));
            }
            MemberState::Alive => alive += 1,
            MemberState::Suspect | MemberState::Down | MemberState::Left => {}
        }
    }
    suspects
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_suspect_is_checked_by_a_few_alive_nodes() {
        let mut views = crate::testing::views();
        let template = views.members[0].clone();
        let state = |number| match number {
            17 | 18 => MemberState::Suspect,
            1 => MemberState::Down,
            _ => MemberState::Alive,
        };
        views.members = (0..20)
            .map(|number| Member { id: NodeId([number; 32]), state: state(number), ..template.clone() })
            .collect();

        let checks = |own: &u8| {
            to_check(views.members.iter(), NodeId([*own; 32])).contains(&(NodeId([17; 32]), template.incarnation))
        };
        let checkers: Vec<u8> = (0..20).filter(|own| state(*own) == MemberState::Alive).filter(checks).collect();
        assert_eq!(checkers, [0, 2, 3, 4, 5, 6, 7, 19]);
    }
}
