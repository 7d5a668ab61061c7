//! Tests the commands for less common configurations. The tests on real nodes cover the default configurations.

use std::assert_matches;

use super::*;

const UFW: &str = "-P INPUT DROP\n-P FORWARD DROP\n-A ufw-before-input -j ufw-user-input\n";
const UFW_INTERFACES: &str = "\
-A ufw-user-forward -i sh+ -j ACCEPT
-A ufw-user-forward -o sh+ -j ACCEPT
-A ufw-user-input -i sh+ -p udp -m multiport --dports 53,7954 -j ACCEPT
";

fn opening(protocol: Protocol, host: &str, clients: &[&str]) -> Opening {
    let clients = (!clients.is_empty()).then(|| clients.iter().copied().map(str::to_owned).collect());
    Opening::new("service db".to_owned(), protocol, host.parse().unwrap(), clients).unwrap()
}

/// Returns the needs of a node whose operator has agreed to open all its ports.
fn needs(ports: &[(Protocol, u16)]) -> Needs {
    let published: Vec<_> = ports.iter().map(|(kind, port)| opening(*kind, &format!("0.0.0.0:{port}"), &[])).collect();
    Needs { cluster_port: 7946, approved: published.clone(), published, ..Needs::default() }
}

#[test]
fn published_ports_need_consent_and_keep_their_restrictions() {
    let ufw = Managed::Ufw(Ufw::parse(&[UFW, UFW_INTERFACES].concat(), ""));
    let ruleset = "table inet firewalld {\n chain filter_INPUT_ZONES {\n goto filter_IN_public\n }\n}";
    let firewalld = Managed::Firewalld(Firewalld::parse(ruleset).unwrap());

    for (host, clients, of_ufw, of_firewalld) in [
        ("0.0.0.0:5432", &[][..], "ufw allow 5432/tcp", "--add-port=5432/tcp"),
        (
            "0.0.0.0:5432",
            &["2001:db8::/32"],
            "ufw allow proto tcp from 2001:db8::/32 to any port 5432",
            "rule family=ipv6 source address=2001:db8::/32 port port=5432 protocol=tcp accept",
        ),
        (
            "192.0.2.1:5432",
            &[],
            "ufw allow proto tcp from any to 192.0.2.1 port 5432",
            "rule family=ipv4 destination address=192.0.2.1 port port=5432 protocol=tcp accept",
        ),
    ] {
        let published = vec![opening(Protocol::Tcp, host, clients)];
        let unapproved = Needs { published: published.clone(), ..needs(&[]) };
        let approved = Needs { approved: published, ..unapproved.clone() };
        let review = |firewall: &Managed, needs| {
            let mut review = firewall.review(needs, &Interfaces::default()).unwrap();
            review.commands.retain(|command| command.contains("5432"));
            review
        };

        for firewall in [&ufw, &firewalld] {
            let Review { commands, closed, .. } = review(firewall, &unapproved);
            assert!(commands.is_empty() && closed.len() == 1, "{commands:?}");
        }
        assert_eq!(review(&ufw, &approved).commands, [of_ufw]);
        let commands = review(&firewalld, &approved).commands;
        assert!(commands.len() == 2 && words(&commands[1]).contains(&of_firewalld), "{commands:?}");
    }
}

#[test]
fn ports_with_a_rule_of_the_operator_stay_as_they_are() {
    let rules = "\
-A ufw-user-input -s 192.0.2.0/24 -p tcp -m multiport --dports 80,7000:8000 -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 5432 -j DROP
";
    let ufw = Managed::Ufw(Ufw::parse(&[UFW, UFW_INTERFACES, rules].concat(), ""));
    let tcp = [80, 81, 82, 5432].map(|port| (Protocol::Tcp, port));
    let needs = needs(&[&tcp[..], &[(Protocol::Udp, 53)]].concat());

    let commands = ufw.review(&needs, &Interfaces::default()).unwrap().commands;
    assert_eq!(commands, ["ufw allow 81:82/tcp", "ufw allow 53/udp"]);
}

/// Reviews ufw with these rules for a node that publishes a database.
fn review_ufw(rules: &[&str]) -> Review {
    let ufw = Managed::Ufw(Ufw::parse(&[UFW, &rules.join("\n")].concat(), ""));
    ufw.review(&needs(&[(Protocol::Tcp, 5432)]), &Interfaces::default()).unwrap()
}

#[test]
fn ufw_that_admits_selected_clients_is_not_opened() {
    for (rule, clients) in [
        ("-A ufw-user-input -s 192.0.2.0/24 -j ACCEPT", "from 192.0.2.0/24"),
        ("-A ufw-user-input -s 192.0.2.0/24 -p tcp -j ACCEPT", "from 192.0.2.0/24"),
        ("-A ufw-user-input -s 192.0.2.0/24 -j ufw-user-limit-accept", "from 192.0.2.0/24"),
        ("-A ufw-user-input -i eth1 -j ACCEPT", "on eth1"),
        ("-A ufw-user-input -d 192.0.2.1/32 -j ACCEPT", "to 192.0.2.1/32"),
        ("-A ufw-before-input -m set --match-set office src -j ACCEPT", "from office"),
        ("-A INPUT -i wg0 -j ACCEPT", "on wg0"),
    ] {
        let Review { commands, problems, notes, .. } = review_ufw(&[UFW_INTERFACES, rule]);
        assert!(commands.is_empty() && problems.is_empty(), "{rule}: {commands:?} {problems:?}");
        let expected = format!("5432/tcp, 7946/tcp, 7946/udp, because ufw admits selected clients ({clients})");
        assert!(notes.len() == 1 && notes[0].contains(&expected), "{notes:?}");
    }
}

#[test]
fn unrelated_rules_of_ufw_do_not_keep_ports_closed() {
    let review = review_ufw(&[
        UFW_INTERFACES,
        "-A ufw-before-input -i lo -j ACCEPT",
        "-A ufw-before-input -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
        "-A ufw-user-input -s 192.0.2.0/24 -p tcp -m tcp --dport 22 -j ACCEPT",
        "-A ufw-user-input -s 192.0.2.0/24 -p esp -j ACCEPT",
        "-A ufw-user-input -s 203.0.113.9/32 -j ufw-user-logging-input",
        "-A ufw-user-input -s 203.0.113.9/32 -j DROP",
        "-A ufw-user-input -i sh+ -j ACCEPT",
    ]);
    assert_eq!(review.commands, ["ufw allow 5432/tcp", "ufw allow 7946/tcp", "ufw allow 7946/udp"]);
    assert_eq!(review.notes, [""; 0]);
}

#[test]
fn limited_forwarding_and_outgoing_traffic_are_not_widened() {
    let incoming = "ufw route allow in on sh+";
    let outgoing = "ufw route allow out on sh+";
    for (rule, withheld) in [
        ("-A ufw-user-forward -s 192.0.2.0/24 -j ACCEPT", vec![outgoing]),
        ("-A ufw-user-forward -i eth1 -o sh+ -j ACCEPT", vec![outgoing]),
        ("-A ufw-user-forward -o sh+ -j DROP", vec![outgoing]),
        ("-A ufw-user-forward -d 192.0.2.0/24 -i sh+ -j ACCEPT", vec![incoming]),
        ("-A ufw-user-forward -i sh+ -o sh+ -j ACCEPT", vec![incoming, outgoing]),
        ("-A ufw-user-forward -d 192.0.2.1/32 -i sh+ -j DROP", vec![]),
        ("-A ufw-user-forward -i wg0 -o eth0 -j ACCEPT", vec![]),
        ("-P OUTPUT DROP\n-A ufw-user-output -d 192.0.2.0/24 -j ACCEPT", vec!["ufw allow out 7946/udp"]),
    ] {
        let review = review_ufw(&[rule]);
        let is_run = |command: &str| review.commands.iter().any(|run| run == command);
        for command in [incoming, outgoing] {
            assert!(is_run(command) || withheld.contains(&command), "{rule}: {review:?}");
        }
        for command in withheld {
            assert!(!is_run(command) && review.notes.concat().contains(command), "{rule}: {review:?}");
        }
    }
}

/// Reviews firewalld with these bindings, and with these rules in the default zone.
fn review_firewalld(bindings: &str, rules: &str) -> Review {
    let ruleset = format!(
        "table inet firewalld {{
    chain filter_INPUT_ZONES {{
        iifname \"sh*\" goto filter_IN_trusted
        {bindings}
        goto filter_IN_public
    }}
    chain filter_IN_public_allow {{
        tcp dport 22 accept
        ip6 daddr fe80::/64 udp dport 546 accept
        {rules}
    }}
    chain filter_IN_office {{
        accept
    }}
}}"
    );
    Managed::Firewalld(Firewalld::parse(&ruleset).unwrap()).review(&needs(&[]), &Interfaces::default()).unwrap()
}

#[test]
fn firewalld_that_admits_selected_clients_is_not_opened() {
    for (bindings, rules, clients) in [
        ("ip saddr 192.0.2.0/24 goto filter_IN_trusted", "", "(in the zone trusted)"),
        ("iifname \"eth1\" goto filter_IN_office", "", "(in the zone office)"),
        ("ip saddr @vpn jump filter_IN_vpn\nip saddr @vpn accept", "", "(in the zone vpn)"),
        ("", "ip saddr 192.0.2.0/24 accept", "(from 192.0.2.0/24)"),
        ("", "ip daddr 192.0.2.1 accept", "(to 192.0.2.1)"),
        ("", "}\nchain filter_IN_public_post {\nip saddr 203.0.113.9 drop", "(not from 203.0.113.9)"),
        ("", "ip saddr 192.0.2.0/24 tcp dport 7946 accept", "open 7946/udp, because"),
    ] {
        let review = review_firewalld(bindings, rules);
        assert!(review.commands.is_empty() && review.problems.is_empty(), "{review:?}");
        assert!(review.notes.concat().contains(clients), "{review:?}");
    }
}

#[test]
fn only_the_operator_chooses_between_zones() {
    for bindings in ["ip saddr 192.0.2.0/24 goto filter_IN_internal", "iifname \"eth1\" goto filter_IN_internal"] {
        let review = review_firewalld(bindings, "");
        assert!(review.commands.is_empty() && review.problems.concat().contains("(internal, public)"), "{review:?}");
    }

    let unrelated = "ip saddr 203.0.113.9 goto filter_IN_drop\n\
                     iifname \"docker0\" jump filter_IN_docker\niifname \"docker0\" accept";
    let review = review_firewalld(unrelated, "ip saddr 192.0.2.0/24 tcp dport 22 accept");
    assert_eq!(review.commands[1], "firewall-cmd --zone=public --add-port=7946/tcp --add-port=7946/udp");
}

#[test]
fn only_the_operator_enables_ipv6_in_ufw() {
    for policy in ["DROP", "ACCEPT"] {
        let v4 = UFW.replace("INPUT DROP", &format!("INPUT {policy}")) + UFW_INTERFACES;
        let ufw = Ufw::parse(&v4, "-P INPUT DROP\n-P FORWARD DROP\n-P OUTPUT DROP\n");
        let review = Managed::Ufw(ufw).review(&needs(&[]), &Interfaces::default()).unwrap();
        assert!(review.commands.iter().all(|command| command.starts_with("ufw allow 7946")), "{review:?}");
        assert!(review.problems.concat().contains("IPV6=yes"), "{review:?}");
    }
}

#[test]
fn saved_rules_of_ufw_count_during_a_reload() {
    let review = |saved: &str| {
        let mut ufw = Managed::Ufw(Ufw::parse(UFW, ""));
        let listing = format!("*filter\n{saved}\n-A ufw-user-input -i lo -p tcp --dport 9 -j ACCEPT\nCOMMIT\n");
        ufw.add_saved(&listing, &Interfaces::default());
        ufw.review(&needs(&[]), &Interfaces::default()).unwrap()
    };

    assert_eq!(review("").notes, [""; 0]);
    for saved in ["-A ufw-user-input -s 192.0.2.0/24 -j ACCEPT", "-A ufw6-user-input -s 2001:db8::/32 -j ACCEPT"] {
        let commands = review(saved).commands.concat();
        assert!(!commands.contains("7946"), "{saved}: {commands}");
    }
}

#[test]
fn saved_rules_of_firewalld_count_before_a_reload() {
    let ruleset = "table inet firewalld {\n chain filter_INPUT_ZONES {\n goto filter_IN_public\n }\n}";
    let commands = |zone: &str, line: &str| {
        let mut firewalld = Managed::Firewalld(Firewalld::parse(ruleset).unwrap());
        let listing = format!("{zone} (active)\n  interfaces: \n  sources: \n  {line}\n\nwork\n  target: default\n");
        firewalld.add_saved(&listing, &Interfaces::default());
        firewalld.review(&needs(&[]), &Interfaces::default()).unwrap().commands.concat()
    };

    for (zone, line, is_opened) in [
        ("trusted", "sources: 192.0.2.0/24", false),
        ("internal", "interfaces: eth1", false),
        ("public", r#"rule family="ipv6" source address="2001:db8::/32" accept"#, false),
        ("public", r#"rule family="ipv4" destination address="192.0.2.1" accept"#, false),
        ("public", r#"rule source ipset="office" port port="7946" protocol="tcp" accept"#, false),
        ("public", r#"rule priority="10" source ipset="strangers" drop"#, false),
        ("public", r#"rule source ipset="strangers" drop"#, true),
        ("public", r#"rule source ipset="office" service name="ssh" accept"#, true),
        ("public", "interfaces: eth0", true),
        ("trusted", "interfaces: sh+", true),
    ] {
        assert_eq!(commands(zone, line).contains("--add-port"), is_opened, "{zone}: {line}");
    }
    assert!(commands("trusted", "interfaces: sh+").contains("--add-interface"));
    assert!(!commands("dmz", "interfaces: sh+").contains("--add-interface"));
}

#[test]
fn wildcard_never_opens_the_interface_of_another_program() {
    let mut interfaces = Interfaces::default();
    interfaces.similar = Some("shared0".to_owned());
    interfaces.add_own("br-web");

    let missing = Managed::Ufw(Ufw::parse(UFW, "")).review(&needs(&[]), &interfaces);
    assert_matches!(missing, Err(FirewallError::OtherInterface(_)));
}

#[test]
fn firewalld_opens_ports_in_the_zone_of_the_uplink() {
    let ruleset = r#"table inet firewalld { # progname firewalld
    chain filter_INPUT_POLICIES {
        iifname "sh*" jump filter_IN_trusted
        iifname "eth0" jump filter_IN_policy_allow-host-ipv6
        iifname "eth0" jump filter_IN_dmz
        jump filter_IN_public
    }
    chain filter_IN_dmz_allow {
        tcp dport 7000-8000 ct state { new, untracked } accept
    }
}"#;
    let mut interfaces = Interfaces::default();
    interfaces.uplinks.insert("eth0".to_owned());
    interfaces.add_own("br-web");

    assert_eq!(
        Managed::Firewalld(Firewalld::parse(ruleset).unwrap()).review(&needs(&[]), &interfaces).unwrap().commands,
        [
            "firewall-cmd --permanent --zone=trusted --add-interface=br-web",
            "firewall-cmd --zone=trusted --add-interface=br-web",
            "firewall-cmd --permanent --zone=dmz --add-port=7946/udp",
            "firewall-cmd --zone=dmz --add-port=7946/udp",
        ]
    );
}
