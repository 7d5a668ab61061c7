//! Networks: those that the file declares, and how a service is attached to them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bollard::models::NetworkAttachmentConfig;

use super::external::Naming;
use super::tree::{At, ComposeError, wrong};
use super::{Surroundings, ignored};

/// The network of services that name none.
const DEFAULT: &str = "default";

/// A network that services of the stack use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    /// Its name in the shoal.
    pub name: String,
    /// Whether it must be there already.
    pub external: bool,
    /// Whether containers of no service may be attached.
    pub attachable: bool,
    /// Whether it has no way out.
    pub internal: bool,
    /// Its subnets, which are kept and shown, and have no effect.
    pub subnets: Vec<String>,
    /// Its labels.
    pub labels: HashMap<String, String>,
}

/// All networks of the file, by the names they have in it, and which of them services use.
#[derive(Debug)]
pub(super) struct Networks {
    declared: BTreeMap<String, Network>,
    used: BTreeSet<String>,
}

impl Networks {
    /// Reads the section `networks`.
    pub(super) fn read(
        section: Vec<(&str, At<'_>)>,
        surroundings: &Surroundings<'_>,
        warnings: &mut Vec<String>,
        refused: &mut Vec<ComposeError>,
    ) -> Self {
        let plain = |name: &str| Network {
            name: surroundings.scoped(name),
            external: false,
            attachable: false,
            internal: false,
            subnets: Vec::new(),
            labels: surroundings.labelled(HashMap::new()),
        };
        let mut declared = BTreeMap::from([(DEFAULT.to_owned(), plain(DEFAULT))]);
        for (name, at) in section {
            let network = network(name, plain(name), &at, surroundings, warnings).map_err(|why| refused.push(why));
            declared.insert(name.to_owned(), network.unwrap_or_else(|()| plain(name)));
        }
        Self { declared, used: BTreeSet::new() }
    }

    /// Returns how `service` is attached: to the networks that it names, or else to the stack's default network.
    pub(super) fn attach(
        &mut self,
        service: &str,
        at: Option<&At<'_>>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
        let mut attachments = Vec::new();
        match at {
            None => attachments.push(self.attachment(DEFAULT, service, Vec::new(), None)?),
            Some(at) if at.is_map() => {
                for (name, at) in at.entries()? {
                    let aliases = aliases(&format!("service {service} on network {name}"), &at, warnings)?;
                    attachments.push(self.attachment(name, service, aliases, Some(&at))?);
                }
            }
            Some(at) => {
                for at in at.items()? {
                    attachments.push(self.attachment(&at.text()?, service, Vec::new(), Some(&at))?);
                }
            }
        }
        Ok(attachments)
    }

    fn attachment(
        &mut self,
        name: &str,
        service: &str,
        aliases: Vec<String>,
        at: Option<&At<'_>>,
    ) -> Result<NetworkAttachmentConfig, ComposeError> {
        let Some(network) = self.declared.get(name) else {
            let path = at.cloned();
            let reason = format!("the network {name:?} is not declared in the section `networks`");
            return Err(path.map_or(ComposeError::Yaml(reason.clone()), |at| wrong(&at, reason)));
        };
        self.used.insert(name.to_owned());
        let own = [service.to_owned()];
        let aliases = aliases.into_iter().filter(|alias| alias != service);
        Ok(NetworkAttachmentConfig {
            target: Some(network.name.clone()),
            aliases: Some(own.into_iter().chain(aliases).collect()),
            driver_opts: None,
        })
    }

    /// Returns the networks that services use, in order of name.
    pub(super) fn used(self) -> Vec<Network> {
        let Self { declared, used } = self;
        declared.into_iter().filter(|(name, _)| used.contains(name)).map(|(_, network)| network).collect()
    }
}

fn aliases(what: &str, at: &At<'_>, warnings: &mut Vec<String>) -> Result<Vec<String>, ComposeError> {
    let mut aliases = Vec::new();
    for (key, at) in at.entries()? {
        match key {
            "aliases" => {
                aliases = at.texts()?;
                if let Some(alias) = aliases.iter().find(|alias| alias.contains('.')) {
                    let reason = "has a dot, and names with dots are looked for outside the shoal: use one without";
                    return Err(wrong(&at, format!("{alias:?} {reason}")));
                }
            }
            // Which network comes first in the container: there is one interface.
            "priority" | "gw_priority" => {}
            _ => ignored::key(what, key, &at, warnings)?,
        }
    }
    Ok(aliases)
}

fn subnets(ipam: &At<'_>) -> Result<Vec<String>, ComposeError> {
    let mut subnets = Vec::new();
    for (_, pools) in ipam.entries()?.iter().filter(|(key, _)| *key == "config") {
        for pool in pools.items()? {
            let subnet = pool.entries()?.into_iter().find(|(key, _)| *key == "subnet");
            subnets.extend(subnet.map(|(_, at)| at.text()).transpose()?);
        }
    }
    Ok(subnets)
}

fn network(
    name: &str,
    mut network: Network,
    at: &At<'_>,
    surroundings: &Surroundings<'_>,
    warnings: &mut Vec<String>,
) -> Result<Network, ComposeError> {
    let mut naming = Naming::default();
    for (key, at) in at.entries()? {
        match key {
            "driver" => match at.text()?.as_str() {
                "overlay" | "" => {}
                "bridge" => {
                    warnings.push(format!("network {name}: `driver: bridge` is ignored: networks span all nodes"));
                }
                other => return Err(wrong(&at, format!("the driver {other:?} is not supported, only overlay"))),
            },
            "attachable" => network.attachable = at.truth()?,
            "internal" => network.internal = at.truth()?,
            "labels" => network.labels = surroundings.labelled(at.labels()?),
            "ipam" => network.subnets = subnets(&at)?,
            "driver_opts" => {
                // Traffic between nodes is always encrypted.
                let others = at.entries()?.into_iter().filter(|(option, _)| *option != "encrypted");
                let ignored = |(option, _)| format!("network {name}: the option `{option}` is ignored");
                warnings.extend(others.map(ignored));
            }
            _ if naming.take(key, &at)? => {}
            _ => ignored::key(&format!("network {name}"), key, &at, warnings)?,
        }
    }
    network.external = naming.external;
    network.name = naming.resolve(name, surroundings);
    Ok(network)
}
