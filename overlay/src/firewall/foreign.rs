//! Other firewalls of the host: whether they drop what tasks send, which they are, and what to type.
//!
//! Input: what `nft --terse list ruleset` prints. Our table accepts nothing for good: a packet still passes the chains
//! of all other tables. So it counts the first packets of connections before and after them. If many are missing,
//! the chains that drop what they do not know are named. So they are if no client gets to a published port.

use std::collections::BTreeSet;

/// Our own table.
const OURS: &str = "inet shoal";
/// Where packets of tasks may be dropped: on their way through the host, or into it, if they ask for names.
const HOOKS: [(&str, &str); 2] = [("forward", "packets of tasks"), ("input", "tasks' questions for names")];
/// The first of them.
const FORWARD: usize = 0;
/// The second.
const INPUT: usize = 1;
/// Published ports that are named at most.
const NAMED_MAX: usize = 8;
/// Our counters: for each hook, of packets that came, and of those that passed all chains.
const COUNTERS: [[&str; 2]; 2] = [["forward_before", "forward_after"], ["names_before", "names_after"]];

/// What was seen of the host's packet rules.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Listing {
    /// Whether our own table is there.
    pub(crate) has_table: bool,
    /// What our counters say.
    counts: [[u64; 2]; 2],
    /// The chains at each hook that drop what they do not know, and what to type for each.
    strict: [Vec<(String, String)>; 2],
    /// The first such chain for what comes in, and what to type for a PORT of a PROTOCOL.
    gate: Option<(String, String)>,
}

impl Listing {
    /// Reads a listing. Tasks have addresses of these pools, the first of IPv4, the other of IPv6.
    pub(crate) fn read(text: &str, pools: &[String; 2]) -> Self {
        let mut listing = Self::default();
        let (mut table, mut block) = ("", "");
        for line in text.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["table", ..] => {
                    table = line.trim_start_matches("table ").trim_end_matches(" {");
                    listing.has_table |= table == OURS;
                }
                ["chain" | "counter", name, "{"] => block = name,
                ["packets", packets, "bytes", _] if table == OURS => {
                    for (hook, counters) in COUNTERS.iter().enumerate() {
                        let Some(side) = counters.iter().position(|counter| *counter == block) else { continue };
                        listing.counts[hook][side] = packets.parse().unwrap_or_default();
                    }
                }
                ["type", "filter", "hook", name, ..] if table != OURS => {
                    let Some(hook) = HOOKS.iter().position(|(hook, _)| *hook == name) else { continue };
                    // The chains of firewalld end with a rule that rejects.
                    if line.ends_with("policy drop;") || table == "inet firewalld" {
                        let command = what_to_type(table, block, hook, pools, text);
                        let chain = format!("chain {block} of table {table}");
                        if hook == INPUT {
                            listing.gate.get_or_insert_with(|| (chain.clone(), what_opens(table, block, text)));
                        }
                        listing.strict[hook].push((chain, command));
                    }
                }
                _ => {}
            }
        }
        listing
    }

    /// Returns `true` if a firewall may keep published ports closed, which no counter shows.
    pub(crate) fn has_gate(&self) -> bool {
        self.gate.is_some()
    }

    /// Names the published ports that a firewall keeps closed. `knocked` lists our sets of that name.
    pub(crate) fn closed_ports(&self, knocked: impl FnOnce() -> String) -> Vec<String> {
        let Some((chain, command)) = &self.gate else { return Vec::new() };
        let knocked = knocked();
        let words: Vec<&str> = knocked.split_whitespace().collect();
        let ports = words.windows(3).filter_map(|words| match *words {
            [protocol @ ("tcp" | "udp"), ".", port] => Some((port.parse::<u16>().ok()?, protocol)),
            _ => None,
        });
        let warning = |(port, protocol): (u16, &str)| {
            let command = command.replace("PORT", &port.to_string()).replace("PROTOCOL", protocol);
            format!(
                "another firewall of this host closes the published port {port}/{protocol} ({chain}): type `{command}`"
            )
        };
        ports.collect::<BTreeSet<_>>().into_iter().take(NAMED_MAX).map(warning).collect()
    }
}

/// Whether packets of tasks get through.
#[derive(Debug, Default)]
pub(crate) struct Passage {
    counts: [[u64; 2]; 2],
    is_blocked: [bool; 2],
}

impl Passage {
    /// Compares with what was seen before. Returns what is wrong, and what to type.
    pub(crate) fn look(&mut self, listing: &Listing) -> Vec<String> {
        let mut warnings = Vec::new();
        for (hook, (_, what)) in HOOKS.iter().enumerate() {
            let ([last_before, last_after], [before, after]) = (self.counts[hook], listing.counts[hook]);
            let (came, passed) = (before.saturating_sub(last_before), after.saturating_sub(last_after));
            if came + passed > 0 {
                // Some are between both counters while these are read.
                self.is_blocked[hook] = passed == 0 || came > passed + passed / 8 + 2;
            }
            if !self.is_blocked[hook] {
                continue;
            }
            let drops = format!("another firewall of this host drops {what}");
            let strict = listing.strict[hook].iter();
            warnings.extend(strict.clone().map(|(chain, command)| format!("{drops} ({chain}): type `{command}`")));
            if strict.len() == 0 {
                warnings.push(format!("{drops}: `nft list ruleset` and `iptables-save` show which"));
            }
        }
        self.counts = listing.counts;
        warnings
    }
}

/// Returns the command that lets packets of tasks through a chain of another table.
fn what_to_type(table: &str, chain: &str, hook: usize, pools: &[String; 2], listing: &str) -> String {
    let has = |chain: &str| listing.contains(&format!("\tchain {chain} {{"));
    let (family, [v4, v6]) = (table.split(' ').next().unwrap_or_default(), pools);
    let (program, word, pool) = if family == "ip6" { ("ip6tables", "ip6", v6) } else { ("iptables", "ip", v4) };
    let is_forward = hook == FORWARD;
    if table == "inet firewalld" {
        let trust = format!("firewall-cmd --permanent --zone=trusted --add-source={v4} --add-source={v6}");
        return format!("{trust} && firewall-cmd --reload");
    }
    let chain = if is_forward && has("DOCKER-USER") { "DOCKER-USER" } else { chain };
    let rule = |option: &str, field: &str| match table.ends_with(" filter") && family != "inet" {
        true if is_forward => format!("{program} -I {chain} {option} {pool} -j ACCEPT"),
        true => format!("{program} -I {chain} {option} {pool} -p udp --dport 53 -j ACCEPT"),
        false if is_forward => format!("nft insert rule {table} {chain} {word} {field} {pool} accept"),
        false => format!("nft insert rule {table} {chain} {word} {field} {pool} udp dport 53 accept"),
    };
    match is_forward {
        true if has("ufw-before-forward") => format!("ufw route allow from {pool} && ufw route allow to {pool}"),
        true => format!("{} && {}", rule("-s", "saddr"), rule("-d", "daddr")),
        false if has("ufw-before-input") => format!("ufw allow proto udp from {pool} to any port 53"),
        false => rule("-s", "saddr"),
    }
}

/// Returns the command that lets clients through a chain of another table to a PORT of a PROTOCOL.
fn what_opens(table: &str, chain: &str, listing: &str) -> String {
    match table {
        "inet firewalld" => "firewall-cmd --permanent --add-port=PORT/PROTOCOL && firewall-cmd --reload".to_owned(),
        _ if listing.contains("\tchain ufw-before-input {") => "ufw allow PORT/PROTOCOL".to_owned(),
        "ip filter" => format!("iptables -I {chain} -p PROTOCOL --dport PORT -j ACCEPT"),
        "ip6 filter" => format!("ip6tables -I {chain} -p PROTOCOL --dport PORT -j ACCEPT"),
        _ => format!("nft insert rule {table} {chain} PROTOCOL dport PORT accept"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "table inet shoal {
\tcounter forward_before {
\t\tpackets BEFORE bytes 60
\t}
\tcounter forward_after {
\t\tpackets AFTER bytes 60
\t}
\tchain forward {
\t\ttype filter hook forward priority filter - 10; policy accept;
\t}
}
";
    const DOCKER: &str = "table ip filter {
\tchain DOCKER-USER {
\t}
\tchain FORWARD {
\t\ttype filter hook forward priority filter; policy drop;
\t}
\tchain INPUT {
\t\ttype filter hook input priority filter; policy accept;
\t}
}
";

    fn listing(before: u64, after: u64, others: &str) -> Listing {
        let ours = TABLE.replace("BEFORE", &before.to_string()).replace("AFTER", &after.to_string());
        Listing::read(&(ours + others), &["10.64.0.0/10".to_owned(), "fd12:3456::/32".to_owned()])
    }

    #[test]
    fn a_firewall_is_named_while_much_does_not_get_through() {
        let mut passage = Passage::default();
        assert_eq!(passage.look(&listing(0, 0, DOCKER)), [""; 0], "nobody has tried");
        let warnings = passage.look(&listing(2, 0, DOCKER));
        assert_eq!(
            warnings,
            ["another firewall of this host drops packets of tasks (chain FORWARD of table ip filter): type \
              `iptables -I DOCKER-USER -s 10.64.0.0/10 -j ACCEPT && iptables -I DOCKER-USER -d 10.64.0.0/10 -j ACCEPT`"]
        );
        assert_eq!(passage.look(&listing(2, 0, DOCKER)), warnings, "nobody has tried again");
        assert_eq!(passage.look(&listing(4, 1, DOCKER)), [""; 0]);
        assert_eq!(passage.look(&listing(1, 1, DOCKER)), [""; 0], "the table was made anew");
        assert_eq!(passage.look(&listing(11, 6, DOCKER)), warnings, "one version of IP gets through");
    }

    #[test]
    fn each_firewall_has_its_own_command() {
        let chain = |table: &str, chain: &str, hook: &str, policy: &str| {
            format!(
                "table {table} {{\n\tchain {chain} {{\n\t\ttype filter hook {hook} priority 0; policy {policy};\n\t}}\n}}\n"
            )
        };
        let ufw = chain("ip filter", "FORWARD", "forward", "drop") + "\tchain ufw-before-forward {\n";
        for (others, command) in [
            (ufw, "`ufw route allow from 10.64.0.0/10 && ufw route allow to 10.64.0.0/10`"),
            (
                chain("inet firewalld", "filter_FORWARD", "forward", "accept"),
                "--add-source=fd12:3456::/32 && firewall-cmd",
            ),
            (chain("ip6 filter", "FORWARD", "forward", "drop"), "`ip6tables -I FORWARD -s fd12:3456::/32 -j ACCEPT &&"),
            (
                chain("inet mine", "strict", "forward", "drop"),
                "`nft insert rule inet mine strict ip saddr 10.64.0.0/10 accept &&",
            ),
            (String::new(), "`nft list ruleset` and `iptables-save` show which"),
        ] {
            let warnings = Passage::default().look(&listing(1, 0, &others));
            assert!(warnings.len() == 1 && warnings[0].contains(command), "{warnings:?}");
        }
    }

    #[test]
    fn questions_for_names_are_counted_apart() {
        let input =
            "table ip filter {\n\tchain INPUT {\n\t\ttype filter hook input priority filter; policy drop;\n\t}\n}\n";
        let asked = TABLE.replace("forward_", "names_").replace("BEFORE", "3").replace("AFTER", "0");
        for (others, command) in [
            (input.to_owned(), "`iptables -I INPUT -s 10.64.0.0/10 -p udp --dport 53 -j ACCEPT`"),
            (
                input.to_owned() + "\tchain ufw-before-input {\n",
                "`ufw allow proto udp from 10.64.0.0/10 to any port 53`",
            ),
        ] {
            let listing = Listing::read(&(asked.clone() + &others), &["10.64.0.0/10".to_owned(), String::new()]);
            let warnings = Passage::default().look(&listing);
            let begins =
                "another firewall of this host drops tasks' questions for names (chain INPUT of table ip filter)";
            assert!(warnings.len() == 1 && warnings[0].starts_with(begins) && warnings[0].ends_with(command));
        }
    }

    #[test]
    fn a_table_that_is_gone_is_missed() {
        assert!(listing(0, 0, DOCKER).has_table);
        assert!(!Listing::read(DOCKER, &Default::default()).has_table);
    }
}
