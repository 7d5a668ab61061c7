//! The stack `shop`, which has one service of each kind and runs in every sequence.

use std::collections::BTreeMap;
use std::fmt;

use shoal_cluster::intent::model::constraint::Constraint;
use shoal_cluster::intent::model::deployment::STACK_LABEL;
use shoal_cluster::intent::model::object::DataKind;
use shoal_cluster::intent::model::schedule::SCHEDULE_LABEL;
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::{ImageRef, Mode, PARTITION_LABEL, RestartCondition, ServiceSpec, TaskSpec};
use shoal_cluster::intent::model::update::{FailureAction, UpdateOrder};
use shoal_cluster::name::Name;

use crate::files;
use crate::workload::{Flaw, JOB};

pub(super) const STACK: &str = "shop";
/// The path of the anonymous volumes and of the host path in a container.
const DATA: &str = "/data";
/// A constraint that every node meets, and the same constraint with a typing error.
const CONSTRAINT: &str = "node.platform.os==linux";
pub(super) const CONSTRAINT_WITH_TYPO: &str = "node.platform.os==linus";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Service {
    /// Three stateless replicas with a secret and a config.
    Web,
    /// One replica with an anonymous volume that it never touches.
    Cache,
    /// One replica with a named volume.
    Db,
    /// One replica that writes to a `VOLUME` of its image.
    Queue,
    /// One replica that writes to a host path.
    Wiki,
    /// One replica that writes to a share.
    Writer,
    /// Three replicas that write to one share.
    Uploads,
    /// One fenced replica that writes to a share.
    Ledger,
    /// A global service.
    Agent,
    /// A job that runs every minute, and always has the same image.
    Report,
}

impl Service {
    /// The services whose tasks keep running, and that deployments update.
    pub(super) const SERVERS: [Self; 9] = [
        Self::Web,
        Self::Cache,
        Self::Db,
        Self::Queue,
        Self::Wiki,
        Self::Writer,
        Self::Uploads,
        Self::Ledger,
        Self::Agent,
    ];

    pub(super) fn all() -> impl Iterator<Item = Self> {
        Self::SERVERS.into_iter().chain([Self::Report])
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Web => "shop_web",
            Self::Cache => "shop_cache",
            Self::Db => "shop_db",
            Self::Queue => "shop_queue",
            Self::Wiki => "shop_wiki",
            Self::Writer => "shop_writer",
            Self::Uploads => "shop_uploads",
            Self::Ledger => "shop_ledger",
            Self::Agent => "shop_agent",
            Self::Report => "shop_report",
        }
    }

    /// Returns the name without the stack.
    pub(super) fn short_name(self) -> &'static str {
        &self.name()[STACK.len() + 1..]
    }

    /// Returns the number of replicas in the stack file.
    pub(super) fn replicas(self) -> u32 {
        if matches!(self, Self::Web | Self::Uploads) { 3 } else { 1 }
    }

    pub(super) fn failure_action(self) -> FailureAction {
        match self {
            Self::Web | Self::Cache => FailureAction::Rollback,
            Self::Agent => FailureAction::Continue,
            Self::Db | Self::Queue | Self::Wiki | Self::Writer | Self::Uploads | Self::Ledger | Self::Report => {
                FailureAction::Pause
            }
        }
    }

    pub(super) fn order(self) -> UpdateOrder {
        if self == Self::Web { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst }
    }

    /// Returns `true` if a task leaves no data that a later task could read.
    pub(super) fn is_stateless(self) -> bool {
        matches!(self, Self::Web | Self::Cache | Self::Agent)
    }

    /// Returns `true` if the task writes to the disk of its machine.
    pub(super) fn has_local_data(self) -> bool {
        matches!(self, Self::Db | Self::Queue | Self::Wiki)
    }

    /// Returns `true` if two tasks of the service must never run at once.
    pub(super) fn is_exclusive(self) -> bool {
        self.has_local_data() || matches!(self, Self::Writer | Self::Ledger)
    }

    /// Returns `true` if a task that moves to another node keeps running until its successor works.
    pub(super) fn overlaps_in_moves(self) -> bool {
        matches!(self, Self::Web | Self::Cache)
    }

    /// Returns `true` if the stack file gives the service a constraint.
    pub(super) fn has_constraint(self) -> bool {
        !matches!(self, Self::Agent | Self::Report)
    }

    pub(super) fn image(self, release: Release) -> String {
        match self {
            Self::Queue => format!("queue:{release}"),
            Self::Report => "report:1".to_owned(),
            _ => format!("app:{release}"),
        }
    }

    /// Returns the spec in the stack file, without the secret and the config.
    pub(super) fn spec(self, release: Release, has_typo: bool) -> ServiceSpec {
        let task = TaskSpec::new(ImageRef { reference: self.image(release), digest: None });
        let mut spec = ServiceSpec::new(Name::new(self.name()).expect("the name is valid"), self.replicas(), task);
        spec.labels.insert(STACK_LABEL.to_owned(), STACK.to_owned());
        spec.update.failure_action = self.failure_action();
        spec.update.order = self.order();
        spec.rollback.order = self.order();

        if self.has_constraint() {
            let constraint = if has_typo { CONSTRAINT_WITH_TYPO } else { CONSTRAINT };
            spec.placement.constraints.push(Constraint::parse(constraint).expect("the constraint is valid"));
        }

        if self == Self::Ledger {
            spec.labels.insert(PARTITION_LABEL.to_owned(), "fenced".to_owned());
        }

        let volume = VolumeName::new(self.name()).expect("the name is valid");
        match self {
            Self::Web => {}
            Self::Cache => {
                let source = MountSource::Volume { name: None, no_copy: false, labels: BTreeMap::new() };
                spec.task.container.mounts.push(Mount { target: DATA.to_owned(), read_only: false, source });
            }
            Self::Queue => files::write_to_volume(&mut spec.task, DATA),
            Self::Wiki => {
                let source = MountSource::Bind("/srv/wiki".to_owned());
                spec.task.container.mounts.push(Mount { target: DATA.to_owned(), read_only: false, source });
            }
            Self::Db => spec.task.container.mounts.push(Mount::volume(volume)),
            Self::Writer | Self::Uploads | Self::Ledger => {
                let device = format!(":/{}", self.short_name());
                let options = VolumeOptions { kind: "nfs".to_owned(), device, options: "addr=nas".to_owned() };
                spec.task.container.volume_options.insert(volume.clone(), options);
                spec.task.container.mounts.push(Mount::volume(volume));
            }
            Self::Agent => spec.mode = Mode::Global,
            Self::Report => {
                spec.mode = Mode::ReplicatedJob { concurrent: 1 };
                spec.labels.insert(SCHEDULE_LABEL.to_owned(), "* * * * *".to_owned());
                spec.task.restart.condition = RestartCondition::OnFailure;
                spec.task.env.push(JOB.to_owned());
            }
        }
        spec
    }
}

/// The tag of an image, such as `3` or `4-crashing`. Each new release has a higher number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Release {
    pub(super) number: u32,
    pub(super) flaw: Option<Flaw>,
}

impl Release {
    pub(super) const FIRST: Self = Self { number: 1, flaw: None };

    pub(super) fn of(task: &TaskSpec) -> Self {
        let (_, tag) = task.image.reference.split_once(':').expect("every image has a tag");
        let digits = tag.split_once('-').map_or(tag, |(digits, _)| digits);
        Self { number: digits.parse().expect("every tag starts with a number"), flaw: Flaw::of_image(tag) }
    }

    pub(super) fn always_fails(self) -> bool {
        self.flaw.is_some_and(|flaw| flaw != Flaw::ExitOnce)
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.number, self.flaw.map_or("", Flaw::suffix))
    }
}

/// Everything that a user can find in a container. The contents of secrets and configs are numbered from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Contents {
    pub(super) release: Release,
    pub(super) config: u32,
    pub(super) secret: u32,
}

impl Contents {
    /// The contents after the first deployment. Services without files keep these numbers.
    pub(super) const FIRST: Self = Self { release: Release::FIRST, config: 1, secret: 1 };

    pub(super) fn file(&mut self, kind: DataKind) -> &mut u32 {
        match kind {
            DataKind::Secret => &mut self.secret,
            DataKind::Config => &mut self.config,
        }
    }

    pub(super) fn differs_only_in_secret(self, other: Self) -> bool {
        Self { secret: other.secret, ..self } == other
    }
}

impl fmt::Display for Contents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "release {}", self.release)?;
        if (self.config, self.secret) != (1, 1) {
            write!(f, " with config {} and secret {}", self.config, self.secret)?;
        }
        Ok(())
    }
}
