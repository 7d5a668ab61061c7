mod clocks;
mod methods;

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::{String, ToString};

use proptest::prelude::*;

use super::rate_limits::registered_domain;
use super::*;
use crate::id::ObjectId;
use crate::intent::model::certificates::{LETS_ENCRYPT, OpenOrder};
use crate::intent::model::object::ObjectName;

const HOST: &str = "app.example.com";
const START_MS: u64 = 1_800_000_000_000;
const LIFETIME_MS: u64 = 90 * DAY_MS;

/// How an attempt ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Issued,
    Invalid,
    Unreachable,
    DiesBeforeOpening,
    DiesAfterOpening,
    /// The CA issues the certificate, but then rejects the download.
    Lost,
}

/// The records, and the CA's own account of what happened.
struct World {
    settings: AcmeSettings,
    /// All records except orders and certificates.
    records: Certificates,
    https: Https,
    orders: BTreeMap<String, Order>,
    stored: BTreeMap<String, Certificate>,
    now_ms: u64,
    lifetime_ms: u64,
    ordered_ms: Vec<u64>,
    failed_ms: Vec<u64>,
    issued_ms: Vec<u64>,
}

impl World {
    fn new() -> Self {
        Self {
            settings: AcmeSettings::default(),
            records: Certificates::default(),
            https: Https::default(),
            orders: BTreeMap::new(),
            stored: BTreeMap::new(),
            now_ms: START_MS,
            lifetime_ms: LIFETIME_MS,
            ordered_ms: Vec::new(),
            failed_ms: Vec::new(),
            issued_ms: Vec::new(),
        }
    }

    fn with<T>(&self, read: impl FnOnce(Schedule<'_>) -> T) -> T {
        let records = Certificates {
            orders: self.orders.values().cloned().collect(),
            stored: self.stored.values().cloned().collect(),
            ..self.records.clone()
        };
        read(Schedule {
            records: &records,
            settings: &self.settings,
            https: &self.https,
            now_ms: self.now_ms,
            trusts_clock: true,
        })
    }

    fn next(&self, host: &str) -> Option<NextAttempt> {
        self.with(|schedule| schedule.next_attempt(&schedule.order(host)))
    }

    fn request(&mut self) {
        let order = Order { is_requested: true, ..self.with(|schedule| schedule.order(HOST)) };
        self.orders.insert(order.name(), order);
    }

    /// Runs an attempt if one is due. Returns `false` otherwise.
    fn attempt(&mut self, host: &str, outcome: Outcome) -> bool {
        let now_ms = self.now_ms;
        if self.next(host).is_none_or(|next| next.at_ms > now_ms) {
            return false;
        }

        let mut order = self.with(|schedule| schedule.order(host));
        order.write.at_ms = now_ms;
        self.with(|schedule| schedule.begin(&mut order, "account"));
        if order.open.is_none() && outcome != Outcome::Unreachable {
            self.ordered_ms.push(now_ms);
            if outcome != Outcome::DiesBeforeOpening {
                let open = OpenOrder {
                    url: String::new(),
                    thumbprint: "account".into(),
                    alpn_digest: None,
                    is_counted: false,
                };
                order.opened(open, now_ms);
            }
        }

        let failure = |kind| Failure { kind, message: "failed".into(), retry_after_ms: None };
        match outcome {
            Outcome::DiesBeforeOpening | Outcome::DiesAfterOpening => {}
            Outcome::Unreachable => self.with(|schedule| schedule.fail(&mut order, failure(FailureKind::Temporary))),
            Outcome::Invalid => {
                self.failed_ms.push(now_ms);
                self.with(|schedule| schedule.fail(&mut order, failure(FailureKind::Validation)));
            }
            Outcome::Lost => {
                self.issued_ms.push(now_ms);
                self.with(|schedule| schedule.finalize(&mut order));
                self.with(|schedule| schedule.fail(&mut order, failure(FailureKind::Refused)));
            }
            Outcome::Issued => {
                self.issued_ms.push(now_ms);
                self.with(|schedule| schedule.finalize(&mut order));
                self.store(host, order.challenge);
                order.succeeded();
            }
        }
        self.orders.insert(order.name(), order);
        true
    }

    fn store(&mut self, host: &str, challenge: Challenge) {
        let directory = self.with(|schedule| schedule.directory(host));
        let source = Source::Acme { host: host.into(), directory, challenge, received_ms: self.now_ms };
        self.stored.insert(host.into(), certificate(source, 0, host, self.now_ms, self.now_ms + self.lifetime_ms));
    }

    fn add_own(&mut self, id: u8, name: &str, until_ms: u64) {
        let source = Source::Secret { name: ObjectName::built_in(), parts: ObjectId([id; 16]), error: None };
        let own = certificate(source, id, name, 0, until_ms);
        self.stored.insert(own.name(), own);
    }
}

fn certificate(source: Source, id: u8, name: &str, from_ms: u64, until_ms: u64) -> Certificate {
    let names = Vec::from([name.to_string()]);
    Certificate { source, contents: ObjectId([id; 16]), names, issuer: String::new(), from_ms, until_ms }
}

fn most_within(events_ms: &[u64], window_ms: u64) -> usize {
    let count = |start: &u64| events_ms.iter().filter(|at| (*start..start + window_ms).contains(at)).count();
    events_ms.iter().map(count).max().unwrap_or(0)
}

#[test]
fn renews_after_two_thirds() {
    let mut world = World::new();
    assert!(world.attempt(HOST, Outcome::Issued));
    assert_eq!(world.next(HOST), Some(NextAttempt { at_ms: START_MS + 60 * DAY_MS, limit: None }));
}

#[test]
fn a_clock_that_is_ahead_causes_no_loop() {
    let mut world = World::new();
    world.attempt(HOST, Outcome::Issued);
    let stored = world.stored.get_mut(HOST).unwrap();
    stored.from_ms -= 365 * DAY_MS;
    stored.until_ms -= 365 * DAY_MS;
    assert_eq!(world.next(HOST).unwrap().at_ms, START_MS + 30 * DAY_MS);
}

#[test]
fn short_certificates_are_renewed_in_time() {
    let mut world = World { lifetime_ms: DAY_MS, ..World::new() };
    for _ in 0..30 {
        assert!(world.attempt(HOST, Outcome::Issued));
        world.now_ms += 16 * HOUR_MS;
    }
}

#[test]
fn tries_both_challenges_and_then_waits() {
    let mut world = World::new();
    let challenge = |world: &World| world.with(|schedule| schedule.order(HOST).challenge);
    world.attempt(HOST, Outcome::Invalid);
    assert_eq!(challenge(&world), Challenge::TlsAlpn);

    world.now_ms += 3 * SECOND_MS;
    assert!(world.attempt(HOST, Outcome::Invalid));
    assert_eq!(
        world.next(HOST),
        Some(NextAttempt { at_ms: START_MS + HOUR_MS, limit: Some(Limit::FailedValidations) })
    );

    for is_allowed in [true, true, false] {
        world.request();
        assert_eq!(world.attempt(HOST, Outcome::Invalid), is_allowed);
    }
}

#[test]
fn a_year_of_failures_does_not_pause_the_name() {
    let mut world = World::new();
    while world.now_ms < START_MS + 365 * DAY_MS {
        assert!(world.attempt(HOST, Outcome::Invalid));
        world.now_ms = world.next(HOST).unwrap().at_ms;
    }
    assert!((365..380).contains(&world.failed_ms.len()), "{}", world.failed_ms.len());
}

#[test]
fn a_request_does_not_override_retry_after() {
    let mut world = World::new();
    let mut order = Order::new(LETS_ENCRYPT, HOST, Challenge::Http);
    let retry_after_ms = Some(START_MS + DAY_MS);
    let failure = Failure { kind: FailureKind::Temporary, message: String::new(), retry_after_ms };
    world.with(|schedule| schedule.fail(&mut order, failure));
    world.orders.insert(order.name(), order);

    world.request();
    assert_eq!(world.next(HOST), Some(NextAttempt { at_ms: START_MS + DAY_MS, limit: Some(Limit::RetryAfter) }));
}

#[test]
fn hosts_share_the_limits_of_domain_and_account() {
    let mut world = World::new();
    let mut count = |name: fn(u32) -> String| (0..260).filter(|n| world.attempt(&name(*n), Outcome::Issued)).count();
    assert_eq!(count(|n| format!("{n}.example.com")), 45);
    assert_eq!(count(|n| format!("www.example{n}.co.uk")), 250 - 45);
    assert_eq!(world.next("new.example.org").unwrap().limit, Some(Limit::Orders));
}

#[test]
fn finds_registered_domains() {
    for (host, domain) in [("a.b.example.com", "example.com"), ("a.x.co.uk", "x.co.uk"), ("a.x.io", "x.io"), ("a", "a")]
    {
        assert_eq!(registered_domain(host), domain);
    }
}

#[test]
fn another_directory_replaces_certificates_but_keeps_its_history() {
    let mut world = World::new();
    for round in 0..6 {
        for directory in [LETS_ENCRYPT, "https://ca.example/dir"] {
            world.settings.directory = directory.into();
            assert_eq!(world.attempt(HOST, Outcome::Issued), round < 4 || directory != LETS_ENCRYPT);
            world.stored.clear();
        }
    }

    let mut world = World::new();
    world.attempt(HOST, Outcome::Issued);
    world.settings.directory = "https://ca.example/dir".into();
    assert!(world.attempt(HOST, Outcome::Issued));
}

#[test]
fn own_certificates_take_precedence() {
    let mut world = World::new();
    let serving = |world: &World| world.with(|schedule| schedule.serving(HOST).unwrap().contents.0[0]);
    world.attempt(HOST, Outcome::Issued);

    world.add_own(1, HOST, START_MS - 1);
    assert_eq!((serving(&world), world.next(HOST)), (1, None));
    world.add_own(2, "*.example.com", START_MS + 9);
    assert_eq!(serving(&world), 2);
    world.add_own(3, HOST, START_MS + 5);
    assert_eq!(serving(&world), 3);

    for uncovered in ["example.com", "a.b.example.com"] {
        assert!(world.next(uncovered).is_some());
    }
    world.settings.is_enabled = false;
    assert_eq!(world.next("example.com"), None);
}

#[test]
fn an_open_order_moves_only_when_its_manager_is_gone() {
    let [first, second] = [1, 2].map(|id| NodeId([id; 32]));
    let mut world = World::new();
    world.attempt(HOST, Outcome::DiesAfterOpening);
    world.orders.values_mut().next().unwrap().write.author = second;
    let due_on = |world: &World, managers: &[NodeId]| {
        world.with(|schedule| schedule.due_on(&schedule.order(HOST), &managers.iter().copied().collect()))
    };

    assert_eq!(due_on(&world, &[first, second]), Some(second));
    assert_eq!(due_on(&world, &[first]), Some(first));
    world.now_ms += ABANDONED_MS;
    assert_eq!(due_on(&world, &[first, second]), Some(first));

    world.attempt(HOST, Outcome::Unreachable);
    world.now_ms += MINUTE_MS;
    assert_eq!(due_on(&world, &[first, second]), Some(second));
    world.attempt(HOST, Outcome::Issued);
    assert_eq!(world.ordered_ms.len(), 1);
}

#[test]
fn records_outlive_their_service() {
    let mut world = World::new();
    world.attempt(HOST, Outcome::Issued);

    for (age_ms, count) in [(WEEK_MS, 0), (WEEK_MS + 1, 1), (LIFETIME_MS + 1, 2)] {
        let find = |schedule: Schedule<'_>| {
            Unneeded::find(schedule.records, &Https::default(), &Objects::default(), START_MS + age_ms)
        };
        assert_eq!(world.with(find).0.len(), count);
    }
}

proptest! {
    #[test]
    fn no_sequence_reaches_the_limits_of_lets_encrypt(
        steps in prop::collection::vec((0..6_usize, any::<bool>(), 0..30_u32), 0..200),
    ) {
        use Outcome::*;
        let mut world = World::new();
        for (outcome, is_requested, pause) in steps {
            if is_requested {
                world.request();
            }

            // The CA validates an order soon after it was opened, so time does not pass while an order is open.
            world.attempt(HOST, [Issued, Invalid, Unreachable, DiesBeforeOpening, DiesAfterOpening, Lost][outcome]);
            if world.orders.values().all(|order| order.open.is_none()) {
                world.now_ms += 1 << pause;
            }
        }

        prop_assert!(most_within(&world.failed_ms, HOUR_MS) < 5);
        prop_assert!(most_within(&world.issued_ms, WEEK_MS) < 5);
    }
}

#[test]
fn failures_of_one_side_of_a_partition_end_with_the_certificate_of_the_other() {
    let mut failing = World::new();
    assert!(failing.attempt(HOST, Outcome::Unreachable));
    let mut healed = World::new();
    assert!(healed.attempt(HOST, Outcome::Issued));
    let renewal = healed.next(HOST);

    healed.orders = failing.orders;
    let order = healed.with(|schedule| schedule.order(HOST));
    assert_eq!((order.error, order.history.issued_ms), (None, Vec::from([START_MS])));
    assert_eq!(healed.next(HOST), renewal);
}

#[test]
fn renewal_that_never_starts_becomes_overdue() {
    let mut world = World::new();
    assert!(world.attempt(HOST, Outcome::Issued));

    for (day, is_overdue) in [(62, false), (64, true)] {
        world.now_ms = START_MS + day * DAY_MS;
        assert_eq!(world.with(|schedule| schedule.is_overdue(HOST)), is_overdue);
    }
}
