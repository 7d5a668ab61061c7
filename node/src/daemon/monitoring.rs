//! Starts the monitoring of a cluster member.

use std::path::Path;
use std::sync::Arc;

use shoal_api::timestamp::now_ms;
use shoal_engine::https::Https;
use shoal_engine::monitoring::audit::{AuditLog, copier};
use shoal_engine::monitoring::queries::{Queries, QueryHandler};
use shoal_engine::monitoring::task_counts::TaskCounts;
use shoal_engine::monitoring::{MemberSources, Monitoring};
use shoal_engine::tasks::{self, QueryFn};
use shoal_mesh::transport::Transport;
use shoal_sys::supervisor;

use super::node::Shared;

/// Starts copying the audit log and counting tasks. Also returns the handler and the sender of queries.
pub(super) fn start(
    shared: &Shared,
    transport: &Transport,
    https: &Https,
    data: &Path,
    audit: Arc<AuditLog>,
) -> (Monitoring, QueryFn, Queries) {
    let own = shared.own;
    let views = &shared.views;
    let runtime = shared.runtime.clone();

    let leaving = Arc::default();
    let handler = QueryHandler {
        own,
        data: data.to_owned(),
        log_archive: Arc::clone(&shared.log_archive),
        runtime: runtime.clone(),
        standalone: shared.standalone.clone(),
        usage: shared.usage.clone(),
        overlay: Arc::downgrade(&shared.overlay),
        https: https.clone(),
        task_users: Arc::clone(&shared.task_users),
        audit: Arc::clone(&audit),
        leaving: Arc::clone(&leaving),
        views: views.clone(),
    };
    let handler = handler.into_fn();
    let send = tasks::querier(own, Arc::clone(&handler), transport.clone(), views.clone());
    let queries = Queries { own, send, leaving, views: views.clone() };
    supervisor::spawn_permanent("audit-copies", copier::run(Arc::clone(&audit), queries.clone()));

    let task_counts = Arc::new(TaskCounts::default());
    supervisor::spawn_permanent("task-counts", Arc::clone(&task_counts).follow(own, views.clone(), now_ms()));

    let overlay = Arc::downgrade(&shared.overlay);
    let member = MemberSources {
        queries: queries.clone(),
        runtime,
        overlay,
        transport: transport.clone(),
        dns: Arc::clone(&shared.dns),
        task_counts,
        task_users: Arc::clone(&shared.task_users),
    };
    (Monitoring { audit, member: Some(member) }, handler, queries)
}
