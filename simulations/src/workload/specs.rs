//! Generates service specs from a random roll.

use shoal_cluster::intent::model::constraint::{Constraint, Spread};
use shoal_cluster::intent::model::service::{
    ImageRef, Mode, PARTITION_LABEL, PlacementSpec, REBALANCE_LABEL, Reserved, RestartCondition, RestartPolicy,
    Service, ServiceSpec, TaskSpec,
};
use shoal_cluster::intent::model::update::{FailureAction, UpdateConfig, UpdateOrder};
use shoal_cluster::name::Name;
use shoal_cluster::seed::Stream;
use shoal_cluster::{Cluster, Command, TaskOrder};

use super::{FENCED_OF, REPLICAS_MAX, WRITE_LABEL, ZONE, objects};
use crate::options::seed_bytes;

pub(super) fn update(core: &Cluster, service: Service, write: u64, roll: u64) -> Command {
    let Service { id, index: version, mut spec, .. } = service;
    spec.replicas = replicas(roll);
    place(&mut spec, roll);
    draw_rebalance(&mut spec, roll);
    spec.labels.insert(WRITE_LABEL.to_owned(), write.to_string());

    if (roll >> 16) % 100 < 30 {
        spec.task.env.retain(|variable| variable == JOB);
        spec.task.env.push(format!("WRITE={write}"));
        let mut random = Stream::new(&seed_bytes(roll), "rollout");
        if !spec.mode.is_job() {
            let scale = parallelism_scale(core, spec.mode);
            spec.update = config(&mut random, true, scale);
            spec.rollback = config(&mut random, false, scale);
            spec.task.restart = restart(roll);
        }
        objects::draw(core, &mut spec, roll);
        if random.below(100) < 25 {
            spec.task.env.push(BAD_START.to_owned());
        }
    } else {
        objects::drop_gone(core, &mut spec);
    }

    Command::UpdateService { id, version, spec }
}

/// Returns the factor for the update parallelism. A global service in a large cluster has many slots to update.
fn parallelism_scale(core: &Cluster, mode: Mode) -> u32 {
    if mode.is_global() { (core.membership().members().len() as u32 / 50).max(1) } else { 1 }
}

/// Generates an update or rollback config. The times are short, so that much happens within a minute.
fn config(random: &mut Stream, may_roll_back: bool, scale: u32) -> UpdateConfig {
    let actions = [FailureAction::Pause, FailureAction::Continue, FailureAction::Rollback];
    UpdateConfig {
        parallelism: random.below(4) as u32 * scale,
        delay_ms: [0, 0, 200, 1_000][random.below(4) as usize],
        monitor_ms: [50, 300, 1_000, 3_000][random.below(4) as usize],
        failure_action: actions[random.below(if may_roll_back { 3 } else { 2 }) as usize],
        failure_ratio_max_ppm: [0, 0, 200_000, 500_000][random.below(4) as usize],
        order: [UpdateOrder::StopFirst, UpdateOrder::StartFirst][random.below(2) as usize],
    }
}

/// Generates a restart policy. Most services always restart their tasks.
fn restart(roll: u64) -> RestartPolicy {
    use RestartCondition::{Any, None as Never, OnFailure};
    // Use a separate stream, so that other draws do not shift.
    let mut random = Stream::new(&seed_bytes(roll), "restart");
    RestartPolicy {
        condition: [Any, Any, Any, Any, OnFailure, OnFailure, Never][random.below(7) as usize],
        delay_ms: [0, 200, 1_000, 5_000][random.below(4) as usize],
        attempts_max: [None, None, None, Some(1), Some(3)][random.below(5) as usize],
        window_ms: [None, Some(10_000)][random.below(2) as usize],
    }
}

/// The way in which a bad image fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Flaw {
    /// Its containers do not start.
    Start,
    /// Its containers exit shortly after they start.
    Exit,
    /// The first container of each service exits shortly after it starts. All later containers work.
    ExitOnce,
    /// Its containers run, but never pass their health check.
    Health,
}

impl Flaw {
    pub(crate) fn of_image(reference: &str) -> Option<Self> {
        let all = [Self::Start, Self::Exit, Self::ExitOnce, Self::Health];
        all.into_iter().find(|flaw| reference.ends_with(flaw.suffix()))
    }

    /// Returns the end of the tag of an image with this flaw.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Self::Start => "-broken",
            Self::Exit => "-crashing",
            Self::ExitOnce => "-flaky",
            Self::Health => "-unhealthy",
        }
    }
}

/// The environment variables that mark an image as bad.
pub(crate) const BAD_START: &str = "BAD=start";
pub(crate) const BAD_EXIT: &str = "BAD=exit";

/// Returns how the task's image fails, if it is bad.
pub(crate) fn flaw(order: &TaskOrder) -> Option<Flaw> {
    let env = |wanted: &str| order.spec.env.iter().any(|variable| variable == wanted);
    if env(BAD_START) {
        return Some(Flaw::Start);
    }
    if env(BAD_EXIT) {
        return Some(Flaw::Exit);
    }
    Flaw::of_image(&order.spec.image.reference)
}

/// The environment variable that makes a task exit successfully after a while.
pub(crate) const JOB: &str = "JOB=work";

/// Returns `true` if a task exits by itself with code 0.
pub(crate) fn is_of_job(order: &TaskOrder) -> bool {
    order.spec.env.iter().any(|variable| variable == JOB)
}

/// Turns a service into a job.
pub(super) fn make_job(spec: &mut ServiceSpec, mode: Mode) {
    spec.mode = mode;
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec.task.env.push(JOB.to_owned());
}

/// Returns `true` if the task's image is bad, or the contents of one of its secrets or configs are lost.
pub(crate) fn is_flawed(core: &Cluster, task: &TaskSpec) -> bool {
    task.env.iter().any(|variable| variable == BAD_START || variable == BAD_EXIT) || objects::lacks_files(core, task)
}

pub(super) fn spec(core: &Cluster, name: &str, write: u64, roll: u64) -> ServiceSpec {
    let image = ImageRef { reference: "whoami:latest".to_owned(), digest: Some(format!("sha256:{}", "0".repeat(64))) };
    let mut spec = ServiceSpec::new(Name::new(name).expect("the name is valid"), replicas(roll), TaskSpec::new(image));
    spec.labels.insert(WRITE_LABEL.to_owned(), write.to_string());
    if (roll >> 56) % FENCED_OF == 1 {
        spec.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
    }

    match (roll >> 28) % 100 {
        0..10 => spec.mode = Mode::Global,
        10..20 => make_job(&mut spec, Mode::ReplicatedJob { concurrent: 1 + (roll >> 60) as u32 % 3 }),
        20..23 => make_job(&mut spec, Mode::GlobalJob),
        _ => {}
    }

    if !spec.mode.is_job() {
        let mut random = Stream::new(&seed_bytes(roll), "created");
        let scale = parallelism_scale(core, spec.mode);
        spec.update = config(&mut random, true, scale);
        spec.rollback = config(&mut random, false, scale);
        spec.task.restart = restart(roll);
    }

    place(&mut spec, roll);
    draw_rebalance(&mut spec, roll);
    spec
}

/// Pins a fifth of the services. Uses a separate stream, so that other draws do not shift.
fn draw_rebalance(spec: &mut ServiceSpec, roll: u64) {
    spec.labels.remove(REBALANCE_LABEL);
    if Stream::new(&seed_bytes(roll), "rebalance").below(5) == 0 {
        spec.labels.insert(REBALANCE_LABEL.to_owned(), "off".to_owned());
    }
}

/// Generates placement rules and reservations. About half of the services have none.
fn place(spec: &mut ServiceSpec, roll: u64) {
    let constraint = |text: &str| vec![Constraint::parse(text).expect("the constraint is valid")];
    spec.placement = PlacementSpec::default();
    match (roll >> 36) % 100 {
        0..12 => spec.placement.constraints = constraint(&format!("node.labels.{ZONE}=={}", zone(roll >> 8))),
        12..20 => spec.placement.constraints = constraint(&format!("node.hostname!=node{}", (roll >> 8) % 4)),
        20..32 => {
            spec.placement.spread =
                vec![Spread::parse(&format!("node.labels.{ZONE}")).expect("the preference is valid")];
        }
        32..42 => spec.placement.replicas_per_node_max = 2,
        _ => {}
    }

    spec.reserved = Reserved::default();
    if (roll >> 44) % 100 < 30 {
        spec.reserved = Reserved { nano_cpus: 250_000_000 << ((roll >> 52) % 3), memory_bytes: 256 << 20 };
    }
}

pub(super) fn zone(roll: u64) -> String {
    ["a", "b", "c"][(roll % 3) as usize].to_owned()
}

fn replicas(roll: u64) -> u32 {
    ((roll >> 24) % REPLICAS_MAX) as u32
}
