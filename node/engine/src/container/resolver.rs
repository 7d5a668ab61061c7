//! Derives a container's `resolv.conf` from the host's, as Docker does.

use shoal_cluster::intent::model::service::container::Dns;

/// Returns the host's `resolv.conf`, in which each of the service's DNS settings replaces the host's.
pub fn resolv_conf(of_host: &str, dns: &Dns) -> String {
    let is_replaced = |line: &&str| match line.split_whitespace().next() {
        Some("nameserver") => !dns.nameservers.is_empty(),
        Some("search" | "domain") => !dns.search.is_empty(),
        Some("options") => !dns.options.is_empty(),
        _ => false,
    };

    let mut lines: Vec<String> = of_host.lines().filter(|line| !is_replaced(line)).map(str::to_owned).collect();
    lines.extend(dns.nameservers.iter().map(|address| format!("nameserver {address}")));
    for (keyword, words) in [("search", &dns.search), ("options", &dns.options)] {
        if !words.is_empty() {
            lines.push(format!("{keyword} {}", words.join(" ")));
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_settings_replace_those_of_the_host() {
        let of_host = "nameserver 127.0.0.53\ndomain lan\noptions edns0\n";
        assert_eq!(resolv_conf(of_host, &Dns::default()), of_host);

        let dns =
            Dns { nameservers: vec![[192, 0, 2, 1].into()], search: vec!["a".into(), "b".into()], options: vec![] };
        assert_eq!(resolv_conf(of_host, &dns), "options edns0\nnameserver 192.0.2.1\nsearch a b\n");
    }
}
