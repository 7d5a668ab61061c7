//! Tests that a key which changes what a service can reach or do is either applied or rejected.

use serde_json::json;

use super::single_machine::with_keys;
use super::*;

fn error(text: &str) -> String {
    stack(text).unwrap_err().to_string()
}

#[test]
fn privileged_and_host_pid_become_labels() {
    let labels = &with_keys("privileged: true, pid: host")["TaskTemplate"]["ContainerSpec"]["Labels"];
    assert_eq!((&labels["shoal.privileged"], &labels["shoal.pid"]), (&json!("on"), &json!("host")));
}

#[test]
fn host_mode_joins_only_the_host_network() {
    let text = "services: { a: { image: i, network_mode: host, container_name: c, ports: ['80:80', 53/udp] } }";
    let stack = stack(text).unwrap();
    let service = json!(stack.services[0]);
    assert_eq!(service["TaskTemplate"]["Networks"], json!([{ "Target": "host" }]));
    assert_eq!((stack.networks, stack.warnings), (vec![], vec![]));

    for (index, number) in [80, 53].into_iter().enumerate() {
        let port = &service["EndpointSpec"]["Ports"][index];
        assert_eq!((&port["PublishMode"], &port["PublishedPort"]), (&json!("host"), &json!(number)));
    }
}

#[test]
fn values_that_apply_anyway_are_accepted_in_silence() {
    let plain = stack("services: { a: { image: i } }").unwrap();
    for keys in [
        "privileged: false, pid: '', ipc: private, uts: null, cgroup: private",
        "network_mode: bridge",
        "network_mode: '${MODE:-}', container_name: '${NAME:-}'",
        "runtime: runc, isolation: default, oom_kill_disable: false, ipc: shareable",
        "links: [db, 'db:db'], external_links: [other], container_name: A",
    ] {
        assert_eq!(stack(&format!("services: {{ a: {{ image: i, {keys} }} }}")).as_ref(), Ok(&plain), "{keys}");
    }

    let lifted = "services: { a: { image: i, security_opt: ['apparmor:unconfined', 'label=disable'] } }";
    assert_eq!(stack(lifted).unwrap().warnings, [""; 0]);
}

#[test]
fn keys_that_cannot_apply_say_what_to_write() {
    for (keys, expected) in [
        ("network_mode: 'service:vpn'", "`internal: true`"),
        ("network_mode: 'container:vpn'", "`internal: true`"),
        ("network_mode: proxy", "`external: true`"),
        ("network_mode: bridge", "cannot separate this service from vpn"),
        ("network_mode: host, networks: [default]", "remove one of them"),
        ("network_mode: host, ports: ['8080:80']", "cannot forward port 8080 to 80"),
        ("pid: 'service:vpn'", "`pid: host`"),
        ("ipc: host", "`shm_size`"),
        ("uts: host", "{{.Node.Hostname}}"),
        ("cgroup: host", "/sys/fs/cgroup"),
        ("cgroup_parent: limited", "`deploy.resources`"),
        ("runtime: runsc", "shoal up --runtime"),
        ("domainname: example.com", "`hostname`"),
        ("mac_address: '02:00:00:00:00:01'", "remove it"),
        ("oom_kill_disable: true", "`oom_score_adj`"),
        ("networks: { default: { ipv4_address: 192.0.2.5 } }", "the service's name"),
        ("external_links: ['other:db']", "`aliases`"),
        ("links: ['gone:db']", "is not declared"),
        ("links: ['vpn:A']", "also a name of the service a"),
        ("security_opt: ['label:level:s0:c1']", "SELinux"),
        ("volumes: ['/srv:/srv:readonly']", "use ro"),
        ("entrypoint: []", "set `command` too"),
        ("command: 'serve --password #k9x --safe'", "put the word in quotes"),
    ] {
        let error = error(&format!("services: {{ a: {{ image: i, {keys} }}, vpn: {{ image: i }} }}"));
        assert!(error.starts_with("services.a") && error.contains(expected), "{keys}: {error}");
        assert!(!error.contains("k9x"), "{error}");
    }
}

#[test]
fn network_options_that_restrict_are_rejected() {
    let with = |option: &str| {
        let options = format!("driver_opts: {{ com.docker.network.bridge.{option} }}");
        stack(&format!("services: {{ a: {{ image: i }} }}\nnetworks: {{ default: {{ {options} }} }}"))
    };
    for option in ["enable_icc: 'false'", "enable_ip_masquerade: false", "host_binding_ipv4: 127.0.0.1", "other: 1"] {
        assert!(with(option).unwrap_err().to_string().contains("is not supported"), "{option}");
    }
    for option in ["enable_icc: 'true'", "host_binding_ipv4: 0.0.0.0", "name: br0"] {
        with(option).unwrap();
    }
}

#[test]
fn container_name_and_links_become_aliases() {
    let text = "
services:
  db: { image: i, container_name: shop-db, networks: [back, other] }
  web: { image: i, links: ['db:database'], networks: [back] }
  worker: { image: i, links: ['db:database'], networks: [back] }
networks: { back: {}, other: {} }";
    let expected = json!([
        { "Target": "shop_back", "Aliases": ["db", "shop-db", "database"] },
        { "Target": "shop_other", "Aliases": ["db", "shop-db"] },
    ]);
    assert_eq!(json!(stack(text).unwrap().services[0])["TaskTemplate"]["Networks"], expected);
}

#[test]
fn no_part_of_a_file_is_dropped() {
    for (text, expected) in [
        ("services:\n  a:\n    image: i\n    environment: [A=k9x]\n    environment: [B=1]", "defined twice"),
        ("services: { a: { image: i } }\n---\nservices: { a: { read_only: true } }", "several documents"),
        ("services: { a: { image: i }, x-ui: { image: i } }", "services.x-ui: `x-` marks an extension"),
    ] {
        let error = error(text);
        assert!(error.contains(expected) && !error.contains("k9x"), "{error}");
    }
    stack("services: { a: { image: i }, x-keys: { user: u }, x-base: { image: i, profiles: [never] } }\n---").unwrap();
}
