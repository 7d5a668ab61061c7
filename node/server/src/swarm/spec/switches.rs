//! Rewrites the on/off labels of a service to the one pair of words that is stored for each label.
//!
//! Stored specs have these words. Another word in a container label would change the revision, and replace the tasks.

use std::collections::HashMap;

use bollard::models::ServiceSpec as DockerSpec;
use shoal_cluster::intent::model::service::REBALANCE_LABEL;
use shoal_cluster::intent::model::service::writers::{MANY_WRITERS, WRITERS_LABEL};
use shoal_cluster::intent::model::switch;
use shoal_engine::network::labels::{IPV6, PREFER_LOCAL, SESSIONS};

use super::container::NEW_PRIVILEGES;
use crate::http::error::abbreviate;
use crate::http::spec_error::AcceptError;

/// Validates the labels, and replaces each value with the word that is stored.
pub(super) fn normalize(spec: &mut DockerSpec) -> Result<(), AcceptError> {
    for label in [REBALANCE_LABEL, PREFER_LOCAL, SESSIONS, IPV6] {
        rewrite(spec.labels.as_mut(), label, "on", "off")?;
    }

    if let Some(value) = spec.labels.as_ref().and_then(|labels| labels.get(WRITERS_LABEL))
        && value != MANY_WRITERS
    {
        let reason = format!("{:?}: expected {MANY_WRITERS}, or remove the label for one writer", abbreviate(value));
        return Err(AcceptError::Invalid { field: WRITERS_LABEL, reason });
    }

    let container = spec.task_template.as_mut().and_then(|task| task.container_spec.as_mut());
    rewrite(container.and_then(|container| container.labels.as_mut()), NEW_PRIVILEGES, "true", "false")
}

fn rewrite(
    labels: Option<&mut HashMap<String, String>>,
    label: &'static str,
    on: &str,
    off: &str,
) -> Result<(), AcceptError> {
    let Some(value) = labels.and_then(|labels| labels.get_mut(label)) else { return Ok(()) };
    let is_on = switch::parse(value)
        .map_err(|error| AcceptError::Invalid { field: label, reason: format!("{:?}: {error}", abbreviate(value)) })?;

    *value = String::from(if is_on { on } else { off });
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_cluster::intent::model::service::ServiceSpec;

    use super::super::{KnownObjects, accept, show};
    use super::*;

    const LABELS: [&str; 4] = ["shoal.rebalance", "shoal.prefer-local", "shoal.sticky", "shoal.ipv6"];

    fn accepted(label: &str, word: &str) -> Result<ServiceSpec, AcceptError> {
        let mut spec = json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "web:1" } } });
        let owner = if label == NEW_PRIVILEGES { &mut spec["TaskTemplate"]["ContainerSpec"] } else { &mut spec };
        owner["Labels"] = json!({ label: word });

        accept(&KnownObjects::default(), serde_json::from_value(spec).unwrap())
    }

    #[test]
    fn one_pair_of_words_is_stored() {
        for (word, stored) in [("on", "on"), ("true", "on"), ("off", "off"), ("false", "off")] {
            for label in LABELS {
                assert_eq!(accepted(label, word).unwrap().labels[label], stored);
            }
            assert_eq!(accepted(NEW_PRIVILEGES, word).unwrap().task.container.new_privileges, stored == "on");
        }
    }

    #[test]
    fn writers_label_has_one_value() {
        assert!(accepted(WRITERS_LABEL, "many").unwrap().allows_many_writers());
        assert!(accepted(WRITERS_LABEL, "on").unwrap_err().to_string().contains("expected many"));
    }

    #[test]
    fn spelling_reads_back() {
        let spec = accepted(SESSIONS, "true").unwrap();
        assert_eq!(show(&spec).labels.unwrap()[SESSIONS], "true");
    }

    #[test]
    fn wrong_word_names_the_label_and_the_words() {
        for label in LABELS.into_iter().chain([NEW_PRIVILEGES]) {
            let error = accepted(label, "yes").unwrap_err().to_string();
            assert_eq!(error, format!("invalid {label}: \"yes\": expected on or off (true and false also work)"));
        }
    }
}
