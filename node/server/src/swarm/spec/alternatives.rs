//! Suggests what to do instead of using an unsupported field.

/// Returns the end of the error message for an unsupported field. It is empty if there is no advice.
pub(super) fn advice(field: &str) -> &'static str {
    match field {
        "Privileges.SELinuxContext" => "; remove the option, because tasks run with the daemon's label",
        "Privileges.CredentialSpec" | "ContainerSpec.Isolation" => "; remove the option, which is only for Windows",
        "Mounts.Type" => "; use a mount of type bind, volume or tmpfs",
        "BindOptions.NonRecursive" | "BindOptions.ReadOnlyNonRecursive" => "; bind each directory that the task needs",
        "BindOptions.ReadOnlyForceRecursive" => "; remove the option, because read-only mounts are always recursive",
        "BindOptions.CreateMountpoint" => "; create the directory on each node, or use a volume",
        "TmpfsOptions.Options" => "; use tmpfs-size and tmpfs-mode, or a volume",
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
