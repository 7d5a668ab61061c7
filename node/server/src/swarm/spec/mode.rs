//! Converts service modes and replica counts between Docker's format and shoal's.

use std::collections::HashMap;

use bollard::models::{ServiceSpecMode, ServiceSpecModeReplicated, ServiceSpecModeReplicatedJob as DockerJob};
use shoal_cluster::intent::model::service::{Mode, ServiceSpec};
use shoal_cluster::limits::REPLICAS_MAX;

use crate::http::spec_error::AcceptError;

/// Returns the mode and the number of replicas or job completions. The number is 1 for global modes.
pub(super) fn accept(mode: Option<&ServiceSpecMode>) -> Result<(Mode, u32), AcceptError> {
    let Some(mode) = mode else { return Ok((Mode::Replicated, 1)) };
    let named =
        [mode.replicated.is_some(), mode.global.is_some(), mode.replicated_job.is_some(), mode.global_job.is_some()];
    if named.into_iter().filter(|named| *named).count() > 1 {
        return Err(AcceptError::Invalid { field: "Mode", reason: "several modes are set, expected one".to_owned() });
    }

    if let Some(job) = &mode.replicated_job {
        let concurrent = count("Mode.ReplicatedJob.MaxConcurrent", job.max_concurrent.unwrap_or(1))?;
        let total =
            job.total_completions.map(|total| count("Mode.ReplicatedJob.TotalCompletions", total)).transpose()?;
        return Ok((Mode::ReplicatedJob { concurrent }, total.unwrap_or(concurrent)));
    }

    if mode.global.is_some() || mode.global_job.is_some() {
        return Ok((if mode.global.is_some() { Mode::Global } else { Mode::GlobalJob }, 1));
    }

    let replicas = mode.replicated.as_ref().and_then(|replicated| replicated.replicas);
    Ok((Mode::Replicated, count("Mode.Replicated.Replicas", replicas.unwrap_or(1))?))
}

fn count(field: &'static str, count: i64) -> Result<u32, AcceptError> {
    let in_bounds = u32::try_from(count).ok().filter(|count| *count <= REPLICAS_MAX);
    in_bounds.ok_or_else(|| AcceptError::Invalid {
        field,
        reason: format!("{count} replicas, expected 0 to {REPLICAS_MAX}"),
    })
}

/// Converts the mode to Docker's format.
pub(super) fn show(spec: &ServiceSpec) -> ServiceSpecMode {
    let mut mode = ServiceSpecMode::default();
    let replicas = Some(i64::from(spec.replicas));
    match spec.mode {
        Mode::Replicated => mode.replicated = Some(ServiceSpecModeReplicated { replicas }),
        Mode::Global => mode.global = Some(HashMap::new()),
        Mode::ReplicatedJob { concurrent } => {
            let max_concurrent = Some(i64::from(concurrent));
            mode.replicated_job = Some(DockerJob { max_concurrent, total_completions: replicas });
        }
        Mode::GlobalJob => mode.global_job = Some(HashMap::new()),
    }

    mode
}

/// Returns the mode's name in Docker's filters.
pub(crate) fn word(mode: Mode) -> &'static str {
    match mode {
        Mode::Replicated => "replicated",
        Mode::Global => "global",
        Mode::ReplicatedJob { .. } => "replicated-job",
        Mode::GlobalJob => "global-job",
    }
}
