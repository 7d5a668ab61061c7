//! Completes a container's configuration with its image's, following Docker's rules.

use std::collections::HashSet;

use shoal_images::{DockerConfig, Image};

use super::config::{ContainerConfig, Empty, HealthConfig};
use super::{is_empty, set_default};

/// A container does not inherit labels with these prefixes, because they grant access or identify a task.
const RESERVED_LABELS: [&str; 2] = ["shoal.", "com.docker.swarm."];

impl ContainerConfig {
    /// Fills in the settings that the user has left to the image.
    pub fn merge_image(&mut self, image: &Image) {
        let defaults = image.config.config().clone().unwrap_or_default();
        set_default(&mut self.user, defaults.user().as_deref());
        set_default(&mut self.working_dir, defaults.working_dir().as_deref());
        set_default(&mut self.stop_signal, defaults.stop_signal().as_deref());
        self.merge_command(defaults.entrypoint(), defaults.cmd());
        self.merge_environment(defaults.env().as_deref().unwrap_or_default());
        self.merge_health_check(&image.docker);

        for port in defaults.exposed_ports().iter().flatten() {
            self.exposed_ports.insert(port.clone(), Empty {});
        }
        for path in defaults.volumes().iter().flatten() {
            self.volumes.insert(path.clone(), Empty {});
        }
        for (name, value) in defaults.labels().clone().unwrap_or_default() {
            self.merge_label(name, value);
        }
    }

    fn merge_label(&mut self, name: String, value: String) {
        if !RESERVED_LABELS.iter().any(|prefix| name.starts_with(*prefix)) {
            self.labels.entry(name).or_insert(value);
        }
    }

    /// Appends the default variables that the user has neither set nor removed.
    pub(crate) fn merge_environment(&mut self, defaults: &[String]) {
        let own = self.env.get_or_insert_default();
        let names: HashSet<String> = own.iter().map(|entry| variable_name(entry).to_owned()).collect();
        own.extend(defaults.iter().filter(|entry| !names.contains(variable_name(entry))).cloned());
    }

    /// An entrypoint from the user also discards the image's command. The entrypoint `[""]` stands for none.
    fn merge_command(&mut self, entrypoint: &Option<Vec<String>>, cmd: &Option<Vec<String>>) {
        if is_empty(&self.entrypoint) && is_empty(&self.cmd) {
            self.cmd.clone_from(cmd);
        }

        match self.entrypoint.as_deref() {
            None => self.entrypoint.clone_from(entrypoint),
            Some([only]) if only.is_empty() => self.entrypoint = Some(Vec::new()),
            Some(_) => {}
        }
    }

    pub(crate) fn merge_health_check(&mut self, image: &DockerConfig) {
        if self.shell.is_none() {
            self.shell.clone_from(&image.shell);
        }

        let Some(check) = &image.healthcheck else { return };
        let own = self.healthcheck.take().unwrap_or_default();
        self.healthcheck = Some(HealthConfig {
            test: if is_empty(&own.test) { check.test.clone() } else { own.test },
            interval: number_or(own.interval, check.interval),
            timeout: number_or(own.timeout, check.timeout),
            retries: number_or(own.retries, check.retries),
            start_period: number_or(own.start_period, check.start_period),
            start_interval: number_or(own.start_interval, check.start_interval),
        });
    }
}

fn variable_name(entry: &str) -> &str {
    entry.split('=').next().unwrap_or_default()
}

fn number_or(own: Option<i64>, default: Option<i64>) -> Option<i64> {
    own.filter(|number| *number != 0).or(default)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[&str]) -> Option<Vec<String>> {
        Some(words.iter().map(|word| (*word).to_owned()).collect())
    }

    #[test]
    fn entrypoint_and_command_follow_docker() {
        let merged = |entrypoint, cmd| {
            let mut config = ContainerConfig { entrypoint, cmd, ..ContainerConfig::default() };
            config.merge_command(&words(&["init"]), &words(&["serve"]));
            config.command().join(" ")
        };

        assert_eq!(merged(None, None), "init serve");
        assert_eq!(merged(None, words(&["sh"])), "init sh");
        assert_eq!(merged(words(&["sh"]), None), "sh");
        assert_eq!(merged(words(&[]), None), "serve");
        assert_eq!(merged(words(&[""]), words(&["sh"])), "sh");
    }

    #[test]
    fn reserved_labels_are_not_inherited() {
        let mut config = ContainerConfig::default();
        for name in ["shoal.like", "com.docker.swarm.service.name", "tier"] {
            config.merge_label(name.to_owned(), "web".to_owned());
        }
        assert_eq!(config.labels.into_keys().collect::<Vec<_>>(), ["tier"]);
    }

    #[test]
    fn variables_override_or_remove_the_defaults() {
        let mut config = ContainerConfig { env: words(&["A=own", "B"]), ..ContainerConfig::default() };
        config.merge_environment(&words(&["A=1", "B=2", "BC=3"]).unwrap());
        assert_eq!(config.env, words(&["A=own", "B", "BC=3"]));
    }
}
