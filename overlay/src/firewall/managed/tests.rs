//! Tests the commands for less common configurations. The tests on real nodes cover the default configurations.

use super::*;

const UFW: &str = "-P INPUT DROP\n-P FORWARD DROP\n-A ufw-before-input -j ufw-user-input\n";
const UFW_INTERFACES: &str = "\
-A ufw-user-forward -i sh+ -j ACCEPT
-A ufw-user-forward -o sh+ -j ACCEPT
-A ufw-user-input -i sh+ -p udp -m multiport --dports 53,7954 -j ACCEPT
";

fn needs(published: &[(Protocol, u16)]) -> Needs {
    Needs { cluster_port: 7946, published: published.iter().copied().collect(), ..Needs::default() }
}

#[test]
fn ports_with_a_rule_of_the_operator_stay_as_they_are() {
    let rules = "\
-A ufw-user-input -s 192.0.2.0/24 -p tcp -m multiport --dports 80,7000:8000 -j ACCEPT
-A ufw-user-input -p tcp -m tcp --dport 5432 -j DROP
";
    let ufw = Managed::Ufw(Ufw::parse(&[UFW, UFW_INTERFACES, rules].concat(), ""));
    let mut needs = needs(&[80, 81, 82, 5432].map(|port| (Protocol::Tcp, port)));
    needs.published.insert((Protocol::Udp, 53));

    let commands = ufw.missing(&needs, &Interfaces::default()).unwrap();
    assert_eq!(commands, ["ufw allow 81:82/tcp", "ufw allow 53/udp", "ufw allow 7946/udp"]);
}

#[test]
fn ufw_without_ipv6_gets_its_rules_again() {
    let ufw = Ufw::parse(&[UFW, UFW_INTERFACES].concat(), "-P INPUT DROP\n-P FORWARD DROP\n-P OUTPUT DROP\n");
    let commands = ufw.allow_interfaces(&Interfaces::default());
    assert_eq!(commands[1..3], ["ufw reload", "ufw route allow in on sh+"]);
}

#[test]
fn wildcard_never_opens_the_interface_of_another_program() {
    let mut interfaces = Interfaces::default();
    interfaces.similar = Some("shared0".to_owned());
    interfaces.add_own("br-web");

    let missing = Managed::Ufw(Ufw::parse(UFW, "")).missing(&needs(&[]), &interfaces);
    assert!(matches!(missing, Err(FirewallError::OtherInterface(_))));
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
        Managed::Firewalld(Firewalld::parse(ruleset).unwrap()).missing(&needs(&[]), &interfaces).unwrap(),
        [
            "firewall-cmd --permanent --zone=trusted --add-interface=br-web",
            "firewall-cmd --zone=trusted --add-interface=br-web",
            "firewall-cmd --permanent --zone=dmz --add-port=7946/udp",
            "firewall-cmd --zone=dmz --add-port=7946/udp",
        ]
    );
}
