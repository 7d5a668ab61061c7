//! Decides who may access a node's tasks: the node itself and every manager.
//!
//! Both sides check. The node with the tasks checks because it does not trust the requester. The requester checks so
//! that it can return an error without opening a connection.

use std::collections::BTreeSet;

use shoal_cluster::{NodeId, Views};

use super::TaskError;

/// The maximum number of managers listed in the error message.
const NAMED_MAX: usize = 3;

/// Checks that the node `asker` may access the tasks of the node `at`.
///
/// # Errors
/// Returns [`TaskError::NotManager`] if `asker` is a worker and `at` is another node.
pub fn check(views: &Views, asker: &NodeId, at: &NodeId) -> Result<(), TaskError> {
    if asker == at || views.is_manager(asker) {
        return Ok(());
    }

    let name = |id: &NodeId| views.member(id).map_or_else(|| id.to_string(), |member| member.meta.name.to_string());
    let managers = views.members.iter().filter(|member| member.state.is_up() && views.is_manager(&member.id));
    let managers: BTreeSet<&str> = managers.map(|member| member.meta.name.as_str()).collect();
    let managers = if managers.is_empty() {
        "none is up".to_owned()
    } else {
        managers.into_iter().take(NAMED_MAX).collect::<Vec<_>>().join(", ")
    };

    Err(TaskError::NotManager(format!(
        "only managers reach the tasks of other nodes: run this on {}, where the task is, or on a manager ({managers})",
        name(at)
    )))
}
