//! Syncs this node's audit log to disk and copies it to two managers, so that it can be read while this node is down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_cluster::{NodeId, Views, hash};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::AuditLog;
use crate::monitoring::queries::{Queries, Query, is_reachable};

/// The number of other managers that get a copy.
const COPIES: usize = 2;
/// The time for which new lines are collected before they are synced and sent.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// How often failed copies are retried, and copies are made for managers that replace others.
const RECHECK: Duration = Duration::from_secs(10);
/// The maximum number of lines in one query, which must fit into one frame.
const BATCH_LINES_MAX: usize = 300;

/// Runs for as long as the daemon does.
pub async fn run(log: Arc<AuditLog>, queries: Queries) {
    // The sequence number of the last line that each manager is known to have.
    let mut copied: BTreeMap<NodeId, u64> = BTreeMap::new();

    loop {
        if timeout(RECHECK, log.appended.notified()).await.is_ok() {
            sleep(BATCH_DELAY).await;
            let own = log.own();
            if let Ok(Err(error)) = spawn_blocking(move || own.sync()).await {
                tracing::warn!(%error, "cannot sync the audit log");
            }
        }

        // A write holds the lock while it waits for the disk, and wakes this loop afterwards.
        let Some(last) = log.last.try_lock().map(|last| *last) else { continue };
        let managers = keepers(&queries.views.borrow(), queries.own);
        let pushes = managers.into_iter().map(|manager| {
            let known = copied.get(&manager).copied();
            let log = &log;
            let queries = &queries;
            async move { (manager, push(log, queries, manager, known, last).await) }
        });

        let results = futures::future::join_all(pushes).await;
        copied.clear();
        for (manager, result) in results {
            match result {
                Ok(stored) => drop(copied.insert(manager, stored)),
                Err(reason) => tracing::debug!(%manager, %reason, "cannot copy the audit log"),
            }
        }
    }
}

/// Returns the managers that should have a copy. Hashing spreads the copies of different nodes over the managers.
fn keepers(views: &Views, own: NodeId) -> Vec<NodeId> {
    let others = views.members.iter().map(|member| member.id).filter(|id| *id != own);
    let mut managers: Vec<NodeId> = others.filter(|id| views.is_manager(id) && is_reachable(views, id)).collect();

    managers.sort_by_cached_key(|id| hash::rank64("audit", &[&own.0, &id.0]));
    managers.truncate(COPIES);
    managers
}

/// Sends a manager the lines that it lacks, and returns the sequence number of its last line.
async fn push(
    log: &Arc<AuditLog>,
    queries: &Queries,
    manager: NodeId,
    known: Option<u64>,
    last: u64,
) -> anyhow::Result<u64> {
    let mut stored = match known {
        Some(stored) => stored,
        None if last == 0 => 0,
        None => queries.ask(manager, &Query::CopyAudit { after: last, lines: Vec::new() }).await?,
    };
    if stored >= last {
        return Ok(stored);
    }

    let log = Arc::clone(log);
    let read = spawn_blocking(move || log.lines_after(stored)).await??;
    for batch in read.chunks(BATCH_LINES_MAX) {
        let after = stored;
        stored = queries.ask(manager, &Query::CopyAudit { after, lines: batch.to_vec() }).await?;
        if stored < after {
            // The manager has lost its copy. The next attempt starts at the last line that it still has.
            break;
        }
    }
    Ok(stored)
}
