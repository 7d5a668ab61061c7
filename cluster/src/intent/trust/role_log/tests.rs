//! Tests which managers and writes remain after role changes that arrive in any order.

use alloc::vec;

use super::*;
use crate::seed::Stream;

fn term(number: u8) -> Signatory {
    Signatory::ManagerTerm { node: NodeId([number; 32]), term: 0 }
}

fn hash_of(number: u8) -> WriteHash {
    ObjectId([number; 16])
}

fn grant(number: u8) -> RoleChange {
    RoleChange::Grant { node: NodeId([number; 32]), term: 0 }
}

/// Creates a demotion that lists the role changes with the numbers in `seen`.
fn revoke(of: Signatory, seen: &[u8]) -> RoleChange {
    RoleChange::Revoke {
        of,
        for_good: false,
        acts: seen.iter().copied().map(hash_of).collect(),
        pages: Vec::new(),
        witnesses: Vec::new(),
    }
}

/// Returns the managers that remain after `changes`, and checks that the order of arrival does not matter.
///
/// Each change is given as `(number, author, change)`, where the number is both its hash and its time. The log always
/// starts with three managers that the shared key granted (changes 1 to 3) and the revocation of that key (change 4).
fn managers(changes: &[(u8, Signatory, RoleChange)]) -> Vec<u8> {
    let mut all: Vec<_> = (1..=3).map(|number| (number, Signatory::Shared, grant(number))).collect();
    all.push((4, term(3), revoke(Signatory::Shared, &[1, 2, 3])));
    all.extend_from_slice(changes);

    let mut random = Stream::new(&[1; 32], "orders");
    let mut outcomes: BTreeSet<Vec<u8>> = BTreeSet::new();
    for _ in 0..50 {
        all.sort_by_cached_key(|_| random.next());
        let mut role_log = RoleLog::default();
        for (number, by, change) in all.clone() {
            role_log.add(hash_of(number), by, Stamp { wall_ms: number.into(), logical: 0 }, change);
        }
        outcomes.insert(role_log.managers().map(|node| node.0[0]).collect());
    }

    assert_eq!(outcomes.len(), 1, "{outcomes:?}");
    outcomes.into_iter().next().unwrap()
}

#[test]
fn revocation_keeps_only_listed_changes() {
    let before = (10, term(2), grant(7));
    let unseen = [(11, term(2), grant(8)), (12, term(2), revoke(term(3), &[4])), (13, term(8), grant(9))];
    let changes = [&[before, (20, term(1), revoke(term(2), &[10]))][..], &unseen].concat();
    assert_eq!(managers(&changes), [1, 3, 7]);
}

#[test]
fn worker_or_revoked_shared_key_cannot_grant() {
    let by_worker = [(10, term(9), grant(9)), (11, term(9), revoke(Signatory::Shared, &[]))];
    assert_eq!(managers(&by_worker), [1, 2, 3]);
    assert_eq!(managers(&[(0, Signatory::Shared, grant(9))]), [1, 2, 3]);
}

#[test]
fn earliest_mutual_revocation_wins() {
    assert_eq!(managers(&[(11, term(1), revoke(term(2), &[])), (10, term(2), revoke(term(1), &[]))]), [2, 3]);

    let cycle = [
        (10, term(1), revoke(term(2), &[])),
        (11, term(2), revoke(term(3), &[4])),
        (12, term(3), revoke(term(1), &[])),
    ];
    assert_eq!(managers(&cycle), [3]);
}

#[test]
fn last_manager_cannot_step_down() {
    let changes: Vec<_> = (1..=3).map(|number| (20 - number, term(number), revoke(term(number), &[4]))).collect();
    assert_eq!(managers(&changes), [1]);
}

#[test]
fn concurrent_demotions_leave_a_manager() {
    let mut random = Stream::new(&[2; 32], "demotions");
    for _ in 0..60 {
        let mut any = || term(1 + random.below(3) as u8);
        let changes: Vec<_> = (10..15).map(|number| (number, any(), revoke(any(), &[4]))).collect();
        assert!(!managers(&changes).is_empty(), "{changes:?}");
    }
}

#[test]
fn revocation_needs_pages_and_close_is_final() {
    let mut role_log = RoleLog::default();
    let at = Stamp { wall_ms: 1, logical: 0 };
    for number in 1..=2 {
        role_log.add(hash_of(number), Signatory::Shared, at, grant(number));
    }

    let revocation = RoleChange::Revoke {
        of: term(2),
        for_good: true,
        acts: vec![hash_of(8)],
        pages: vec![hash_of(4)],
        witnesses: Vec::new(),
    };
    role_log.add(hash_of(3), term(1), at, revocation);
    let accepted = |role_log: &RoleLog| [50, 51].map(|write| role_log.accepts(&term(2), || hash_of(write)));
    assert_eq!(accepted(&role_log), [true, true]);

    assert_eq!(role_log.add(hash_of(4), term(1), at, RoleChange::Page(vec![hash_of(50)])), Effect::MayRevoke);
    assert_eq!(accepted(&role_log), [true, false]);

    let dispute = revoke(term(1), &[]);
    assert!(!role_log.bars(&term(2), &hash_of(9), &dispute));
    role_log.add(hash_of(5), term(1), at, RoleChange::Close(vec![term(2)]));
    assert!(role_log.bars(&term(2), &hash_of(9), &dispute));
    assert!(!role_log.bars(&term(2), &hash_of(8), &grant(3)), "a listed change may arrive late");
}

#[test]
fn rival_revocations_of_shared_key_leave_managers() {
    // Node 7 has not caught up, and its clock is behind.
    let late =
        [(10, Signatory::Shared, grant(7)), (11, term(7), grant(3)), (0, term(7), revoke(Signatory::Shared, &[10]))];
    assert_eq!(managers(&late), [1, 2, 3]);
}
