//! Turns most services into jobs that are scheduled for every minute.

use shoal_cluster::Command;
use shoal_cluster::intent::model::schedule::{OVERLAP_LABEL, SCHEDULE_LABEL, TIMEZONE_LABEL};
use shoal_cluster::intent::model::service::{Mode, PARTITION_LABEL, Reserved};
use shoal_cluster::seed::Stream;

use super::specs::make_job;
use crate::options::seed_bytes;

/// Adds a schedule to a new service, or changes the overlap policy of a scheduled job.
pub(super) fn draw(command: &mut Command, roll: u64) {
    let mut random = Stream::new(&seed_bytes(roll), "schedules");
    let spec = match command {
        Command::CreateService(spec) if random.below(3) > 0 => spec,
        Command::UpdateService { spec, .. } if spec.labels.contains_key(SCHEDULE_LABEL) => spec,
        _ => return,
    };

    if !spec.mode.is_job() {
        let concurrent = 1 + random.below(3) as u32;
        make_job(spec, if spec.mode.is_global() { Mode::GlobalJob } else { Mode::ReplicatedJob { concurrent } });
        spec.endpoint.ports.clear();
        spec.update = Default::default();
        spec.rollback = Default::default();
    }
    // A run can start at any time, so its reservations would move other services in a world that must be stable.
    spec.reserved = Reserved::default();
    // A run must end well before the next tick, or the world is never stable.
    spec.replicas = spec.replicas.min(3);

    let overlap = ["skip", "queue", "replace"][random.below(3) as usize];
    for (label, value) in [(SCHEDULE_LABEL, "* * * * *"), (TIMEZONE_LABEL, "Asia/Kolkata"), (OVERLAP_LABEL, overlap)] {
        spec.labels.insert(label.to_owned(), value.to_owned());
    }
    if random.below(3) > 0 {
        spec.labels.entry(PARTITION_LABEL.to_owned()).or_insert_with(|| "available".to_owned());
    }
}
