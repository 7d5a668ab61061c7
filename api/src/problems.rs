//! The response to `GET /shoal/problems`. The dashboard, the alerts and the metrics report the same problems.

use serde::{Deserialize, Serialize};

/// Something in the cluster that needs an operator's attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The name of the affected service, node or certificate. Together with the kind, it identifies the problem.
    pub subject: String,
    /// One sentence, such as `Service web has 1 of 3 tasks running`.
    pub summary: String,
    /// The cause. It is empty if it is unknown.
    pub cause: String,
    /// A sentence that introduces the command.
    pub advice: String,
    /// The command that fixes the problem, or else the command that shows its details.
    pub command: String,
}

/// The kinds of problems, starting with the most urgent kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    NodeDown,
    ServiceDegraded,
    /// A host name has no valid certificate.
    HttpsCertificateMissing,
    /// Two nodes have each created a volume with the same name.
    VolumeDiverged,
    UpdatePaused,
    JobFailed,
    JobMissed,
    DiskFull,
    NodeCondition,
    CertificateExpiring,
    /// The renewal of a host name's certificate is failing, or a user's own certificate expires soon.
    HttpsCertificateExpiring,
    /// Any other problem, such as a conflict. It causes no alert.
    #[serde(other)]
    Warning,
}

impl ProblemKind {
    pub const ALL: [Self; 12] = [
        Self::NodeDown,
        Self::ServiceDegraded,
        Self::HttpsCertificateMissing,
        Self::VolumeDiverged,
        Self::UpdatePaused,
        Self::JobFailed,
        Self::JobMissed,
        Self::DiskFull,
        Self::NodeCondition,
        Self::CertificateExpiring,
        Self::HttpsCertificateExpiring,
        Self::Warning,
    ];

    pub fn word(self) -> &'static str {
        match self {
            Self::NodeDown => "node-down",
            Self::ServiceDegraded => "service-degraded",
            Self::VolumeDiverged => "volume-diverged",
            Self::UpdatePaused => "update-paused",
            Self::JobFailed => "job-failed",
            Self::JobMissed => "job-missed",
            Self::DiskFull => "disk-full",
            Self::NodeCondition => "node-condition",
            Self::CertificateExpiring => "certificate-expiring",
            Self::HttpsCertificateMissing => "https-certificate-missing",
            Self::HttpsCertificateExpiring => "https-certificate-expiring",
            Self::Warning => "warning",
        }
    }

    /// Returns `true` if the problem means that something is not running.
    pub fn is_critical(self) -> bool {
        matches!(self, Self::NodeDown | Self::ServiceDegraded | Self::HttpsCertificateMissing | Self::JobFailed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_match_the_json() {
        for kind in ProblemKind::ALL {
            assert_eq!(serde_json::to_value(kind).unwrap(), kind.word());
        }
    }
}
