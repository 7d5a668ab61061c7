//! Decides whether a new build can run next to the nodes of a cluster.
//!
//! The requirement comes from the build and not from this client, which may install another release than its own.

use shoal_api::status::UpgradeStatus;

/// The oldest format and release that a build runs next to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Requirement {
    format: u16,
    version: String,
}

/// The reason why the nodes cannot be upgraded one at a time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the cluster uses format {0}")]
    OldFormat(u16),
    #[error("node {name} runs {version}")]
    OldNode { name: String, version: String },
}

#[derive(Debug, thiserror::Error)]
#[error(
    "{obstacle}, so the new release cannot run next to the other nodes. Upgrade all nodes to {previous_version} and \
     run `shoal upgrade --finish`, or stop shoal on all nodes before you start the new release."
)]
pub(super) struct CannotRoll {
    obstacle: Obstacle,
    previous_version: String,
}

impl Requirement {
    /// Parses the output of `previous_release` in `replace.sh`. Returns `None` for the releases up to 0.5.0, which
    /// print no values and run next to every earlier release.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (format, version) = text.split_once(' ')?;
        Some(Self { format: format.parse().ok()?, version: version.to_owned() })
    }

    /// Fails if a node with the new build would not start while the other nodes run.
    pub(super) fn check(&self, upgrade: &UpgradeStatus) -> Result<(), CannotRoll> {
        // The release of the nodes says nothing about the format, because a hold outlasts later upgrades.
        let obstacle = if upgrade.in_force < self.format {
            Obstacle::OldFormat(upgrade.in_force)
        } else if let Some(node) = upgrade.behind.iter().find(|node| node.format < self.format) {
            Obstacle::OldNode { name: node.name.clone(), version: node.version.clone() }
        } else {
            return Ok(());
        };
        Err(CannotRoll { obstacle, previous_version: self.version.clone() })
    }

    /// Returns a warning if the new build raises the format of a single node at once, in spite of the hold.
    pub(super) fn warning(&self, upgrade: &UpgradeStatus) -> Option<String> {
        let Self { format, version } = self;
        let in_force = upgrade.in_force;
        (in_force < *format).then(|| {
            format!("the format rises from {in_force} to {format}, so no release before {version} can run afterwards")
        })
    }
}

#[cfg(test)]
mod tests {
    use shoal_api::release::PREVIOUS_VERSION;
    use shoal_api::status::NodeBehind;
    use shoal_cluster::wire::extension::FORMAT_OLDEST;

    use super::*;

    fn cluster(in_force: u16) -> UpgradeStatus {
        UpgradeStatus { in_force, possible: 18, newest: 18, ..Default::default() }
    }

    #[test]
    fn held_format_names_both_ways_forward() {
        let requirement = Requirement::parse("18 0.5.0").unwrap();
        requirement.check(&cluster(18)).unwrap();
        assert_eq!(requirement.warning(&cluster(18)), None);

        let message = requirement.check(&cluster(16)).unwrap_err().to_string();
        for part in ["uses format 16", "to 0.5.0 and run `shoal upgrade --finish`", "stop shoal on all nodes"] {
            assert!(message.contains(part), "{message}");
        }
        assert!(requirement.warning(&cluster(16)).unwrap().contains("from 16 to 18"));
    }

    #[test]
    fn only_a_node_below_the_format_is_an_obstacle() {
        let requirement = Requirement::parse("18 0.5.0").unwrap();
        let with_node = |version: &str, format| {
            let node = NodeBehind { name: "b".to_owned(), version: version.to_owned(), format, up: true };
            UpgradeStatus { behind: vec![node], ..cluster(18) }
        };

        requirement.check(&with_node("0.5.0", 18)).unwrap();
        let message = requirement.check(&with_node("0.4.0", 17)).unwrap_err().to_string();
        assert!(message.starts_with("node b runs 0.4.0"), "{message}");
    }

    #[test]
    fn earlier_releases_require_nothing() {
        assert_eq!(Requirement::parse("<no value> <no value>"), None);
        assert_eq!(Requirement::parse(""), None);
    }

    #[test]
    fn package_and_release_list_name_the_previous_release() {
        let script = include_str!("../../../../packaging/debian/preinst");
        assert!(script.contains(&format!("previous_format={FORMAT_OLDEST} previous_version={PREVIOUS_VERSION}\n")));

        let format = FORMAT_OLDEST.to_string();
        let mut releases = include_str!("../../../../releases.txt").lines();
        let release = releases.find(|line| line.split(' ').nth(2) == Some(format.as_str())).unwrap();
        assert_eq!(release.split(' ').next(), Some(PREVIOUS_VERSION));
    }
}
