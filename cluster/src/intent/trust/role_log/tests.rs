//! The charter, from acts in any order: who is left a manager, and which writes count.

use alloc::vec;

use super::*;
use crate::seed::Stream;

fn term(number: u8) -> Signatory {
    Signatory::ManagerTerm { node: NodeId([number; 32]), term: 0 }
}

fn mark(number: u8) -> WriteHash {
    ObjectId([number; 16])
}

fn grant(number: u8) -> RoleChange {
    RoleChange::Grant { node: NodeId([number; 32]), term: 0 }
}

/// A demotion that had seen the acts with these numbers.
fn revoke(of: Signatory, seen: &[u8]) -> RoleChange {
    RoleChange::Revoke { of, for_good: false, acts: seen.iter().copied().map(mark).collect(), pages: Vec::new() }
}

/// Takes in three managers that have sat down by the shared key (acts 1 to 3), its end (4), and these acts, each with
/// a number that is its time, too. Returns who is a manager, which must be so in whatever order they come.
fn managers(acts: &[(u8, Signatory, RoleChange)]) -> Vec<u8> {
    let mut all: Vec<_> = (1..=3).map(|number| (number, Signatory::Shared, grant(number))).collect();
    all.push((4, term(3), revoke(Signatory::Shared, &[1, 2, 3])));
    all.extend_from_slice(acts);
    let mut random = Stream::new(&[1; 32], "orders");
    let outcomes: BTreeSet<Vec<u8>> = (0..50)
        .map(|_| {
            all.sort_by_cached_key(|_| random.next());
            let mut role_log = RoleLog::default();
            for (number, by, act) in all.clone() {
                role_log.add(mark(number), by, Stamp { wall_ms: number.into(), logical: 0 }, act);
            }
            role_log.managers().map(|node| node.0[0]).collect()
        })
        .collect();
    assert_eq!(outcomes.len(), 1, "{outcomes:?}");
    outcomes.into_iter().next().unwrap()
}

#[test]
fn of_what_a_revoked_manager_did_only_what_was_seen_stands() {
    let before = (10, term(2), grant(7));
    let unseen = [(11, term(2), grant(8)), (12, term(2), revoke(term(3), &[4])), (13, term(8), grant(9))];
    let acts = [&[before, (20, term(1), revoke(term(2), &[10]))][..], &unseen].concat();
    assert_eq!(managers(&acts), [1, 3, 7]);
}

#[test]
fn neither_a_worker_nor_the_shared_key_after_its_end_makes_a_manager() {
    let usurper = [(10, term(9), grant(9)), (11, term(9), revoke(Signatory::Shared, &[]))];
    assert_eq!(managers(&usurper), [1, 2, 3]);
    assert_eq!(managers(&[(0, Signatory::Shared, grant(9))]), [1, 2, 3]);
}

#[test]
fn of_managers_that_revoke_each_other_the_first_stays() {
    assert_eq!(managers(&[(11, term(1), revoke(term(2), &[])), (10, term(2), revoke(term(1), &[]))]), [2, 3]);
    let circle = [(10, term(1), revoke(term(2), &[])), (11, term(2), revoke(term(3), &[4]))];
    assert_eq!(managers(&[&circle[..], &[(12, term(3), revoke(term(1), &[]))]].concat()), [3]);
}

#[test]
fn if_all_step_down_at_once_the_last_stays() {
    let acts: Vec<_> = (1..=3).map(|number| (20 - number, term(number), revoke(term(number), &[4]))).collect();
    assert_eq!(managers(&acts), [1]);
}

#[test]
fn somebody_is_left_whoever_demotes_whom_unseen() {
    let mut random = Stream::new(&[2; 32], "demotions");
    for _ in 0..60 {
        let mut any = || term(1 + random.below(3) as u8);
        let acts: Vec<_> = (10..15).map(|number| (number, any(), revoke(any(), &[4]))).collect();
        assert!(!managers(&acts).is_empty(), "{acts:?}");
    }
}

#[test]
fn a_cut_holds_once_its_pages_are_there_and_a_closed_one_is_not_contested() {
    let (mut role_log, at) = (RoleLog::default(), Stamp { wall_ms: 1, logical: 0 });
    for number in 1..=2 {
        role_log.add(mark(number), Signatory::Shared, at, grant(number));
    }
    let revocation = RoleChange::Revoke { of: term(2), for_good: true, acts: vec![mark(8)], pages: vec![mark(4)] };
    role_log.add(mark(3), term(1), at, revocation);
    let counts = |role_log: &RoleLog| [50, 51].map(|write| role_log.counts(&term(2), || mark(write)));
    assert_eq!(counts(&role_log), [true, true]);
    assert_eq!(role_log.add(mark(4), term(1), at, RoleChange::Page(vec![mark(50)])), Changed::Anyhow);
    assert_eq!(counts(&role_log), [true, false]);
    let contest = revoke(term(1), &[]);
    assert!(!role_log.bars(&term(2), &mark(9), &contest));
    role_log.add(mark(5), term(1), at, RoleChange::Close(vec![term(2)]));
    assert!(role_log.bars(&term(2), &mark(9), &contest));
    assert!(!role_log.bars(&term(2), &mark(8), &grant(3)), "it was listed, and only comes late");
}
