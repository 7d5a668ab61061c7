//! Fetches the attributes that the log options `tag`, `labels` and `env` add to a task's lines, for `details=1`.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_cluster::TaskId;
use shoal_engine::container::logs::{LogContext, LogOptions};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::tasks::spec_of_task;
use tokio::time::timeout;

use crate::engine::containers;

const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// The labels that every line already has.
const ALWAYS_SHOWN: [&str; 3] = ["com.docker.swarm.node.id", "com.docker.swarm.service.id", "com.docker.swarm.task.id"];

/// Returns a task's attributes as `,NAME=VALUE…`. The result is empty if the task's node does not respond.
pub(super) async fn fetch(cluster: &ClusterAccess, id: &TaskId) -> String {
    let views = cluster.views();
    let has_attributes = |task: &_| {
        let options = spec_of_task(&views, task).and_then(|spec| LogOptions::parse(&spec.container).ok());
        options.is_some_and(|options| options.has_attributes())
    };
    let Some(task) = views.task(id).filter(|task| has_attributes(task)) else { return String::new() };

    match timeout(NODE_TIMEOUT, containers::details(cluster, task)).await {
        Ok(Ok(details)) => encode(&LogContext::of(&details.spec.labels).attributes),
        Ok(Err(_)) | Err(_) => String::new(),
    }
}

pub(super) fn encode(attributes: &BTreeMap<String, String>) -> String {
    let others = attributes.iter().filter(|(name, _)| !ALWAYS_SHOWN.contains(&name.as_str()));
    others.map(|(name, value)| format!(",{}={}", escape(name), escape(value))).collect()
}

/// Escapes text like a value in a URL's query, which is how Docker clients decode it.
fn escape(text: &str) -> String {
    let escape = |byte: u8| match byte {
        b' ' => "+".to_owned(),
        _ if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_stay_in_their_field() {
        let attributes =
            [("a", "b c,d=é\n"), (ALWAYS_SHOWN[2], "other")].map(|(name, value)| (name.into(), value.into()));
        assert_eq!(encode(&attributes.into()), ",a=b+c%2Cd%3D%C3%A9%0A");
    }
}
