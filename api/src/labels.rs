//! Lists the `shoal.*` labels, and explains the labels that have no effect where they are set.
//!
//! A new label without effect is an error, because it may be meant as a restriction. One that an object already has
//! causes a warning, so that the object can still be updated.

use std::collections::BTreeMap;

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::https::options::HEADER_LABEL_PREFIX;
use shoal_cluster::intent::model::switch;
use shoal_cluster::plan::https::KEYS_LABEL;

use crate::{escape, typos};

const PREFIX: &str = "shoal.";
/// Stands for all labels that set a response header.
const ANY_HEADER: &str = "shoal.https.header.NAME";
/// Maximum number of warnings about one object, or about a whole cluster.
const WARNINGS_MAX: usize = 20;
/// Maximum length of a label's name in a warning.
const SHOWN_CHARS_MAX: usize = 80;

/// A kind of object that has labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    Service,
    /// The containers of a service.
    Task,
    /// A standalone container.
    Container,
    Secret,
    Config,
    Network,
    Volume,
    Node,
}

struct Known {
    name: &'static str,
    place: Place,
    /// The label that enables the feature that this label configures.
    needs: Option<&'static str>,
}

/// The labels that have an effect. `docs/reference/labels.md` describes them.
const KNOWN: &[Known] = &[
    Known { name: "shoal.partition", place: Place::Service, needs: None },
    Known { name: "shoal.rebalance", place: Place::Service, needs: None },
    Known { name: "shoal.writers", place: Place::Service, needs: None },
    Known { name: "shoal.schedule", place: Place::Service, needs: None },
    Known { name: "shoal.schedule.timezone", place: Place::Service, needs: Some("shoal.schedule") },
    Known { name: "shoal.schedule.overlap", place: Place::Service, needs: Some("shoal.schedule") },
    Known { name: "shoal.allow", place: Place::Service, needs: None },
    Known { name: "shoal.prefer-local", place: Place::Service, needs: None },
    Known { name: "shoal.sticky", place: Place::Service, needs: None },
    Known { name: "shoal.ipv6", place: Place::Service, needs: None },
    Known { name: "shoal.metadata", place: Place::Service, needs: None },
    Known { name: "shoal.metadata", place: Place::Container, needs: None },
    Known { name: "shoal.stop-delay", place: Place::Service, needs: None },
    Known { name: "shoal.https", place: Place::Service, needs: None },
    Known { name: "shoal.https.drain", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.trusted-proxies", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.access-log", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.basic-auth", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.compress", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.ejection", place: Place::Service, needs: Some("shoal.https") },
    Known { name: ANY_HEADER, place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.hsts", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.keep-alive", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.proxy-protocol", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.redirect", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.https.strip-prefix", place: Place::Service, needs: Some("shoal.https") },
    Known { name: "shoal.canary", place: Place::Service, needs: None },
    Known { name: "shoal.canary.for", place: Place::Service, needs: Some("shoal.canary") },
    Known { name: "shoal.canary.max-error-rate", place: Place::Service, needs: Some("shoal.canary") },
    Known { name: "shoal.canary.min-requests", place: Place::Service, needs: Some("shoal.canary") },
    Known { name: "shoal.deploy-keys", place: Place::Service, needs: None },
    Known { name: "shoal.api", place: Place::Task, needs: None },
    Known { name: "shoal.api", place: Place::Container, needs: None },
    Known { name: "shoal.new-privileges", place: Place::Task, needs: None },
    Known { name: "shoal.userns", place: Place::Task, needs: None },
    Known { name: "shoal.privileged", place: Place::Task, needs: None },
    Known { name: "shoal.pid", place: Place::Task, needs: None },
    Known { name: "shoal.devices", place: Place::Task, needs: None },
    Known { name: "shoal.gpu-vendor", place: Place::Task, needs: None },
    Known { name: "shoal.apparmor", place: Place::Task, needs: None },
    Known { name: "shoal.reload-signal", place: Place::Task, needs: None },
    Known { name: "shoal.problems.ignore", place: Place::Service, needs: None },
    Known { name: "shoal.problems.ignore", place: Place::Container, needs: None },
    Known { name: "shoal.certificate", place: Place::Secret, needs: None },
    Known { name: "shoal.https.keys", place: Place::Node, needs: None },
    Known { name: "shoal.ssh", place: Place::Node, needs: None },
    Known { name: "shoal.like", place: Place::Container, needs: None },
    Known { name: "shoal.stack.rerun", place: Place::Service, needs: None },
    Known { name: "shoal.copy-of", place: Place::Volume, needs: None },
    Known { name: "shoal.slot-volume", place: Place::Volume, needs: None },
];

impl Place {
    fn noun(self) -> &'static str {
        match self {
            Self::Service | Self::Task => "service",
            Self::Container => "container",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Network => "network",
            Self::Volume => "volume",
            Self::Node => "node",
        }
    }

    fn advice(self) -> String {
        match self {
            Self::Service => "set it as a service label, with `deploy.labels` or `service update --label-add`".into(),
            Self::Task => "set it as a container label, with `labels` or `service update --container-label-add`".into(),
            Self::Container => "set it on a standalone container".into(),
            Self::Node => "set it with `shoal node update --label-add`".into(),
            Self::Secret | Self::Config | Self::Network | Self::Volume => format!("set it on a {}", self.noun()),
        }
    }
}

/// Returns the names of the labels that have an effect on one kind of object.
pub fn known(place: Place) -> impl Iterator<Item = &'static str> {
    KNOWN.iter().filter(move |known| known.place == place).map(|known| known.name)
}

/// The labels of a request that would have no effect.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct LabelError(Vec<String>);

/// Checks the labels that the object `name` is about to get. `previous` are the labels that it has now.
///
/// # Errors
/// Returns an error that lists each new or changed label that is meant for shoal but would have no effect.
pub fn check<'a>(
    place: Place,
    name: &str,
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
    previous: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<(), LabelError> {
    let reasons = explain(place, name, &sorted(labels), &sorted(previous));
    if reasons.is_empty() { Ok(()) } else { Err(LabelError(reasons)) }
}

/// Returns a warning for each label of the object `name` that is meant for shoal but has no effect.
pub fn without_effect<'a>(
    place: Place,
    name: &str,
    labels: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Vec<String> {
    explain(place, name, &sorted(labels), &BTreeMap::new())
}

fn sorted<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> BTreeMap<&'a str, &'a str> {
    labels.into_iter().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

/// Explains each label without effect, unless `previous` has it with the same value.
fn explain(place: Place, name: &str, labels: &BTreeMap<&str, &str>, previous: &BTreeMap<&str, &str>) -> Vec<String> {
    let mut messages = Vec::new();
    for (key, value) in labels {
        if previous.get(key) != Some(value)
            && let Some(reason) = reason(place, key, labels)
        {
            let shown: String = key.chars().take(SHOWN_CHARS_MAX).collect();
            messages.push(escape::line(&format!("{} {name}: the label {shown} has no effect{reason}", place.noun())));
        }
    }
    limited(messages)
}

/// Returns the warnings for the objects of a cluster. Docker's clients do not show the warnings of every request.
pub fn of_cluster(views: &Views) -> Vec<String> {
    let mut warnings = Vec::new();
    for service in views.services.iter() {
        let spec = &service.spec;
        warnings.extend(without_effect(Place::Service, spec.name.as_str(), &spec.labels));
        warnings.extend(without_effect(Place::Task, spec.name.as_str(), &spec.task.labels));
    }
    for secret in views.secrets.values() {
        warnings.extend(without_effect(Place::Secret, secret.name.as_str(), &secret.labels));
    }
    for config in views.configs.values() {
        warnings.extend(without_effect(Place::Config, config.name.as_str(), &config.labels));
    }
    for network in views.networks.values() {
        warnings.extend(without_effect(Place::Network, network.name.as_str(), &network.labels));
    }
    for member in &views.members {
        if let Some(node) = views.nodes.get(&member.id) {
            warnings.extend(without_effect(Place::Node, member.meta.name.as_str(), &node.spec.labels));
        }
    }
    limited(warnings)
}

fn limited(mut warnings: Vec<String>) -> Vec<String> {
    if warnings.len() > WARNINGS_MAX {
        warnings.truncate(WARNINGS_MAX);
        warnings.push("further labels have no effect either".to_owned());
    }
    warnings
}

/// Returns the end of the warning about a label, or `None` if the label works or is meant for another program.
fn reason(place: Place, key: &str, labels: &BTreeMap<&str, &str>) -> Option<String> {
    let key = if key.starts_with(HEADER_LABEL_PREFIX) { ANY_HEADER } else { key };
    let Some(known) = KNOWN.iter().find(|known| known.name == key) else {
        return match intended(key) {
            Some(name) => Some(format!(": did you mean {name}?")),
            None if key.starts_with(PREFIX) => {
                Some(", because this release of shoal does not know it: remove it, or use another prefix".to_owned())
            }
            None => None,
        };
    };

    if !KNOWN.iter().any(|known| known.name == key && known.place == place) {
        return Some(format!(" here: {}", known.place.advice()));
    }
    if let Some(needed) = known.needs
        && !labels.contains_key(needed)
    {
        return Some(format!(" without the label {needed}: set both, or neither"));
    }
    // The values of all other labels are validated.
    if key == KEYS_LABEL
        && let Err(error) = switch::parse(labels[key])
    {
        return Some(format!(": {error}"));
    }
    None
}

/// Returns the known label that resembles an unknown one, such as `shoal.allow` for `shoal.https.allow`.
fn intended(key: &str) -> Option<&'static str> {
    let mut names = KNOWN.iter().map(|known| known.name);
    if !key.starts_with(PREFIX) {
        return typos::closest(key, names, 1);
    }

    if key.starts_with("shoal.https.header") {
        return Some(ANY_HEADER);
    }

    let last_part = key.rsplit('.').next();
    typos::closest(key, names.clone(), 2).or_else(|| names.find(|name| name.rsplit('.').next() == last_part))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    const REFERENCE: &str = include_str!("../../docs/reference/labels.md");

    fn warnings(place: Place, keys: &[&str]) -> Vec<String> {
        let labels: BTreeMap<String, String> = keys.iter().map(|key| (key.to_string(), "yes".to_owned())).collect();
        without_effect(place, "web", &labels)
    }

    #[test]
    fn warning_names_the_fix() {
        for (place, key, fix) in [
            (Place::Task, "shoal.allow", "`deploy.labels`"),
            (Place::Service, "shoal.userns", "--container-label-add"),
            (Place::Config, "shoal.certificate", "on a secret"),
            (Place::Service, "shoal.alow", "mean shoal.allow?"),
            (Place::Service, "shoal.https.allow", "mean shoal.allow?"),
            (Place::Service, "Shaol.allow", "mean shoal.allow?"),
            (Place::Service, "shoal.https.drain", "without the label shoal.https"),
            (Place::Service, "shoal.colour", "does not know"),
            (Place::Node, "shoal.https.keys", "on or off"),
        ] {
            let found = warnings(place, &[key]);
            assert_matches!(found.as_slice(), [one] if one.contains(fix), "{key}: {found:?}");
        }
    }

    #[test]
    fn only_new_labels_without_effect_are_errors() {
        let labels = |pairs: &[(&str, &str)]| -> BTreeMap<String, String> {
            pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect()
        };
        let misspelt = ("shoal.https.basic-auht", "staff");
        let route = ("shoal.https", "web.test:80");
        let drain = ("shoal.https.drain", "5s");

        for (previous, new, is_accepted) in [
            (labels(&[]), labels(&[route, misspelt]), false),
            (labels(&[misspelt]), labels(&[route, misspelt]), true),
            (labels(&[misspelt]), labels(&[(misspelt.0, "others")]), false),
            (labels(&[]), labels(&[drain]), false),
            (labels(&[route, drain]), labels(&[drain]), true),
        ] {
            let checked = check(Place::Service, "web", &new, &previous);
            assert_eq!(checked.is_ok(), is_accepted, "{previous:?} to {new:?}: {checked:?}");
        }
    }

    #[test]
    fn working_and_foreign_labels_cause_no_warning() {
        let keys = ["shoal.https", "shoal.https.drain", "traefik.enable", "shop.allow", "com.example.shoal.allow"];
        assert_eq!(warnings(Place::Service, &keys), Vec::<String>::new());
    }

    #[test]
    fn warnings_are_limited_and_escaped() {
        let labels: BTreeMap<_, _> =
            (0..100).map(|number| (format!("shoal.\x1b{number:900}"), String::new())).collect();
        let found = without_effect(Place::Service, "web", &labels);
        assert_eq!(found.len(), WARNINGS_MAX + 1);
        assert!(found.iter().all(|warning| warning.len() < 250 && !warning.contains('\x1b')));
    }

    #[test]
    fn table_matches_the_reference() {
        for known in KNOWN {
            assert!(REFERENCE.contains(&format!("| `{}`", known.name)), "{} is not documented", known.name);
        }

        let (settings, _) = REFERENCE.split_once("## Labels that shoal sets").unwrap();
        for row in settings.lines().filter(|line| line.starts_with("| `shoal.")) {
            let name = row.split('`').nth(1).unwrap();
            assert!(KNOWN.iter().any(|known| known.name == name), "{name} is not in the table");
        }
    }
}
