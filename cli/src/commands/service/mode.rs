//! Service modes and replica counts: the flags that set them and the text that shows them.

use std::collections::HashMap;

use bollard::models::{Service, ServiceSpec, ServiceSpecMode, ServiceSpecModeReplicatedJob};
use clap::{Args, ValueEnum};

#[derive(Clone, Copy, Debug, Args)]
pub(super) struct ModeArgs {
    /// Number of tasks. For a job, the number of tasks that must complete.
    #[arg(long, default_value_t = 1)]
    replicas: u32,
    /// Service mode.
    #[arg(long, value_enum, default_value_t = Mode::Replicated)]
    mode: Mode,
    /// Number of tasks of a replicated job that may run at the same time [default: all].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_concurrent: Option<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Mode {
    /// Run the number of tasks that --replicas specifies.
    Replicated,
    /// Run one task on every eligible node.
    Global,
    /// Run --replicas tasks to completion.
    ReplicatedJob,
    /// Run one task to completion on every eligible node.
    GlobalJob,
}

impl ModeArgs {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> anyhow::Result<()> {
        let mut mode = ServiceSpecMode::default();
        match self.mode {
            Mode::Replicated => mode.replicated = Some(Default::default()),
            Mode::Global => mode.global = Some(HashMap::new()),
            Mode::GlobalJob => mode.global_job = Some(HashMap::new()),
            Mode::ReplicatedJob => {
                let max_concurrent = Some(i64::from(self.replicas.max(1)));
                mode.replicated_job = Some(ServiceSpecModeReplicatedJob { max_concurrent, total_completions: None });
            }
        }
        spec.mode = Some(mode);

        if matches!(self.mode, Mode::Replicated | Mode::ReplicatedJob) {
            set_replicas(spec, self.replicas)?;
        }
        if let Some(concurrent) = self.max_concurrent {
            set_concurrent(spec, concurrent)?;
        }
        Ok(())
    }
}

pub(in crate::commands) fn is_job(spec: &ServiceSpec) -> bool {
    spec.mode.as_ref().is_some_and(|mode| mode.replicated_job.is_some() || mode.global_job.is_some())
}

/// Sets the replica count of a service, or the number of completions of a job.
pub(super) fn set_replicas(spec: &mut ServiceSpec, replicas: u32) -> anyhow::Result<()> {
    let mode = spec.mode.get_or_insert_default();
    anyhow::ensure!(
        mode.global.is_none() && mode.global_job.is_none(),
        "the service is global: it runs one task on every node and has no replica count"
    );
    match &mut mode.replicated_job {
        Some(job) => job.total_completions = Some(i64::from(replicas)),
        None => mode.replicated.get_or_insert_default().replicas = Some(i64::from(replicas)),
    }
    Ok(())
}

/// Sets the number of tasks of a job that may run at the same time.
pub(super) fn set_concurrent(spec: &mut ServiceSpec, concurrent: u32) -> anyhow::Result<()> {
    let job = spec.mode.as_mut().and_then(|mode| mode.replicated_job.as_mut());
    let job = job.ok_or_else(|| anyhow::anyhow!("--max-concurrent is for replicated jobs (--mode replicated-job)"))?;
    job.max_concurrent = Some(i64::from(concurrent));
    Ok(())
}

/// Returns the text of the MODE column.
pub(super) fn word(service: &Service) -> &'static str {
    let mode = service.spec.as_ref().and_then(|spec| spec.mode.clone()).unwrap_or_default();
    match mode {
        ServiceSpecMode { global: Some(_), .. } => "global",
        ServiceSpecMode { replicated_job: Some(_), .. } => "replicated-job",
        ServiceSpecMode { global_job: Some(_), .. } => "global-job",
        ServiceSpecMode { .. } => "replicated",
    }
}

/// Returns the text of the REPLICAS column: running and desired tasks, and for a job also completed and total tasks.
pub(super) fn counts(service: &Service) -> String {
    let status = service.service_status.clone().unwrap_or_default();
    let running = status.running_tasks.unwrap_or_default();
    let desired = status.desired_tasks.unwrap_or_default();
    match job_counts(service) {
        Some((completed, total)) => format!("{running}/{desired} ({completed}/{total} completed)"),
        None => format!("{running}/{desired}"),
    }
}

/// Returns the completed and total task counts of a job, or `None` if the service is not a job.
pub(super) fn job_counts(service: &Service) -> Option<(u64, u64)> {
    let spec = service.spec.as_ref().filter(|spec| is_job(spec))?;
    let status = service.service_status.as_ref()?;
    let job = spec.mode.as_ref().and_then(|mode| mode.replicated_job.as_ref());
    let total = match job {
        Some(job) => job.total_completions.and_then(|total| u64::try_from(total).ok()).unwrap_or_default(),
        None => status.desired_tasks.unwrap_or_default(),
    };
    Some((status.completed_tasks.unwrap_or_default(), total))
}
