//! The charter, from acts in any order: who is left a manager, and which writes count.

use alloc::vec;

use super::*;
use crate::seed::Stream;

fn seat(number: u8) -> Signatory {
    Signatory::Seat { node: NodeId([number; 32]), term: 0 }
}

fn mark(number: u8) -> Mark {
    ObjectId([number; 16])
}

fn grant(number: u8) -> Act {
    Act::Grant { node: NodeId([number; 32]), term: 0 }
}

/// A demotion that had seen the acts with these numbers.
fn revoke(of: Signatory, seen: &[u8]) -> Act {
    Act::Revoke { of, for_good: false, acts: seen.iter().copied().map(mark).collect(), pages: Vec::new() }
}

/// Takes in three managers that have sat down by the shared key (acts 1 to 3), its end (4), and these acts, each with
/// a number that is its time, too. Returns who is a manager, which must be so in whatever order they come.
fn managers(acts: &[(u8, Signatory, Act)]) -> Vec<u8> {
    let mut all: Vec<_> = (1..=3).map(|number| (number, Signatory::Shared, grant(number))).collect();
    all.push((4, seat(3), revoke(Signatory::Shared, &[1, 2, 3])));
    all.extend_from_slice(acts);
    let mut random = Stream::new(&[1; 32], "orders");
    let outcomes: BTreeSet<Vec<u8>> = (0..50)
        .map(|_| {
            all.sort_by_cached_key(|_| random.next());
            let mut charter = Charter::default();
            for (number, by, act) in all.clone() {
                charter.add(mark(number), by, Stamp { wall_ms: number.into(), logical: 0 }, act);
            }
            charter.managers().map(|node| node.0[0]).collect()
        })
        .collect();
    assert_eq!(outcomes.len(), 1, "{outcomes:?}");
    outcomes.into_iter().next().unwrap()
}

#[test]
fn of_what_a_revoked_manager_did_only_what_was_seen_stands() {
    let before = (10, seat(2), grant(7));
    let unseen = [(11, seat(2), grant(8)), (12, seat(2), revoke(seat(3), &[4])), (13, seat(8), grant(9))];
    let acts = [&[before, (20, seat(1), revoke(seat(2), &[10]))][..], &unseen].concat();
    assert_eq!(managers(&acts), [1, 3, 7]);
}

#[test]
fn neither_a_worker_nor_the_shared_key_after_its_end_makes_a_manager() {
    let usurper = [(10, seat(9), grant(9)), (11, seat(9), revoke(Signatory::Shared, &[]))];
    assert_eq!(managers(&usurper), [1, 2, 3]);
    assert_eq!(managers(&[(0, Signatory::Shared, grant(9))]), [1, 2, 3]);
}

#[test]
fn of_managers_that_revoke_each_other_the_first_stays() {
    assert_eq!(managers(&[(11, seat(1), revoke(seat(2), &[])), (10, seat(2), revoke(seat(1), &[]))]), [2, 3]);
    let circle = [(10, seat(1), revoke(seat(2), &[])), (11, seat(2), revoke(seat(3), &[4]))];
    assert_eq!(managers(&[&circle[..], &[(12, seat(3), revoke(seat(1), &[]))]].concat()), [3]);
}

#[test]
fn if_all_step_down_at_once_the_last_stays() {
    let acts: Vec<_> = (1..=3).map(|number| (20 - number, seat(number), revoke(seat(number), &[4]))).collect();
    assert_eq!(managers(&acts), [1]);
}

#[test]
fn somebody_is_left_whoever_demotes_whom_unseen() {
    let mut random = Stream::new(&[2; 32], "demotions");
    for _ in 0..60 {
        let mut any = || seat(1 + random.below(3) as u8);
        let acts: Vec<_> = (10..15).map(|number| (number, any(), revoke(any(), &[4]))).collect();
        assert!(!managers(&acts).is_empty(), "{acts:?}");
    }
}

#[test]
fn a_cut_holds_once_its_pages_are_there_and_a_closed_one_is_not_contested() {
    let (mut charter, at) = (Charter::default(), Stamp { wall_ms: 1, logical: 0 });
    for number in 1..=2 {
        charter.add(mark(number), Signatory::Shared, at, grant(number));
    }
    let revocation = Act::Revoke { of: seat(2), for_good: true, acts: vec![mark(8)], pages: vec![mark(4)] };
    charter.add(mark(3), seat(1), at, revocation);
    let counts = |charter: &Charter| [50, 51].map(|write| charter.counts(&seat(2), || mark(write)));
    assert_eq!(counts(&charter), [true, true]);
    assert_eq!(charter.add(mark(4), seat(1), at, Act::Page(vec![mark(50)])), Changed::Anyhow);
    assert_eq!(counts(&charter), [true, false]);
    let contest = revoke(seat(1), &[]);
    assert!(!charter.bars(&seat(2), &mark(9), &contest));
    charter.add(mark(5), seat(1), at, Act::Close(vec![seat(2)]));
    assert!(charter.bars(&seat(2), &mark(9), &contest));
    assert!(!charter.bars(&seat(2), &mark(8), &grant(3)), "it was listed, and only comes late");
}
