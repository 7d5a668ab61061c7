//! Delays requests about tasks until a daemon that has just started knows the tasks.
//!
//! Reports are not stored on disk, so such a daemon would list every running task as pending, and clients would act on
//! that. See `docs/internals/replication.md#reading-tasks-after-a-restart`.

use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::Views;
use shoal_engine::driver::view_throttle::ViewRefresh;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::http::params::Params;
use crate::state::ApiState;

/// The longest delay of a request. A node that reaches no other node stops waiting for them a little earlier.
const WAIT_MAX: Duration = Duration::from_secs(5);
/// How often postponed views are requested.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until this node knows the tasks, if the response depends on them.
pub(super) async fn wait(state: &ApiState, path: &str, params: &Params) {
    if let Some(member) = &state.monitoring.member
        && shows_tasks(path, params)
    {
        // After the timeout, the handler answers from what this node knows.
        let _ = timeout(WAIT_MAX, wait_for_tasks(member.queries.views.clone(), &state.view_refresh)).await;
    }
}

fn shows_tasks(path: &str, params: &Params) -> bool {
    path.split('/').nth(1) == Some("tasks")
        || path == "/shoal/progress"
        || (path == "/services" && params.switch("status"))
}

async fn wait_for_tasks(mut views: watch::Receiver<Arc<Views>>, view_refresh: &ViewRefresh) {
    let knows_tasks = |views: &Arc<Views>| views.settled && views.has_own_tasks;
    while timeout(REFRESH_INTERVAL, views.wait_for(knows_tasks)).await.is_err() {
        view_refresh.catch_up().await;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use shoal_engine::driver::view_throttle::ViewThrottle;
    use shoal_engine::testing::cluster::views;

    use super::*;

    #[tokio::test]
    async fn request_waits_for_the_other_nodes_and_for_the_own_containers() {
        let view_refresh = ViewThrottle::default().view_refresh();
        for starting in [Views { settled: false, ..views() }, Views { has_own_tasks: false, ..views() }] {
            let (publish, receiver) = watch::channel(Arc::new(starting));
            let mut waiting = Box::pin(wait_for_tasks(receiver, &view_refresh));
            assert!(waiting.as_mut().now_or_never().is_none());

            publish.send_replace(Arc::new(views()));
            waiting.await;
        }
    }

    #[test]
    fn only_requests_that_show_tasks_wait() {
        let none = Params::default();
        assert!(shows_tasks("/tasks", &none) && shows_tasks("/tasks/abc", &none));
        assert!(shows_tasks("/services", &Params::with("status", "true")));
        for path in ["/services", "/services/create", "/shoal/status", "/_ping"] {
            assert!(!shows_tasks(path, &none), "{path}");
        }
    }
}
