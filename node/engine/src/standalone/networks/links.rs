//! Implements `--link`. On the default network a link adds variables and a hosts entry, and elsewhere a DNS alias.

use shoal_containers::ContainerSpec;

use super::endpoint::LIST_MAX;
use super::members::Config;
use super::run::Run;
use super::{BRIDGE, Entry, Networks, State, check_count, check_word};
use crate::container::config::HostConfig;
use crate::standalone::Error;

/// Splits `NAME`, `NAME:ALIAS` or `/NAME:/PARENT/ALIAS` into the name and the alias.
pub(super) fn split(link: &str) -> Result<(&str, &str), Error> {
    let (name, alias) = link.split_once(':').unwrap_or((link, link));
    let name = name.trim_start_matches('/');
    let alias = alias.rsplit('/').next().unwrap_or(alias);

    check_word("container name in --link", name)?;
    check_word("alias in --link", alias)?;
    Ok((name, alias))
}

impl State {
    /// Finds a container by its name or a unique prefix of its ID.
    fn find_container(&self, text: &str) -> Option<&Entry> {
        let mut matches = self.entries.values().filter(|entry| entry.member.id.starts_with(text));
        let unique = matches.next().filter(|_| matches.next().is_none());
        self.entries.values().find(|entry| entry.member.name == text).or(unique)
    }

    /// Adds the hosts entries and variables for the links of a container that is about to start.
    pub(super) fn apply_links(&self, parent: &Entry, spec: &mut ContainerSpec) -> Result<(), Error> {
        for (alias, id) in &parent.config.links {
            // A link ends when its target is removed.
            let Some(Entry { member, config, run, .. }) = self.entries.get(id) else { continue };
            let address = run.as_ref().and_then(|run| run.link_to(Some(BRIDGE))?.ips().next());
            let Some((run, address)) = run.as_ref().zip(address) else {
                let reason = format!("cannot link to {}: it is not running on the default network", member.name);
                return Err(Error::Conflict(reason));
            };

            let mut names = vec![alias.as_str(), &config.hostname];
            names.extend(Some(member.name.as_str()).filter(|name| name != alias));
            spec.hosts.push((address, names.join(" ")));

            // The container's own variables come later, and take precedence.
            let prefix = alias.to_ascii_uppercase().replace('-', "_");
            let mut variables = variables(run, &address.to_string());
            variables.push(format!("NAME=/{}/{alias}", parent.member.name));
            spec.env.splice(..0, variables.iter().map(|variable| format!("{prefix}_{variable}")));
        }
        Ok(())
    }
}

/// Returns the variables that describe a linked container, without their prefix.
fn variables(run: &Run, address: &str) -> Vec<String> {
    let mut variables = Vec::new();
    for port in &run.requested.exposed {
        let url = format!("{}://{address}:{}", port.protocol, port.number);
        if variables.is_empty() {
            variables.push(format!("PORT={url}"));
        }

        let name = format!("PORT_{}_{}", port.number, port.protocol.to_ascii_uppercase());
        variables.extend([
            format!("{name}={url}"),
            format!("{name}_ADDR={address}"),
            format!("{name}_PORT={}", port.number),
            format!("{name}_PROTO={}", port.protocol),
        ]);
    }

    let is_shared =
        |variable: &&String| variable.split_once('=').is_some_and(|(name, _)| !["HOME", "PATH"].contains(&name));
    variables.extend(run.environment.iter().filter(is_shared).map(|variable| format!("ENV_{variable}")));
    variables
}

impl Networks {
    /// Adds the links of a create request to the container's first network.
    pub(super) fn add_links(&self, config: &mut Config, host: &HostConfig) -> Result<(), Error> {
        let links = host.links.as_deref().unwrap_or_default();
        check_count("links", links.len(), LIST_MAX)?;
        let Some(first) = config.endpoints.first_mut() else { return Ok(()) };

        for link in links {
            let (name, alias) = split(link)?;
            if first.network.is_exclusive() {
                return Err(Error::Invalid(format!(
                    "conflicting options: --link and --network {}",
                    first.network.name
                )));
            }

            if first.network.is_default() {
                let target = self.state.lock().find_container(name).map(|entry| entry.member.id.clone());
                let missing = || Error::Invalid(format!("cannot link to {name}: no such container"));
                config.links.insert(alias.to_owned(), target.ok_or_else(missing)?);
            } else if !first.links.contains(link) {
                first.links.push(link.clone());
            }
        }
        Ok(())
    }

    /// Returns the names that links give to a container, as `/PARENT/ALIAS`.
    pub fn link_names(&self, id: &str) -> Vec<String> {
        let mut names = Vec::new();
        for parent in self.state.lock().entries.values() {
            let links = parent.config.links.iter().filter(|(_, target)| *target == id);
            names.extend(links.map(|(alias, _)| format!("/{}/{alias}", parent.member.name)));
        }
        names
    }

    /// Removes the link `/PARENT/ALIAS`.
    pub async fn remove_link(&self, path: &str) -> Result<(), Error> {
        let missing = || Error::NotFound(format!("No such link: {path:.200}"));
        let (parent, alias) = path.trim_start_matches('/').split_once('/').ok_or_else(missing)?;
        let id = self.state.lock().find_container(parent).ok_or_else(missing)?.member.id.clone();

        let _operation = self.begin(&id).await?;
        let mut config = self.entry(&id)?.config.clone();
        config.links.remove(alias).ok_or_else(missing)?;
        self.reconfigure(&id, config).await
    }
}
