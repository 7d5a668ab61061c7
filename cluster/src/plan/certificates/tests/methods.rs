//! Tests the rules for zones, wildcards, private CAs and suggested renewals.

use super::*;
use crate::intent::model::certificates::zones::{DnsProvider, TxtRecord, Zone, ZoneMethod};
use crate::intent::model::service::https::Route;

const WILDCARD: &str = "*.example.com";

fn provider() -> DnsProvider {
    DnsProvider { name: "p".into(), secret: ObjectName::built_in(), propagation_ms: 0, resolver: None }
}

impl World {
    fn add_zone(&mut self, name: &str, method: ZoneMethod) {
        self.records.zones = self.records.zones.iter().cloned().chain([Zone { name: name.into(), method }]).collect();
    }

    fn route(&mut self, host: &str) {
        self.https.routes.insert(Route { host: host.into(), path: String::new() }, Vec::new());
    }

    fn method(&self, host: &str) -> Result<Method, NoMethod> {
        self.with(|schedule| schedule.method(host))
    }

    fn served_name(&self) -> String {
        self.with(|schedule| schedule.serving(HOST).unwrap().names[0].clone())
    }
}

#[test]
fn the_most_specific_zone_chooses_the_method() {
    let mut world = World::new();
    world.add_zone("example.com", ZoneMethod::Dns(provider()));
    world.add_zone("office.example.com", ZoneMethod::InternalCa);

    for (host, expected) in [
        ("example.com", Ok(Method::Dns)),
        (WILDCARD, Ok(Method::Dns)),
        ("a.office.example.com", Ok(Method::InternalCa)),
        ("myexample.com", Ok(Method::Ports)),
        ("*.example.org", Err(NoMethod::WildcardWithoutZone)),
    ] {
        assert_eq!(world.method(host), expected, "{host}");
    }

    world.settings.is_enabled = false;
    assert_eq!(world.method(HOST), Err(NoMethod::AcmeOff));
    assert_eq!(world.method("office.example.com"), Ok(Method::InternalCa));
}

#[test]
fn private_names_use_the_internal_ca_instead_of_lets_encrypt() {
    let mut world = World::new();
    for host in ["app.lan", "*.apps.internal", "app.localhost", "nas"] {
        assert_eq!(world.method(host), Ok(Method::InternalCa), "{host}");
    }

    world.settings.directory = "https://ca.lan/dir".into();
    assert_eq!(world.method("app.lan"), Ok(Method::Ports));
}

#[test]
fn a_private_ca_has_no_shared_limits() {
    let mut world = World::new();
    world.settings.directory = "https://ca.lan/dir".into();
    assert!((0..260).all(|number| world.attempt(&format!("{number}.example.com"), Outcome::Issued)));
}

#[test]
fn a_pause_before_the_order_applies_to_all_hosts() {
    let mut world = World::new();
    let mut order = Order { retry_after_ms: START_MS + HOUR_MS, ..Order::new(LETS_ENCRYPT, HOST, Challenge::Http) };
    world.orders.insert(order.name(), order.clone());
    assert_eq!(world.next("example.org").unwrap().limit, None);

    order.not_ordered();
    world.orders.insert(order.name(), order);
    assert_eq!(world.next("example.org").unwrap().limit, Some(Limit::RetryAfter));
}

#[test]
fn a_wildcard_route_covers_other_hosts_without_a_gap() {
    let mut world = World::new();
    world.route(WILDCARD);
    assert!(world.attempt(HOST, Outcome::Issued), "a wildcard without a zone covers nothing");

    world.add_zone("example.com", ZoneMethod::Dns(provider()));
    assert_eq!((world.next(HOST), world.served_name().as_str()), (None, HOST));
    assert!(world.next("example.com").is_some() && world.next("a.b.example.com").is_some());
    assert!(world.attempt(WILDCARD, Outcome::Issued));
    assert_eq!(world.served_name(), WILDCARD);

    world.https = Https::default();
    world.stored.remove(HOST);
    assert_eq!(world.served_name(), WILDCARD);
    assert!(world.attempt(HOST, Outcome::Issued));
    assert_eq!(world.served_name(), HOST);
}

#[test]
fn wildcards_directly_under_a_public_suffix_are_rejected() {
    for name in ["*.lan", "*.internal", "*.local", "*.test", "*.com", "*.home.arpa", "*.in-addr.arpa", "*.co.uk"] {
        assert!(is_rejected_wildcard(name), "{name}");
    }
    for name in ["*.apps.lan", "*.apps.home.arpa", "*.example.co.uk", "*.example.com", "home.arpa", "app.lan", "nas"] {
        assert!(!is_rejected_wildcard(name), "{name}");
    }
}

#[test]
fn a_rejected_wildcard_does_not_replace_the_certificate_of_a_host() {
    let mut world = World::new();
    assert!(world.attempt("app.home.arpa", Outcome::Issued));
    for wildcard in ["*.home.arpa", "*.apps.home.arpa"] {
        world.route(wildcard);
        assert!(world.attempt(wildcard, Outcome::Issued));
    }

    world.with(|schedule| {
        assert_eq!(schedule.serving("app.home.arpa").unwrap().names, ["app.home.arpa"]);
        assert_eq!(schedule.rejected_wildcard("app.home.arpa"), None);
        assert_eq!(schedule.rejected_wildcard("*.home.arpa"), Some("*.home.arpa"));
        assert_eq!(schedule.rejected_wildcard("*.apps.home.arpa"), None);
        assert_eq!(schedule.ordered_name("app.apps.home.arpa"), "*.apps.home.arpa");
    });
    assert!(world.next("app.home.arpa").is_some(), "the certificate is still renewed");
}

#[test]
fn a_host_under_a_rejected_wildcard_gets_its_own_certificate() {
    let mut world = World::new();
    world.route("*.home.arpa");
    assert!(world.attempt("*.home.arpa", Outcome::Issued));

    world.with(|schedule| assert_eq!(schedule.rejected_wildcard("app.home.arpa"), Some("*.home.arpa")));
    assert!(world.attempt("app.home.arpa", Outcome::Issued));
    world.with(|schedule| assert_eq!(schedule.serving("app.home.arpa").unwrap().names, ["app.home.arpa"]));
}

/// The user's clients may accept the wildcard, and may not trust the internal CA.
#[test]
fn a_rejected_wildcard_in_a_secret_is_served_and_reported() {
    let mut world = World::new();
    world.add_own(1, "*.lan", START_MS + LIFETIME_MS);
    assert_eq!(world.next("app.lan"), None);
    world.with(|schedule| assert_eq!(schedule.rejected_wildcard("app.lan"), Some("*.lan")));

    world.add_own(2, "app.lan", START_MS + DAY_MS);
    world.with(|schedule| assert_eq!(schedule.rejected_wildcard("app.lan"), None));
}

#[test]
fn a_new_zone_ends_the_back_off_and_waiting_is_no_failure() {
    let mut world = World::new();
    world.attempt(HOST, Outcome::Invalid);
    world.add_zone("example.com", ZoneMethod::Dns(provider()));
    assert!(world.attempt(HOST, Outcome::DiesAfterOpening));

    let before = world.with(|schedule| schedule.order(HOST));
    let mut order = before.clone();
    world.with(|schedule| {
        schedule.wait(&mut order);
        assert_eq!(schedule.next_attempt(&order).unwrap().at_ms, START_MS + 10 * SECOND_MS);
        schedule.begin(&mut order, "account");
    });
    assert_eq!((order.challenge, order), (Challenge::Dns, before));
}

#[test]
fn a_txt_record_lasts_as_long_as_its_order() {
    let mut world = World::new();
    world.add_zone("example.com", ZoneMethod::Dns(provider()));
    let record = TxtRecord {
        name: String::new(),
        value: String::new(),
        zone: String::new(),
        provider: provider(),
        host: HOST.into(),
        order_url: String::new(),
        order_sequence: 0,
        directory: LETS_ENCRYPT.into(),
        is_published: true,
        at_ms: START_MS,
    };
    assert!(!world.with(|schedule| schedule.is_obsolete(&record)), "the order has not arrived");

    world.attempt(HOST, Outcome::DiesAfterOpening);
    assert!(world.with(|schedule| schedule.is_obsolete(&record)), "no service has the host");
    world.route(HOST);
    assert!(!world.with(|schedule| schedule.is_obsolete(&record)));

    let of_other_side = TxtRecord { order_url: "other".into(), ..record.clone() };
    assert!(world.with(|schedule| schedule.is_obsolete(&of_other_side)));
    world.attempt(HOST, Outcome::Issued);
    assert!(world.with(|schedule| schedule.is_obsolete(&record)));
}

#[test]
fn suggested_renewals_are_followed_within_bounds() {
    let mut world = World::new();
    world.attempt(HOST, Outcome::Issued);

    let cases = [(0, 10, 10 * DAY_MS), (0, 0, LIFETIME_MS / 1_000), (0, 99, 81 * DAY_MS), (1, 10, 60 * DAY_MS)];
    for (id, day, expected_ms) in cases {
        let from_ms = START_MS + day * DAY_MS;
        let renewal =
            SuggestedRenewal { host: HOST.into(), contents: ObjectId([id; 16]), from_ms, until_ms: from_ms + 1 };
        world.records.renewals = [renewal].into_iter().collect();
        assert_eq!(world.next(HOST).unwrap().at_ms, START_MS + expected_ms);
    }
}
