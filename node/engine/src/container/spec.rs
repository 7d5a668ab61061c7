//! Converts a container's settings to the runtime's spec. The owner adds the layers, mounts and network files.

use shoal_containers::{AppArmor, ContainerSpec};

use super::logs::{LogContext, LogOptions};
use super::{Settings, SettingsError, non_empty, positive, resources, security};

/// The choices of a container's owner, for everything that the settings leave open.
#[derive(Debug, Default)]
pub(crate) struct Defaults<'a> {
    pub(crate) cgroup_parent: &'a str,
    /// Whether resource limits that this host cannot enforce are ignored. Otherwise they make the start fail.
    pub(crate) limits_where_possible: bool,
    /// Standalone containers get the built-in profile. Tasks get it only if their service asks for it.
    pub(crate) apparmor: AppArmor,
}

impl Settings {
    /// Returns the spec of the container with this ID, without the context of its log.
    pub(crate) fn spec(&self, id: &str, defaults: &Defaults<'_>) -> Result<ContainerSpec, SettingsError> {
        let Self { config, host, .. } = self;
        let log = LogOptions::of_config(&host.log_config).map_err(SettingsError::Invalid)?;
        let terminal = config.tty.then(|| "TERM=xterm".to_owned());
        let variables = config.env.iter().flatten().filter(|entry| entry.contains('=')).cloned();
        let cgroup_parent = non_empty(&host.cgroup_parent);

        let mut spec = ContainerSpec {
            id: id.to_owned(),
            args: config.command(),
            env: terminal.into_iter().chain(variables).collect(),
            cwd: config.working_dir.clone(),
            user: config.user.clone(),
            groups: host.group_add.clone().unwrap_or_default(),
            hostname: config.hostname.clone(),
            domainname: config.domainname.clone(),
            host_network: host.network_mode == "host",
            readonly_rootfs: host.readonly_rootfs,
            init: host.init == Some(true),
            tty: config.tty,
            stdin: config.open_stdin,
            is_disposable: host.auto_remove,
            shm_bytes: positive(host.shm_size),
            sysctls: host.sysctls.clone().unwrap_or_default(),
            ulimits: host.ulimits.iter().flatten().map(resources::ulimit).collect(),
            limits: resources::limits(host, defaults.limits_where_possible),
            tuning: resources::tuning(host),
            oom_score_adj: host.oom_score_adj,
            log: log.limits,
            log_storage: log.storage,
            cgroup_parent: cgroup_parent.unwrap_or(defaults.cgroup_parent).trim_matches('/').to_owned(),
            keeps_cgroup_parent: cgroup_parent.is_some(),
            ..ContainerSpec::default()
        };
        security::apply(host, &defaults.apparmor, &mut spec)?;
        Ok(spec)
    }

    /// Stores the tag and the attributes of the container's log lines in its spec.
    pub(crate) fn store_log_context(&self, spec: &mut ContainerSpec) -> Result<(), String> {
        let context = LogContext {
            name: self.name.clone(),
            image_name: self.image_name.clone(),
            image_id: self.image_id.clone(),
            ..LogContext::default()
        };
        context.store(&LogOptions::of_config(&self.host.log_config)?, &self.config.labels, spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_without_value_unsets_variable() {
        let mut settings = Settings::default();
        settings.config.env = Some(["HTTP_PROXY", "A=3", "GONE"].map(str::to_owned).to_vec());
        settings.config.merge_environment(&["A=1", "AB=2", "HTTP_PROXY=http://image:1"].map(str::to_owned));

        assert_eq!(settings.spec("id", &Defaults::default()).unwrap().env, ["A=3", "AB=2"]);
    }
}
