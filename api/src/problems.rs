//! The response to `GET /shoal/problems`. `status`, `doctor`, the dashboard, alerts and metrics all show this list.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
pub use shoal_cluster::reports::symptoms::IGNORE_LABEL;
use shoal_cluster::reports::symptoms::{PORT_NOT_LISTENING, is_ignored};

/// Something in the cluster that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The name of the affected object. Together with the kind, it identifies the problem.
    pub subject: String,
    /// One sentence, such as `Service web has 1 of 3 tasks running`.
    pub summary: String,
    /// The cause. It is empty if it is unknown.
    pub cause: String,
    /// A sentence that introduces the command.
    pub advice: String,
    /// The command that fixes the problem, or else the command that shows its details.
    pub command: String,
    /// The other problems that have the same cause, such as the missing tasks of a node that is down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub effects: Vec<Problem>,
}

/// The result of one check of one subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finding {
    /// There is evidence that the subject works, or the subject or the check was removed.
    Works,
    Fails,
    /// There is no evidence. This neither begins nor ends a problem.
    Unknown,
}

/// How much of a service a problem affects. A greater value is worse.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Extent {
    #[default]
    Unmeasured,
    /// This many tasks fail or are missing.
    Tasks(usize),
    /// No task is left, a whole route fails, or several ports are closed.
    Whole,
}

/// The kinds of problems, starting with the critical kinds. Each needs an entry in the troubleshooting guide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    NodeRemoved,
    /// The reporting node waits for the state that its damaged log has lost.
    StateDamaged,
    /// The last manager has left the cluster.
    NoManager,
    NodeDown,
    /// The reporting node cannot reach a majority of the cluster.
    NoMajority,
    /// A node's disk hangs, its tasks fail for lack of memory or processor time, or it keeps going down and returning.
    NodeStruggling,
    ServiceDegraded,
    OutOfMemory,
    /// A task cannot start further processes or threads.
    ProcessLimit,
    /// Tasks keep failing, although each of them runs for a while.
    CrashLoop,
    /// A task does not listen on the target of a published port or of an HTTPS route, or listens on the exposed
    /// port of its image only at a loopback address.
    PortNotListening,
    /// An HTTPS route mostly fails, or a task fails the requests that other tasks answer.
    RouteFailing,
    /// A node cannot serve a published port or a port of the HTTPS proxy.
    PortClosed,
    /// A published port is limited to an address that none of the nodes which would open it has.
    PortAddressMissing,
    /// A host name has no valid certificate.
    HttpsCertificateMissing,
    /// A service refers to a secret, config or network that was removed.
    ObjectMissing,
    JobFailed,
    ContainerRestarting,
    ContainerUnhealthy,
    /// Two nodes have each created a volume with the same name.
    VolumeDiverged,
    FailoverWaiting,
    /// No node can take a task of a job, of a global service, or of a service whose old tasks still run.
    PlacementBlocked,
    /// A route has failed, and too few requests have succeeded since to show that it works.
    RouteUnconfirmed,
    UpdatePaused,
    UpdateRolledBack,
    /// The command that deployed a stack has ended before it had deployed all services.
    DeploymentInterrupted,
    /// A canary has had too few requests for a decision.
    CanaryInconclusive,
    /// Tasks still have contents of a secret that have been replaced.
    SecretOutdated,
    /// A running task could not be given the new contents of a secret or config.
    ReloadFailed,
    /// A run of a scheduled job takes far longer than its earlier runs.
    JobSlow,
    JobMissed,
    BackupFailed,
    /// A scheduled backup has not succeeded in time, although no run has failed.
    BackupOverdue,
    /// The newest backup could not be read back.
    BackupDamaged,
    /// A repository has several branches, so a restore cannot tell which backup is meant.
    BackupDiverged,
    /// A volume without a schedule has replaced an anonymous volume that has one.
    BackupMissing,
    /// Another service holds a published port or an HTTPS route.
    EndpointConflict,
    WriteConflict,
    WriteDiscarded,
    DiskFull,
    NodeCondition,
    NodeDuplicate,
    NodeThrottled,
    /// A drained node was shut down in order.
    NodeMaintenance,
    NodeOutdated,
    /// All nodes support a newer format, but an operator has held it back for a week.
    FormatHeld,
    AddressPoolFull,
    /// A node has more image names than it can report to the other nodes.
    ImageListFull,
    /// A label has no effect, because an earlier release stored it.
    LabelInactive,
    CertificateExpiring,
    /// The renewal of a host name's certificate is failing, or a user's own certificate expires soon.
    HttpsCertificateExpiring,
    AlertsFailing,
    AuditLogIncomplete,
    /// A problem that a node with another release has reported, and that has no code in this release.
    #[serde(other)]
    Warning,
}

/// The type of object that the subject of a problem names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubjectKind {
    /// A service or a job.
    Service,
    Node,
    /// A standalone container, as `NODE/NAME`.
    Container,
    /// The host name of an HTTPS certificate.
    Host,
    /// An object that `shoal conflicts` lists.
    Conflict,
    /// The cluster, or a part of it such as its root certificate or an alert receiver.
    Cluster,
}

impl Problem {
    /// Returns this problem, followed by its effects.
    pub fn with_effects(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.effects)
    }

    /// Only a problem that is known to last begins an alert.
    pub fn finding(&self) -> Finding {
        if self.kind == ProblemKind::RouteUnconfirmed { Finding::Unknown } else { Finding::Fails }
    }

    /// Returns the advice, followed by the command.
    pub fn next_step(&self) -> String {
        format!("{} `{}`", self.advice, self.command)
    }
}

impl ProblemKind {
    pub const ALL: [Self; 54] = [
        Self::NodeRemoved,
        Self::StateDamaged,
        Self::NoManager,
        Self::NodeDown,
        Self::NoMajority,
        Self::NodeStruggling,
        Self::ServiceDegraded,
        Self::OutOfMemory,
        Self::ProcessLimit,
        Self::CrashLoop,
        Self::PortNotListening,
        Self::RouteFailing,
        Self::PortClosed,
        Self::PortAddressMissing,
        Self::HttpsCertificateMissing,
        Self::ObjectMissing,
        Self::JobFailed,
        Self::ContainerRestarting,
        Self::ContainerUnhealthy,
        Self::VolumeDiverged,
        Self::FailoverWaiting,
        Self::PlacementBlocked,
        Self::RouteUnconfirmed,
        Self::UpdatePaused,
        Self::UpdateRolledBack,
        Self::DeploymentInterrupted,
        Self::CanaryInconclusive,
        Self::SecretOutdated,
        Self::ReloadFailed,
        Self::JobSlow,
        Self::JobMissed,
        Self::BackupFailed,
        Self::BackupOverdue,
        Self::BackupDamaged,
        Self::BackupDiverged,
        Self::BackupMissing,
        Self::EndpointConflict,
        Self::WriteConflict,
        Self::WriteDiscarded,
        Self::DiskFull,
        Self::NodeCondition,
        Self::NodeDuplicate,
        Self::NodeThrottled,
        Self::NodeMaintenance,
        Self::NodeOutdated,
        Self::FormatHeld,
        Self::AddressPoolFull,
        Self::ImageListFull,
        Self::LabelInactive,
        Self::CertificateExpiring,
        Self::HttpsCertificateExpiring,
        Self::AlertsFailing,
        Self::AuditLogIncomplete,
        Self::Warning,
    ];

    /// Returns the stable code of this kind.
    pub fn word(self) -> &'static str {
        match self {
            Self::NodeRemoved => "node-removed",
            Self::StateDamaged => "state-damaged",
            Self::NoManager => "no-manager",
            Self::NodeDown => "node-down",
            Self::NoMajority => "no-majority",
            Self::NodeStruggling => "node-struggling",
            Self::ServiceDegraded => "service-degraded",
            Self::OutOfMemory => "out-of-memory",
            Self::ProcessLimit => "process-limit",
            Self::CrashLoop => "crash-loop",
            Self::PortNotListening => PORT_NOT_LISTENING,
            Self::RouteFailing => "route-failing",
            Self::PortClosed => "port-closed",
            Self::PortAddressMissing => "port-address-missing",
            Self::HttpsCertificateMissing => "https-certificate-missing",
            Self::ObjectMissing => "object-missing",
            Self::JobFailed => "job-failed",
            Self::ContainerRestarting => "container-restarting",
            Self::ContainerUnhealthy => "container-unhealthy",
            Self::VolumeDiverged => "volume-diverged",
            Self::FailoverWaiting => "failover-waiting",
            Self::PlacementBlocked => "placement-blocked",
            Self::RouteUnconfirmed => "route-unconfirmed",
            Self::UpdatePaused => "update-paused",
            Self::UpdateRolledBack => "update-rolled-back",
            Self::DeploymentInterrupted => "deployment-interrupted",
            Self::CanaryInconclusive => "canary-inconclusive",
            Self::SecretOutdated => "secret-outdated",
            Self::ReloadFailed => "reload-failed",
            Self::JobSlow => "job-slow",
            Self::JobMissed => "job-missed",
            Self::BackupFailed => "backup-failed",
            Self::BackupOverdue => "backup-overdue",
            Self::BackupDamaged => "backup-damaged",
            Self::BackupDiverged => "backup-diverged",
            Self::BackupMissing => "backup-missing",
            Self::EndpointConflict => "endpoint-conflict",
            Self::WriteConflict => "write-conflict",
            Self::WriteDiscarded => "write-discarded",
            Self::DiskFull => "disk-full",
            Self::NodeCondition => "node-condition",
            Self::NodeDuplicate => "node-duplicate",
            Self::NodeThrottled => "node-throttled",
            Self::NodeMaintenance => "node-maintenance",
            Self::NodeOutdated => "node-outdated",
            Self::FormatHeld => "format-held",
            Self::AddressPoolFull => "address-pool-full",
            Self::ImageListFull => "image-list-full",
            Self::LabelInactive => "label-inactive",
            Self::CertificateExpiring => "certificate-expiring",
            Self::HttpsCertificateExpiring => "https-certificate-expiring",
            Self::AlertsFailing => "alerts-failing",
            Self::AuditLogIncomplete => "audit-log-incomplete",
            Self::Warning => "warning",
        }
    }

    pub fn subject_kind(self) -> SubjectKind {
        match self {
            Self::ServiceDegraded
            | Self::OutOfMemory
            | Self::ProcessLimit
            | Self::CrashLoop
            | Self::PortNotListening
            | Self::RouteFailing
            | Self::PortAddressMissing
            | Self::ObjectMissing
            | Self::JobFailed
            | Self::PlacementBlocked
            | Self::RouteUnconfirmed
            | Self::UpdatePaused
            | Self::UpdateRolledBack
            | Self::CanaryInconclusive
            | Self::SecretOutdated
            | Self::ReloadFailed
            | Self::JobSlow
            | Self::JobMissed
            | Self::EndpointConflict
            | Self::LabelInactive => SubjectKind::Service,
            Self::NodeRemoved
            | Self::StateDamaged
            | Self::NodeDown
            | Self::NodeStruggling
            | Self::PortClosed
            | Self::DiskFull
            | Self::NodeCondition
            | Self::NodeDuplicate
            | Self::NodeThrottled
            | Self::NodeMaintenance
            | Self::NodeOutdated
            | Self::AddressPoolFull
            | Self::ImageListFull
            | Self::AuditLogIncomplete => SubjectKind::Node,
            Self::ContainerRestarting | Self::ContainerUnhealthy => SubjectKind::Container,
            Self::HttpsCertificateMissing | Self::HttpsCertificateExpiring => SubjectKind::Host,
            Self::VolumeDiverged | Self::WriteConflict | Self::WriteDiscarded => SubjectKind::Conflict,
            Self::NoMajority
            | Self::NoManager
            | Self::FailoverWaiting
            | Self::DeploymentInterrupted
            | Self::BackupFailed
            | Self::BackupOverdue
            | Self::BackupDamaged
            | Self::BackupDiverged
            | Self::BackupMissing
            | Self::FormatHeld
            | Self::CertificateExpiring
            | Self::AlertsFailing
            | Self::Warning => SubjectKind::Cluster,
        }
    }

    /// Returns `true` if the labels of a service or container list this kind in [`IGNORE_LABEL`].
    pub fn is_ignored_by(self, labels: &BTreeMap<String, String>) -> bool {
        is_ignored(labels, self.word())
    }

    /// Returns `true` if the problem means that something does not work at the moment.
    pub fn is_critical(self) -> bool {
        self <= Self::ContainerUnhealthy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troubleshooting_guide_has_an_entry_for_each_code() {
        let guide = include_str!("../../docs/guides/troubleshooting.md");
        let section = guide.split("\n## ").find(|section| section.starts_with("Problem codes")).unwrap();
        let rows = section.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));

        let documented: Vec<&str> = rows.map(|(code, _)| code).collect();
        assert_eq!(documented, ProblemKind::ALL.map(ProblemKind::word));
        assert_eq!(ProblemKind::ALL.len(), ProblemKind::Warning as usize + 1, "a kind is missing from ALL");
    }

    #[test]
    fn code_of_an_earlier_release_is_a_warning() {
        assert_eq!(serde_json::from_str::<ProblemKind>("\"data-left-behind\"").unwrap(), ProblemKind::Warning);
    }

    #[test]
    fn words_match_the_json() {
        for kind in ProblemKind::ALL {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.word());
        }
    }
}
