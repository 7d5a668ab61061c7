//! Tests that a wrong clock neither delays certificates nor replaces those that work.

use super::*;
use crate::intent::model::certificates::zones::{Zone, ZoneMethod};

const YEAR_MS: u64 = 365 * DAY_MS;

impl World {
    /// Runs an attempt while the clock is a year ahead.
    fn attempt_in_future(&mut self, host: &str, outcome: Outcome) {
        self.now_ms += YEAR_MS;
        assert!(self.attempt(host, outcome));
        self.now_ms -= YEAR_MS;
    }

    fn is_misdated(&self) -> bool {
        self.with(|schedule| schedule.is_misdated(&schedule.order(HOST)))
    }

    /// Writes the corrected record, as the responsible manager does.
    fn redate(&mut self) {
        assert!(self.is_misdated());
        let mut order = self.with(|schedule| schedule.order(HOST));
        order.write.at_ms = self.now_ms;
        self.orders.insert(order.name(), order);
        assert!(!self.is_misdated());
    }
}

#[test]
fn certificate_from_the_future_is_replaced_by_a_provisional_one() {
    let mut world = World::new();
    world.records.zones = [Zone { name: HOST.into(), method: ZoneMethod::InternalCa }].into_iter().collect();
    world.attempt_in_future(HOST, Outcome::Issued);

    let until_ms = START_MS + YEAR_MS + LIFETIME_MS;
    assert_eq!(world.with(|schedule| schedule.provisional_until_ms(HOST)), Some(until_ms));
    world.lifetime_ms = until_ms - START_MS;
    assert!(world.attempt(HOST, Outcome::Issued));

    assert_eq!(world.next(HOST).unwrap().at_ms, START_MS + DAY_MS);
    assert_eq!(world.with(|schedule| schedule.provisional_until_ms(HOST)), None);
}

#[test]
fn ca_that_issues_for_the_future_causes_no_loop() {
    let mut world = World::new();
    world.attempt(HOST, Outcome::Issued);
    let stored = world.stored.get_mut(HOST).unwrap();
    stored.from_ms += YEAR_MS;
    stored.until_ms += YEAR_MS;
    assert_eq!(world.next(HOST).unwrap().at_ms, START_MS + DAY_MS);
}

#[test]
fn wrong_time_of_receipt_does_not_let_a_certificate_expire() {
    for (ahead_days, renewal_day) in [(365, 60), (59, 81)] {
        let mut world = World::new();
        world.attempt(HOST, Outcome::Issued);
        if let Source::Acme { received_ms, .. } = &mut world.stored.get_mut(HOST).unwrap().source {
            *received_ms += ahead_days * DAY_MS;
        }

        world.now_ms += 60 * DAY_MS;
        assert_eq!(world.next(HOST).unwrap().at_ms, START_MS + renewal_day * DAY_MS);
    }
}

#[test]
fn delays_from_the_future_keep_their_length() {
    let mut world = World::new();
    world.attempt_in_future(HOST, Outcome::Invalid);
    world.redate();
    assert_eq!(world.next(HOST), Some(NextAttempt { at_ms: START_MS + 3 * SECOND_MS, limit: None }));

    world.attempt_in_future(HOST, Outcome::Invalid);
    world.now_ms += YEAR_MS + MINUTE_MS;
    assert!(world.attempt(HOST, Outcome::Invalid));
    world.now_ms = START_MS;
    world.redate();
    let limit = Some(Limit::FailedValidations);
    assert_eq!(world.next(HOST), Some(NextAttempt { at_ms: START_MS + HOUR_MS, limit }));
}

#[test]
fn stored_delays_are_bounded() {
    let mut world = World::new();
    world.attempt(HOST, Outcome::Unreachable);
    let order = world.orders.values_mut().next().unwrap();
    order.next_ms = u64::MAX;
    order.retry_after_ms = u64::MAX;
    order.pauses_all = true;
    assert_eq!(world.next("other.example.com"), Some(NextAttempt { at_ms: 0, limit: None }));

    world.redate();
    assert_eq!(world.next(HOST).unwrap().at_ms, START_MS + WEEK_MS);
}

#[test]
fn orders_from_the_future_do_not_block_the_domain() {
    let mut world = World::new();
    for number in 0..45 {
        world.attempt_in_future(&format!("{number}.example.com"), Outcome::Issued);
    }
    assert!(world.attempt(HOST, Outcome::Issued));
}

#[test]
fn doubted_clock_orders_only_missing_certificates() {
    let managers = BTreeSet::from([NodeId([1; 32])]);
    let mut world = World::new();
    world.attempt(HOST, Outcome::Issued);
    world.now_ms += YEAR_MS;

    for (host, trusts_clock, is_due) in [(HOST, true, true), (HOST, false, false), ("new.example.com", false, true)] {
        let due_on =
            world.with(|schedule| Schedule { trusts_clock, ..schedule }.due_on(&schedule.order(host), &managers));
        assert_eq!(due_on.is_some(), is_due, "{host} {trusts_clock}");
    }
}
