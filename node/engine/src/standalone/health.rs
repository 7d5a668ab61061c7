//! Records the health of standalone containers. Unlike a task, an unhealthy container keeps running.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use shoal_api::timestamp::now_ms;

use super::{Container, Record, Standalone};
use crate::container::health::{Health, Monitor, Schedule};

/// Sets the health of a container that has just started.
pub(super) fn begin(record: &mut Record) {
    record.state.health = record.config.health_check().map(|_| Health::default());
}

/// Probes a container until the future is dropped.
pub(super) async fn watch(standalone: &Standalone, container: &Arc<Container>) -> Infallible {
    let state = container.record().state.clone();
    let Some(check) = container.record().config.health_check() else { std::future::pending().await };
    let monitor = Monitor {
        runtime: &standalone.runtime,
        id: &container.id,
        check: &check,
        addresses: None,
        schedule: Schedule::Docker,
        age: Duration::from_millis(now_ms().saturating_sub(state.started_ms)),
    };

    monitor.run(state.health.unwrap_or_default(), |health| report(standalone, container, health)).await
}

fn report(standalone: &Standalone, container: &Arc<Container>, health: &Health) -> ControlFlow<Infallible> {
    let before = container.change(|record| record.state.health.replace(health.clone()));
    if health.status != before.unwrap_or_default().status {
        standalone.emit(container, &format!("health_status: {}", health.status.word()));
        // The container's exit must not interrupt the write.
        tokio::spawn(save(Arc::clone(container)));
    }
    ControlFlow::Continue(())
}

async fn save(container: Arc<Container>) {
    if let Ok(locked) = container.lock().await {
        container.save_or_warn(&locked).await;
    }
}
