//! The errors for rejected service specs, with suggestions for unsupported fields.

use shoal_cluster::intent::model::constraint::ConstraintError;
use shoal_cluster::intent::model::service::SpecError;
use shoal_cluster::name::NameError;
use shoal_images::ReferenceError;

/// The reason why a spec was rejected.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The spec uses an unsupported feature.
    #[error("shoal does not support {option} yet: {field}{}", advice(field))]
    Unsupported {
        /// The name that users know, usually a Docker CLI option.
        option: &'static str,
        field: &'static str,
    },
    #[error(
        "shoal does not support the log driver {0:?}: use json-file, local, none, journald or syslog, which most log \
         collectors can receive"
    )]
    LogDriver(String),
    /// A field has an invalid value.
    #[error("invalid {field}: {reason}")]
    Invalid { field: &'static str, reason: String },
    /// The spec refers to an object that does not exist.
    #[error("{what} {name} not found: create it first")]
    Missing {
        /// The object type.
        what: &'static str,
        /// The object's name or ID.
        name: String,
    },
    #[error("invalid service name: {0}")]
    Name(#[from] NameError),
    #[error("invalid image name: {0}")]
    Image(#[from] ReferenceError),
    /// A placement constraint or preference is invalid.
    #[error("invalid placement: {0}")]
    Placement(#[from] ConstraintError),
    /// The runtime cannot create a container with these options.
    #[error("{0}")]
    Container(String),
    /// The spec exceeds a limit or fails another check of the core.
    #[error(transparent)]
    Spec(#[from] SpecError),
}

impl AcceptError {
    /// Returns `true` if the spec is valid for Docker but not supported by shoal.
    pub(crate) fn is_unsupported(&self) -> bool {
        matches!(self, Self::LogDriver(_) | Self::Unsupported { .. })
    }

    /// Returns `true` if the spec refers to an object that does not exist.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, Self::Missing { .. })
    }
}

/// Returns the end of the error message for an unsupported field. It is empty if there is no advice.
fn advice(field: &str) -> &'static str {
    match field {
        "Privileges.SELinuxContext" => "; remove the option, because tasks run with the daemon's label",
        "Privileges.CredentialSpec" | "ContainerSpec.Isolation" => "; remove the option, which is only for Windows",
        "Mounts.Type" => "; use a mount of type bind, volume or tmpfs",
        "BindOptions.NonRecursive" | "BindOptions.ReadOnlyNonRecursive" => "; bind each directory that the task needs",
        "BindOptions.ReadOnlyForceRecursive" => "; remove the option, because read-only mounts are always recursive",
        "BindOptions.CreateMountpoint" => "; create the directory on each node, or use a volume",
        "TmpfsOptions.Options" => "; a tmpfs can have a size, a mode, and a numeric uid and gid",
        "ImageOptions" => "; copy the files into the service's image",
        "Resources.SwapBytes" | "Resources.MemorySwappiness" => "; use --limit-memory, which also limits swap",
        "Networks.DriverOpts" => "; remove the option, and set network parameters with --sysctl",
        "ContainerSpec.Configs.Runtime" => "; give the config a target file",
        "TaskTemplate.PluginSpec" => "; run a volume plugin on the host or as an ordinary service",
        "TaskTemplate.NetworkAttachmentSpec" => "; attach a service to the network with --network",
        "TaskTemplate.Runtime" => "; leave the field empty",
        _ => "",
    }
}
