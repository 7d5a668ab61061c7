//! Reads the top-level `networks` section and the network attachments of services.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::NetworkAttachmentConfig;
use shoal_cluster::intent::model::service::host_network;

use super::external::Naming;
use super::tree::{ComposeError, Located, invalid};
use super::{ReadContext, ignored};

/// The network for services that do not list any network.
pub(super) const DEFAULT: &str = "default";

/// A network that services of the stack use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    /// The name in the cluster.
    pub name: String,
    /// The network must already exist, and the stack does not create it.
    pub external: bool,
    /// Standalone containers may attach to the network.
    pub attachable: bool,
    /// The network has no outbound access.
    pub internal: bool,
    /// The subnets are stored and shown, but have no effect.
    pub subnets: Vec<String>,
    pub labels: HashMap<String, String>,
}

/// The networks of a file, by their names in the file, and the names that services use.
#[derive(Debug)]
pub(super) struct Networks {
    declared: BTreeMap<String, Network>,
    used: BTreeSet<String>,
}

impl Networks {
    /// Reads the `networks` section. An invalid entry gets default settings, so that references to it do not cause
    /// further errors.
    pub(super) fn read(
        section: Vec<(&str, Located<'_>)>,
        context: &ReadContext<'_>,
        harmless: &mut BTreeSet<String>,
        errors: &mut Vec<ComposeError>,
    ) -> Self {
        let plain = |name: &str| Network {
            name: context.scoped(name),
            external: false,
            attachable: false,
            internal: false,
            subnets: Vec::new(),
            labels: context.labelled(HashMap::new()),
        };

        let mut declared = BTreeMap::from([(DEFAULT.to_owned(), plain(DEFAULT))]);
        for (name, at) in section {
            let network = match network(name, plain(name), &at, context, harmless) {
                Ok(network) => network,
                Err(error) => {
                    errors.push(error);
                    plain(name)
                }
            };
            declared.insert(name.to_owned(), network);
        }
        Self { declared, used: BTreeSet::new() }
    }

    /// Returns the attachments of a service. Without a `networks` key, it is attached to the stack's default network.
    pub(super) fn attach(
        &mut self,
        service: &str,
        at: Option<&Located<'_>>,
        harmless: &mut BTreeSet<String>,
    ) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
        let mut attachments = Vec::new();
        match at {
            None => attachments.push(self.attachment(DEFAULT, service, Vec::new(), None)?),
            Some(at) if at.is_map() => {
                for (name, at) in at.entries()? {
                    let aliases = aliases(&at, harmless)?;
                    attachments.push(self.attachment(name, service, aliases, Some(&at))?);
                }
            }
            Some(at) => {
                for at in at.items()? {
                    attachments.push(self.attachment(&at.text()?, service, Vec::new(), Some(&at))?);
                }
            }
        }
        Ok(merge_duplicates(attachments))
    }

    fn attachment(
        &mut self,
        name: &str,
        service: &str,
        aliases: Vec<String>,
        at: Option<&Located<'_>>,
    ) -> Result<NetworkAttachmentConfig, ComposeError> {
        let Some(network) = self.declared.get(name) else {
            let reason = format!("the network {name:?} is not declared in the section `networks`");
            return Err(match at {
                Some(at) => invalid(at, reason),
                None => ComposeError::Yaml(reason),
            });
        };

        self.used.insert(name.to_owned());
        if network.external && network.name == host_network::NAME {
            let aliases = (!aliases.is_empty()).then_some(aliases);
            return Ok(NetworkAttachmentConfig { aliases, ..host_attachment() });
        }

        let own = [service.to_owned()];
        let aliases = aliases.into_iter().filter(|alias| alias != service);
        Ok(NetworkAttachmentConfig {
            target: Some(network.name.clone()),
            aliases: Some(own.into_iter().chain(aliases).collect()),
            driver_opts: None,
        })
    }

    /// Returns the networks that services use, sorted by name.
    pub(super) fn used(self) -> Vec<Network> {
        let Self { declared, used } = self;
        declared.into_iter().filter(|(name, _)| used.contains(name)).map(|(_, network)| network).collect()
    }
}

/// Returns the attachment to the host network, which has no service discovery and therefore no aliases.
pub(super) fn host_attachment() -> NetworkAttachmentConfig {
    NetworkAttachmentConfig { target: Some(host_network::NAME.to_owned()), aliases: None, driver_opts: None }
}

/// Combines the attachments to the same network, and removes repeated aliases, as a node does.
pub fn merge_duplicates(attachments: Vec<NetworkAttachmentConfig>) -> Vec<NetworkAttachmentConfig> {
    let mut merged: Vec<NetworkAttachmentConfig> = Vec::new();
    for mut attachment in attachments {
        let aliases = attachment.aliases.take().unwrap_or_default();
        let position = merged.iter().position(|known| known.target == attachment.target).unwrap_or_else(|| {
            merged.push(attachment);
            merged.len() - 1
        });

        for alias in aliases {
            let known = merged[position].aliases.get_or_insert_default();
            if !known.iter().any(|known| known.eq_ignore_ascii_case(&alias)) {
                known.push(alias);
            }
        }
    }
    merged
}

fn aliases(at: &Located<'_>, harmless: &mut BTreeSet<String>) -> Result<Vec<String>, ComposeError> {
    let mut aliases = Vec::new();
    for (key, at) in at.entries()? {
        match key {
            "aliases" => aliases = at.texts()?,
            // These keys order a container's interfaces, but a container has only one interface.
            "priority" | "gw_priority" => {}
            _ => ignored::key(key, &at, harmless)?,
        }
    }
    Ok(aliases)
}

fn subnets(ipam: &Located<'_>) -> Result<Vec<String>, ComposeError> {
    let mut subnets = Vec::new();
    for (_, pools) in ipam.entries()?.iter().filter(|(key, _)| *key == "config") {
        for pool in pools.items()? {
            let subnet = pool.entries()?.into_iter().find(|(key, _)| *key == "subnet");
            if let Some((_, at)) = subnet {
                subnets.push(at.text()?);
            }
        }
    }
    Ok(subnets)
}

fn network(
    name: &str,
    mut network: Network,
    at: &Located<'_>,
    context: &ReadContext<'_>,
    harmless: &mut BTreeSet<String>,
) -> Result<Network, ComposeError> {
    let mut naming = Naming::default();
    for (key, at) in at.entries()? {
        match key {
            "driver" => match at.text()?.as_str() {
                "overlay" | "" => {}
                "bridge" => {
                    harmless.insert("`driver: bridge`".to_owned());
                }
                other => return Err(invalid(&at, format!("the driver {other:?} is not supported, only overlay"))),
            },
            "attachable" => network.attachable = at.boolean()?,
            "internal" => network.internal = at.boolean()?,
            "labels" => network.labels = context.labelled(at.labels()?),
            "ipam" => network.subnets = subnets(&at)?,
            "driver_opts" => {
                for (option, at) in at.entries()? {
                    ignored::network_option(option, &at, harmless)?;
                }
            }
            _ if naming.read_key(key, &at)? => {}
            _ => ignored::key(key, &at, harmless)?,
        }
    }

    network.external = naming.external;
    network.name = naming.resolve(name, context);
    Ok(network)
}
