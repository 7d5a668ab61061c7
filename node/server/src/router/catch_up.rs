//! Delays a request that names an unknown object for as long as another manager knows that object.
//!
//! A write is acknowledged once two nodes have it, so a client behind a load balancer can reach a third manager before
//! the write does. A request for an object that no manager knows takes one round trip longer. See
//! `docs/internals/replication.md#reading-a-recent-write`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use percent_encoding::percent_decode_str;
use shoal_cluster::membership::member::MemberState;
use shoal_cluster::{NodeId, Views};
use shoal_engine::driver::view_throttle::ViewRefresh;
use shoal_engine::monitoring::objects::{ObjectKind, Wanted};
use shoal_engine::monitoring::queries::{Queries, Query};
use tokio::time::timeout;

use crate::http::filters::Filters;
use crate::http::params::Params;
use crate::state::ApiState;

/// The longest delay of a request.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The timeout for the managers' responses. A manager that has just failed is still considered alive for a moment.
const RESPONSE_MAX: Duration = Duration::from_secs(1);
/// The time between two questions. The other manager may be the one that is behind, after a removal.
const ASK_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of objects that one request waits for.
const WANTED_MAX: usize = 16;
/// Longer texts are neither names nor IDs.
const TEXT_BYTES_MAX: usize = 256;

/// Waits until this node knows the objects that a request names, unless no other manager knows them either.
pub(super) async fn wait(state: &ApiState, path: &str, params: &Params) {
    let Some(member) = &state.monitoring.member else { return };
    let mut wanted = named_by(path, params);
    wanted.retain(|object| !is_local_network(state, object));

    if !wanted.is_empty() {
        // After the timeout, the handler answers from what this node knows.
        let _ = timeout(WAIT_MAX, wait_for(&member.queries, &state.view_refresh, wanted)).await;
    }
}

async fn wait_for(queries: &Queries, view_refresh: &ViewRefresh, mut missing: Vec<Wanted>) {
    let mut views = queries.views.clone();
    loop {
        let current = views.borrow_and_update().clone();
        missing.retain(|object| !object.is_in(&current));
        if missing.is_empty() || !is_known_elsewhere(queries, &current, &missing).await {
            return;
        }

        view_refresh.catch_up().await;
        let has_arrived = |views: &Views| missing.iter().any(|object| object.is_in(views));
        let _ = timeout(ASK_INTERVAL, views.wait_for(|views| has_arrived(views))).await;
    }
}

/// Returns `true` as soon as another manager says that it knows one of the objects.
async fn is_known_elsewhere(queries: &Queries, views: &Views, missing: &[Wanted]) -> bool {
    let mut asked = BTreeMap::new();
    for manager in managers_to_ask(views, queries.own) {
        asked.insert(manager, Query::Knows(missing.to_vec()));
    }

    let is_known = queries.ask_each::<bool>(asked).any(|(_, response)| std::future::ready(response == Ok(true)));
    timeout(RESPONSE_MAX, is_known).await.unwrap_or(false)
}

/// Returns no managers on a worker, because only managers may send the query.
fn managers_to_ask(views: &Views, own: NodeId) -> Vec<NodeId> {
    if !views.is_manager(&own) {
        return Vec::new();
    }

    // A suspected manager would probably make each request wait for the timeout.
    let alive = views.members.iter().filter(|member| member.state == MemberState::Alive && member.id != own);
    alive.map(|member| member.id).filter(|id| views.is_manager(id)).collect()
}

/// Requests for this node's own networks must not depend on other nodes.
fn is_local_network(state: &ApiState, object: &Wanted) -> bool {
    object.kind == ObjectKind::Network
        && state.standalone.networks.list().iter().any(|network| {
            network.name.as_ref() == Some(&object.text)
                || network.id.as_ref().is_some_and(|id| id.starts_with(&object.text))
        })
}

/// Returns the cluster objects in a request's path. For a list, it returns the objects in the filters, because the
/// Docker CLI looks names up that way.
fn named_by(path: &str, params: &Params) -> Vec<Wanted> {
    let mut segments = path.trim_prefix("/shoal").split('/').skip(1);
    let kind = match segments.next() {
        Some("services") => ObjectKind::Service,
        Some("tasks") => ObjectKind::Task,
        Some("nodes") => ObjectKind::Node,
        Some("networks") => ObjectKind::Network,
        Some("secrets") => ObjectKind::Secret,
        Some("configs") => ObjectKind::Config,
        _ => return Vec::new(),
    };

    let mut wanted = Vec::new();
    match segments.next() {
        Some("create" | "prune") => {}
        Some("self") if kind == ObjectKind::Node => {}
        None | Some("") => {
            // The handler reports invalid filters.
            let filters = Filters::read_any(params).unwrap_or_default();
            let naming: &[(&str, ObjectKind)] = match kind {
                ObjectKind::Task => &[("id", kind), ("service", ObjectKind::Service), ("node", ObjectKind::Node)],
                _ => &[("id", kind), ("name", kind), ("names", kind)],
            };
            for &(filter, kind) in naming {
                wanted.extend(filters.values(filter).map(|text| Wanted { kind, text: text.to_owned() }));
            }
        }
        Some(text) => wanted.push(Wanted { kind, text: percent_decode_str(text).decode_utf8_lossy().into_owned() }),
    }

    wanted.retain(|object| object.text.len() <= TEXT_BYTES_MAX);
    wanted.truncate(WANTED_MAX);
    wanted
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use shoal_engine::driver::view_throttle::ViewThrottle;
    use shoal_engine::tasks::QueryFn;
    use shoal_engine::testing::cluster::{node, views};
    use tokio::sync::watch;

    use super::*;

    fn wanted(kind: ObjectKind, text: &str) -> Wanted {
        Wanted { kind, text: text.to_owned() }
    }

    /// Returns views without the service `web`, in which the second manager has this state.
    fn behind(state: MemberState) -> Views {
        let mut views = views();
        views.services.retain(|service| service.spec.name.as_str() != "web");
        views.members[1].state = state;
        views
    }

    /// Waits for `web`, and returns the number of questions. `respond` gets the number of a question, and returns the
    /// other manager's response, or `None` if it hangs.
    async fn questions(
        views: watch::Receiver<Arc<Views>>,
        respond: impl Fn(usize) -> Option<bool> + Send + Sync + 'static,
    ) -> usize {
        let count = Arc::new(AtomicUsize::new(0));
        let asked = Arc::clone(&count);
        let send: QueryFn = Arc::new(move |_, _| match respond(asked.fetch_add(1, Ordering::Relaxed) + 1) {
            Some(knows) => std::future::ready(Ok(knows.to_string().into_bytes())).boxed(),
            None => std::future::pending().boxed(),
        });

        let queries = Queries { own: node(1), send, leaving: Arc::default(), views };
        let view_refresh = ViewThrottle::default().view_refresh();
        wait_for(&queries, &view_refresh, vec![wanted(ObjectKind::Service, "web")]).await;
        count.load(Ordering::Relaxed)
    }

    #[tokio::test]
    async fn request_waits_until_the_write_arrives() {
        let (publish, receiver) = watch::channel(Arc::new(behind(MemberState::Alive)));
        let respond = move |number| {
            if number == 3 {
                publish.send_replace(Arc::new(views()));
            }
            Some(true)
        };
        assert_eq!(questions(receiver, respond).await, 3);
    }

    #[tokio::test]
    async fn request_waits_only_until_the_other_manager_has_the_removal() {
        let (_publish, receiver) = watch::channel(Arc::new(behind(MemberState::Alive)));
        assert_eq!(questions(receiver, |number| Some(number < 3)).await, 3);
    }

    #[tokio::test]
    async fn ordinary_404_asks_each_live_manager_once() {
        for (state, response, expected) in [
            (MemberState::Alive, Some(false), 1),
            (MemberState::Alive, None, 1),
            (MemberState::Suspect, None, 0),
            (MemberState::Down, None, 0),
        ] {
            let (_publish, receiver) = watch::channel(Arc::new(behind(state)));
            assert_eq!(questions(receiver, move |_| response).await, expected, "{state:?}, {response:?}");
        }
    }

    #[test]
    fn objects_are_named_by_paths_and_filters() {
        let in_path = |path: &str| named_by(path, &Params::default());
        assert_eq!(in_path("/services/web/update"), [wanted(ObjectKind::Service, "web")]);
        assert_eq!(in_path("/shoal/secrets/a%2Db/history"), [wanted(ObjectKind::Secret, "a-b")]);
        for path in ["/services", "/services/create", "/nodes/self", "/containers/web/json", "/shoal/status", "/"] {
            assert_eq!(in_path(path), [], "{path}");
        }

        let filters = Params::with("filters", r#"{"service":{"web":true},"name":["web.1"],"label":["a"]}"#);
        assert_eq!(named_by("/tasks", &filters), [wanted(ObjectKind::Service, "web")]);
        assert_eq!(named_by("/configs", &filters), [wanted(ObjectKind::Config, "web.1")]);
    }
}
