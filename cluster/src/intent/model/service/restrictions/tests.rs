use alloc::string::ToString;
use alloc::vec;

use itertools::Itertools;
use proptest::prelude::*;

use super::*;
use crate::intent::model::service::{ImageRef, TaskSpec};

/// Builds a spec from words such as `8080:80`, `8080:80@127.0.0.1` and `allow=10.0.0.0/8`.
fn spec(words: &str) -> ServiceSpec {
    let image = ImageRef { reference: "web:1".into(), digest: None };
    let mut spec = ServiceSpec::new(Name::new("web").unwrap(), 1, TaskSpec::new(image));
    for word in words.split_whitespace() {
        if let Some((key, value)) = word.split_once('=') {
            spec.labels.insert(format!("shoal.{key}"), value.into());
            continue;
        }

        let (numbers, name) = word.split_at(word.find('@').unwrap_or(word.len()));
        let (published, target) = numbers.split_once(':').unwrap();
        spec.endpoint.ports.push(Port {
            name: name.into(),
            protocol: Protocol::Tcp,
            target: target.parse().unwrap(),
            published: published.parse().unwrap(),
            mode: PublishMode::Ingress,
        });
    }
    spec
}

/// Each case has the current spec, the earlier spec, and the result of the rollback.
fn check_rollbacks(common: &str, cases: &[[&str; 3]]) {
    for case in cases {
        let [current, earlier, expected] = case.map(|words| spec(&format!("{common} {words}")));
        let mut restored = earlier.clone();
        let kept = restored.keep_restrictions(&current, &[], &Attachments::Restore);
        assert_eq!(restored, expected, "{case:?}");
        assert_eq!(kept.is_some(), restored != earlier, "{case:?}");
    }
}

#[test]
fn rollback_keeps_the_narrower_port() {
    let cases = [
        ["80:80@127.0.0.1", "80:81", "80:81@127.0.0.1"],
        ["80:80", "80:80@127.0.0.1", "80:80@127.0.0.1"],
        ["80:80@10.0.0.1", "80:80@127.0.0.1", "80:80@127.0.0.1"],
        ["80:80@10.0.0.1", "80:80@10.0.0.2", "80:80@10.0.0.1"],
        ["81:80", "80:80", "80:80"],
        ["81:80@127.0.0.1", "80:80", "80:80@127.0.0.1"],
        ["", "80:80", ""],
        ["81:80", "80:80 81:80", "81:80"],
        ["90:90", "80:80", "80:80"],
        ["90:90@127.0.0.1", "80:80", "80:80@127.0.0.1"],
        ["90:90", "80:80 81:81", ""],
        ["80:80 90:90", "80:80 81:81", "80:80"],
        ["https=a.test:80", "80:80", "80:80"],
        ["https=a.test:80 https.basic-auth=staff", "80:80", ""],
        ["https=a.test:80", "https=a.test:80 8080:80", "https=a.test:80"],
    ];
    check_rollbacks("", &cases);
}

#[test]
fn rollback_keeps_the_narrower_labels() {
    let cases = [
        ["allow=10.0.0.0/16", "", "allow=10.0.0.0/16"],
        ["allow=10.0.0.0/16", "allow=10.0.0.0/8", "allow=10.0.0.0/16"],
        ["allow=10.0.0.0/16", "allow=192.0.2.1", "allow=10.0.0.0/16"],
        ["allow=10.0.0.0/9,10.128.0.0/9", "allow=10.0.0.0/8", "allow=10.0.0.0/8"],
        ["", "allow=10.0.0.0/8", "allow=10.0.0.0/8"],
        ["https.basic-auth=staff", "", "https.basic-auth=staff"],
        ["https.basic-auth=staff", "https.basic-auth=former", "https.basic-auth=staff"],
        ["", "https.basic-auth=staff", "https.basic-auth=staff"],
        ["", "https.trusted-proxies=10.0.0.1 https.proxy-protocol=10.0.0.1 deploy-keys=trusted", ""],
        ["https.trusted-proxies=10.0.0.1 deploy-keys=trusted", "", ""],
    ];
    check_rollbacks("https=a.test:80", &cases);

    check_rollbacks("", &[["https=a.test:80 https.basic-auth=staff allow=10.0.0.1", "", ""]]);
}

#[test]
fn rollback_keeps_a_removed_route_closed() {
    let cases = [
        ["", "https=a.test:80 https.basic-auth=staff", "https.basic-auth=staff"],
        ["https=a.test:81", "https=a.test:80/h2c,b.test:80", "https=a.test:80/h2c"],
        ["https=a.test:80", "https=a.test:80,b.test:80 https.redirect=b.test", "https=a.test:80"],
        ["https=a.test/public:81", "https=a.test:80", "https=a.test/public:80"],
        ["https=www.a.test:80", "https=*.a.test:80", "https=www.a.test:80"],
        ["8080:80@127.0.0.1", "https=a.test:80", ""],
        ["https=a.test/api/v2:81", "https=a.test:80,a.test/api:81", "https=a.test/api/v2:81"],
        ["https=a.test:80", "https=a.test:80,a.test/admin:81", "https=a.test:80"],
        // These updates have widened or replaced the route.
        ["https=a.test:80", "https=a.test/public:80", "https=a.test/public:80"],
        ["https=a.test:80,c.test:80", "https=a.test:80,b.test:80", "https=a.test:80,b.test:80"],
        ["https=b.test:81", "https=a.test:80,www.a.test:80", "https=a.test:80,www.a.test:80"],
        ["8080:80", "https=a.test:80", "https=a.test:80"],
    ];
    check_rollbacks("", &cases);
}

#[test]
fn port_or_route_of_another_service_keeps_its_protection() {
    for [other, earlier, expected] in [
        ["80:81 allow=10.0.0.1", "80:80", "80:80 allow=10.0.0.1"],
        ["90:90 allow=10.0.0.1", "https=a.test:80", ""],
        ["https=a.test:81 https.basic-auth=staff", "https=a.test:80", "https=a.test:80 https.basic-auth=staff"],
    ] {
        let other = ServiceSpec { name: Name::new("proxy").unwrap(), ..spec(other) };
        let mut restored = spec(earlier);
        restored.keep_restrictions(&spec(""), &[&other], &Attachments::Restore);
        assert_eq!(restored, spec(expected));
    }
}

#[test]
fn host_network_escapes_addresses_and_allow_lists() {
    let mut earlier = spec("");
    earlier.task.container.host_network = true;
    for (current, escapes) in [("80:80@127.0.0.1", true), ("80:80 allow=10.0.0.1", true), ("80:80", false)] {
        assert_eq!(earlier.escapes_restrictions_of(&spec(current), &Objects::default()), escapes, "{current}");
    }
}

#[test]
fn client_without_addresses_never_clears_one() {
    for [current, sent, expected] in [
        ["80:80@127.0.0.1", "80:81", "80:81@127.0.0.1"],
        ["80:80@127.0.0.1", "81:80", "81:80@127.0.0.1"],
        ["30000:80@127.0.0.1", "0:80", "0:80@127.0.0.1"],
        ["80:80@127.0.0.1", "80:80@0.0.0.0", "80:80@0.0.0.0"],
        ["80:80@127.0.0.1", "80:80@10.0.0.1", "80:80@10.0.0.1"],
        ["80:80@127.0.0.1", "80:80@127.0.0.1 81:80", "80:80@127.0.0.1 81:80"],
        ["", "80:80", "80:80"],
    ] {
        let mut next = spec(sent);
        let kept = next.keep_port_addresses(&spec(current));
        assert_eq!(next, spec(expected), "{current} to {sent}");
        assert_eq!(kept.is_some(), sent != expected);
    }
}

#[test]
fn message_names_the_command_that_lifts_the_restrictions() {
    let kept = spec("80:80 81:81").keep_restrictions(&spec("80:80@::1 allow=::1"), &[], &Attachments::Restore).unwrap();
    assert_eq!(
        kept.to_string(),
        "service web keeps port 80/tcp on ::1, port 81/tcp closed, shoal.allow=::1: to admit more clients, run `shoal \
         service update --publish-rm 80:80/tcp --publish-add 80:80/tcp --publish-add 81:81/tcp --label-rm shoal.allow \
         web`"
    );
}

fn any_spec() -> impl Strategy<Value = ServiceSpec> {
    let address = proptest::sample::select(vec!["", "@127.0.0.1", "@10.0.0.1", "@10.0.0.2"]);
    let ports = proptest::collection::btree_map(1_u16..4, (1_u16..3, address), 0..3);
    let allow = proptest::sample::select(vec!["", "allow=10.0.0.0/8", "allow=10.0.0.9", "allow=192.0.2.9,10.0.0.9"]);
    (ports, allow).prop_map(|(ports, allow)| {
        let words = ports.iter().map(|(number, (target, address))| format!("{number}:{target}{address}"));
        spec(&format!("{} {allow}", Vec::from_iter(words).join(" ")))
    })
}

/// Returns the ports through which a client on another machine reaches a service.
fn reached(spec: &ServiceSpec, client: IpAddr, host: IpAddr) -> impl Iterator<Item = &Port> {
    let allowed = spec.labels.get(ALLOW_LABEL).map(|list| clients::networks(list).unwrap());
    let is_allowed = allowed.is_none_or(|networks| networks.iter().any(|network| network.contains(&client)));
    spec.endpoint.ports.iter().filter(move |port| is_allowed && port.address().is_none_or(|own| own == host))
}

proptest! {
    #[test]
    fn rollback_admits_no_new_client(current in any_spec(), earlier in any_spec()) {
        let is_related = |old: &Port, new: &Port| old.published == new.published || old.target == new.target;
        let is_exchanged =
            earlier.endpoint.ports.iter().all(|old| current.endpoint.ports.iter().all(|new| !is_related(old, new)));
        let mut restored = earlier;
        restored.keep_restrictions(&current, &[], &Attachments::Restore);
        prop_assert_eq!(restored.check(), Ok(()));
        prop_assert_eq!(restored.clone().keep_restrictions(&current, &[], &Attachments::Restore), None);

        let clients = [[10, 0, 0, 9], [10, 0, 0, 8], [192, 0, 2, 9], [192, 0, 2, 8]].map(IpAddr::from);
        let hosts = [[10, 0, 0, 1], [10, 0, 0, 2], [192, 0, 2, 1]].map(IpAddr::from);
        for (client, host) in clients.into_iter().cartesian_product(hosts) {
            for port in reached(&restored, client, host) {
                let mut before = reached(&current, client, host);
                prop_assert!(before.any(|old| is_exchanged || is_related(old, port)));
            }
        }
    }
}
