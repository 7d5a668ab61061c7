//! Recognises a task that failed because of `no-new-privileges`, for `/shoal/why`.
//!
//! The kernel ignores setuid bits and file capabilities silently, so the program's last output is the only evidence.

use std::time::Duration;

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::Service;
use shoal_cluster::reports::task::TaskState;
use shoal_cluster::view::TaskView;
use shoal_engine::tasks::{LogEvent, LogRequest};
use shoal_operations::cluster::ClusterAccess;
use shoal_operations::describe::advice::{Change, Edit};
use tokio::time::timeout;

use crate::engine::containers;

const NODE_TIMEOUT: Duration = Duration::from_secs(3);
const LINES_MAX: u64 = 20;

/// Messages of sudo, su, doas and BusyBox about a setuid bit that had no effect.
const SETUID_MESSAGES: [&str; 5] =
    ["no new privileges", "effective uid is not 0", "must be suid", "must be setuid", "not installed setuid"];
/// Messages about a missing capability.
const CAPABILITY_MESSAGES: [&str; 3] = ["operation not permitted", "are you root", "you must be root"];

/// Returns advice if the output of a slot's last failed task suggests that a program needed new privileges.
pub(super) async fn hint(cluster: &ClusterAccess, views: &Views, service: &Service, slot: u32) -> Option<String> {
    // The views list the finished tasks of a slot with the newest first.
    let in_slot = |task: &&TaskView| task.report.slot == slot && task.reachable;
    let last = views.tasks_of(&service.id).iter().filter(in_slot).find(|task| task.report.state.is_final())?;
    if last.report.state != TaskState::Failed || service.spec.task.container.new_privileges {
        return None;
    }

    let evidence =
        async { Some((containers::details(cluster, last).await.ok()?.spec.user, last_output(cluster, last).await)) };
    let (user, output) = timeout(NODE_TIMEOUT, evidence).await.ok()??;
    points_to_privileges(&user, &output).then(|| {
        let edit = Edit::AddItem("security_opt", "no-new-privileges:false");
        format!(
            "the last task reported missing privileges, and setuid programs and file capabilities are disabled: to \
             enable them, {}",
            Change::update(&service.spec, "--no-new-privileges=false", &[edit])
        )
    })
}

async fn last_output(cluster: &ClusterAccess, task: &TaskView) -> String {
    let request = LogRequest {
        tasks: vec![task.report.id],
        tail: Some(LINES_MAX),
        since: None,
        until: None,
        stdout: true,
        stderr: true,
        follow: false,
        search: Default::default(),
    };

    let mut events = (cluster.task_router)(task.node).logs(request);
    let mut lines = Vec::new();
    while lines.len() < LINES_MAX as usize
        && let Some(LogEvent::Lines(more)) = events.recv().await
    {
        lines.extend(more.into_iter().map(|line| line.line.log));
    }
    lines.concat()
}

fn points_to_privileges(user: &str, output: &str) -> bool {
    let output = output.to_lowercase();
    let mentions = |messages: &[&str]| messages.iter().any(|message| output.contains(message));

    // Root already has the container's capabilities, so file capabilities would add nothing.
    let is_root = matches!(user.split(':').next(), Some("" | "0" | "root"));
    mentions(&SETUID_MESSAGES) || (!is_root && mentions(&CAPABILITY_MESSAGES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_telling_messages_count() {
        assert!(points_to_privileges("", "sudo: The \"no new privileges\" flag is set, which prevents sudo from"));
        assert!(points_to_privileges("app", "ping: socket: Operation not permitted"));
        assert!(!points_to_privileges("0:0", "ping: socket: Operation not permitted"));
        assert!(!points_to_privileges("app", "cannot open /data: Permission denied"));
    }
}
