//! Decides which ports a value of `--publish-rm` names.

use std::collections::BTreeSet;

use anyhow::bail;
use bollard::models::{EndpointPortConfig, EndpointPortConfigProtocolEnum as Protocol};

/// The fields by which a removal identifies a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Numbers {
    published: Option<i64>,
    target: Option<i64>,
    protocol: Protocol,
}

impl Numbers {
    pub(super) fn of(port: &EndpointPortConfig) -> Self {
        let protocol = port.protocol.unwrap_or(Protocol::TCP);
        Self { published: port.published_port, target: port.target_port, protocol }
    }

    /// Returns the value of `--publish-rm` that names only this port.
    fn value(self) -> String {
        let published = self.published.map_or_default(|number| number.to_string());
        format!("{published}:{}/{}", self.target.unwrap_or_default(), self.protocol)
    }
}

/// One value of `--publish-rm`.
#[derive(Debug)]
pub(in crate::commands::service) struct Removal {
    text: String,
    /// The ports as `--publish` would read the text.
    given: BTreeSet<Numbers>,
    /// Whether the text is a single number or range, which does not say whether it is the target.
    is_bare: bool,
}

impl Removal {
    pub(in crate::commands::service) fn parse(text: &str) -> anyhow::Result<Self> {
        let given = super::all("--publish-rm", &[text.to_owned()])?.iter().map(Numbers::of).collect();
        Ok(Self { text: text.to_owned(), given, is_bare: !text.contains([':', '=']) })
    }

    pub(super) fn matches(&self, port: &EndpointPortConfig) -> bool {
        self.names(Numbers::of(port))
    }

    fn names(&self, port: Numbers) -> bool {
        self.given.contains(&port) || self.names_target(port) || self.names_published(port)
    }

    fn names_target(&self, port: Numbers) -> bool {
        self.given.contains(&Numbers { published: None, ..port })
    }

    fn names_published(&self, port: Numbers) -> bool {
        self.is_bare && self.names_target(Numbers { target: port.published, ..port })
    }
}

/// Fails if a removal could mean different ports, or would leave a UDP port with its number open.
pub(in crate::commands::service) fn check_removals(
    current: &[EndpointPortConfig],
    added: &[EndpointPortConfig],
    removed: &[Removal],
) -> anyhow::Result<()> {
    // The command publishes these ports in any case, for example when a script is repeated.
    let added: BTreeSet<Numbers> = added.iter().map(Numbers::of).collect();
    let current: Vec<Numbers> = current.iter().map(Numbers::of).filter(|port| !added.contains(port)).collect();

    for removal in removed.iter().filter(|removal| removal.is_bare) {
        let text = &removal.text;
        let as_target = current.iter().find(|port| removal.names_target(**port) && !removal.names_published(**port));
        let as_published = current.iter().find(|port| removal.names_published(**port) && !removal.names_target(**port));
        if let (Some(one), Some(other)) = (as_target, as_published) {
            bail!(
                "--publish-rm {text} is the target of one port and the published number of another: write \
                 `--publish-rm {}` or `--publish-rm {}`",
                one.value(),
                other.value()
            );
        }

        let has_protocol = text.contains('/');
        let mut kept = current.iter().filter(|port| !removed.iter().any(|removal| removal.names(**port)));
        if !has_protocol && kept.any(|port| removal.names(Numbers { protocol: Protocol::TCP, ..*port })) {
            bail!(
                "--publish-rm {text} would leave a UDP port with this number open: add `--publish-rm {text}/udp`, or \
                 write `--publish-rm {text}/tcp` to keep it"
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::{all, edit, summary};
    use super::*;

    /// Returns the ports that remain, or the error. Each argument lists the values of one option.
    fn update(current: &str, removed: &str, added: &str) -> String {
        let read = |texts: &str| all("--publish", &Vec::from_iter(texts.split_whitespace().map(str::to_owned)));
        let mut list = read(current).unwrap();
        let added = read(added).unwrap();
        let removed: Vec<Removal> = removed.split(' ').map(|text| Removal::parse(text).unwrap()).collect();

        if let Err(error) = check_removals(&list, &added, &removed) {
            return error.to_string();
        }
        edit(&mut list, &added, &removed);
        summary(list.iter())
    }

    #[test]
    fn port_is_removed_by_either_number() {
        for (current, removed, expected) in [
            ("5432:80 22:22", "5432", "*:22->22/tcp"),
            ("192.0.2.1:5432:80 8080:80", "80", ""),
            ("80:80 8080:80", "80", ""),
            ("192.0.2.1:5432:80 8080:80", "5432:80", "*:8080->80/tcp"),
            ("8080:80 80:3000", "target=80", "*:80->3000/tcp"),
            ("7000-7002:7001-7003", "7000-7002", ""),
            ("53:53 53:53/udp", "53 53/udp", ""),
            ("53:53 53:53/udp", "53/tcp", "*:53->53/udp"),
        ] {
            assert_eq!(update(current, removed, ""), expected, "{removed} of {current}");
        }
    }

    #[test]
    fn unclear_removal_fails() {
        let error = update("8080:80 80:3000", "80", "");
        assert!(error.ends_with("`--publish-rm 8080:80/tcp` or `--publish-rm 80:3000/tcp`"), "{error}");
        for current in ["5353:53/udp", "53:53 53:53/udp"] {
            assert!(update(current, "53", "").contains("add `--publish-rm 53/udp`"), "{current}");
        }
    }

    #[test]
    fn replacement_can_be_repeated() {
        for current in ["80:80", "80:3000 81:80"] {
            assert_eq!(update(current, "80", "80:3000 81:80"), "*:80->3000/tcp, *:81->80/tcp");
        }
    }
}
