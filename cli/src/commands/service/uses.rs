//! The flags for a service's networks, secrets, configs and published ports.
//!
//! A spec refers to networks, secrets and configs by ID, but users type names. [`UseArgs::resolve`] and
//! [`UseEditArgs::resolve`] look up the IDs and return [`Uses`], which then edits a spec without any further requests.

use bollard::models::{
    EndpointPortConfig, EndpointSpecModeEnum, NetworkAttachmentConfig, Secret, ServiceSpec,
    TaskSpecContainerSpecConfigs, TaskSpecContainerSpecSecrets,
};
use clap::{Args, ValueEnum};
use shoal_client::Client;
use shoal_cluster::intent::model::object::DataKind;
use shoal_compose::{FileReference, merge_duplicates};

use super::ports;
use super::references;

#[derive(Debug, Args)]
pub(super) struct UseArgs {
    /// Attach the service to a network, or to `host`. alias=NAME adds a DNS name on that network (repeatable).
    #[arg(long, value_name = "NETWORK[,alias=NAME]")]
    network: Vec<String>,
    /// Mount a secret as a file, by default at /run/secrets/SECRET (repeatable).
    #[arg(long, value_name = "SECRET[,target=FILE,uid=ID,gid=ID,mode=0444]")]
    secret: Vec<String>,
    /// Mount a config as a file, by default at /CONFIG (repeatable).
    #[arg(long, value_name = "CONFIG[,target=FILE,uid=ID,gid=ID,mode=0444]")]
    config: Vec<String>,
    /// Publish a port, such as 8080:80, 10.0.0.5:53:53/udp or published=8080,target=80,mode=host (repeatable).
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

// Removals are applied before additions.
#[derive(Debug, Args)]
pub(super) struct UseEditArgs {
    /// Attach the service to a network, or change its aliases on that network (repeatable).
    #[arg(long, value_name = "NETWORK[,alias=NAME]")]
    network_add: Vec<String>,
    /// Detach the service from a network (repeatable).
    #[arg(long, value_name = "NETWORK")]
    network_rm: Vec<String>,
    /// Add a secret, or replace the secret with the same target (repeatable).
    #[arg(long, value_name = "SECRET[,target=FILE,uid=ID,gid=ID,mode=0444]")]
    secret_add: Vec<String>,
    /// Remove a secret (repeatable).
    #[arg(long, value_name = "SECRET")]
    secret_rm: Vec<String>,
    /// Add a config, or replace the config with the same target (repeatable).
    #[arg(long, value_name = "CONFIG[,target=FILE,uid=ID,gid=ID,mode=0444]")]
    config_add: Vec<String>,
    /// Remove a config (repeatable).
    #[arg(long, value_name = "CONFIG")]
    config_rm: Vec<String>,
    /// Publish a port (repeatable).
    #[arg(long, value_name = "PORT")]
    publish_add: Vec<String>,
    /// Remove a published port by its published number or its target, or by both as in 8080:80 (repeatable).
    #[arg(long, value_name = "PORT[/PROTOCOL]")]
    publish_rm: Vec<String>,
    #[command(flatten)]
    endpoint: EndpointArgs,
}

#[derive(Clone, Copy, Debug, Args)]
struct EndpointArgs {
    /// Endpoint mode, which determines how the service's DNS name resolves [default: vip].
    #[arg(long, value_enum, value_name = "MODE")]
    endpoint_mode: Option<EndpointMode>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EndpointMode {
    /// Resolve to one virtual IP address that balances the load across all tasks.
    Vip,
    /// Resolve to the addresses of the individual tasks.
    Dnsrr,
}

/// The requested changes, with names resolved to IDs.
#[derive(Debug, Default)]
pub(super) struct Uses {
    networks: Vec<NetworkAttachmentConfig>,
    /// The IDs and names of the networks to detach.
    removed_networks: Vec<String>,
    secrets: Vec<TaskSpecContainerSpecSecrets>,
    removed_secrets: Vec<String>,
    configs: Vec<TaskSpecContainerSpecConfigs>,
    removed_configs: Vec<String>,
    ports: Vec<EndpointPortConfig>,
    removed_ports: Vec<ports::Removal>,
    endpoint_mode: Option<EndpointSpecModeEnum>,
}

impl UseArgs {
    /// Looks up the IDs of the named objects.
    pub(super) async fn resolve(&self, client: &Client) -> anyhow::Result<Uses> {
        let edits = UseEditArgs {
            network_add: self.network.clone(),
            network_rm: Vec::new(),
            secret_add: self.secret.clone(),
            secret_rm: Vec::new(),
            config_add: self.config.clone(),
            config_rm: Vec::new(),
            publish_add: self.publish.clone(),
            publish_rm: Vec::new(),
            endpoint: self.endpoint,
        };
        edits.resolve(client).await
    }
}

impl UseEditArgs {
    /// Looks up the IDs of the named objects. An object that is being removed does not have to exist.
    pub(super) async fn resolve(&self, client: &Client) -> anyhow::Result<Uses> {
        let mut uses = Uses {
            removed_secrets: self.secret_rm.clone(),
            removed_configs: self.config_rm.clone(),
            ports: ports::all("--publish", &self.publish_add)?,
            removed_ports: self
                .publish_rm
                .iter()
                .map(|text| ports::Removal::parse(text))
                .collect::<anyhow::Result<_>>()?,
            endpoint_mode: self.endpoint.endpoint_mode.map(|mode| match mode {
                EndpointMode::Vip => EndpointSpecModeEnum::VIP,
                EndpointMode::Dnsrr => EndpointSpecModeEnum::DNSRR,
            }),
            ..Uses::default()
        };

        for text in &self.network_add {
            let mut attachment = references::network(text)?;
            let name = attachment.target.as_deref().unwrap_or_default();
            attachment.target = client.network(name).await?.id;
            uses.networks.push(attachment);
        }
        uses.networks = merge_duplicates(uses.networks);
        for name in &self.network_rm {
            uses.removed_networks.push(name.clone());
            match client.network(name).await {
                Ok(network) => uses.removed_networks.extend([network.id, network.name].into_iter().flatten()),
                Err(error) if error.is_status(404) => {}
                Err(error) => return Err(error.into()),
            }
        }

        for text in &self.secret_add {
            let file = references::file("--secret", "", text)?;
            uses.secrets.push(look_up(DataKind::Secret, file, client).await?.secret());
        }
        for text in &self.config_add {
            let file = references::file("--config", "/", text)?;
            uses.configs.push(look_up(DataKind::Config, file, client).await?.config());
        }
        Ok(uses)
    }
}

/// Fills in the ID and full name of a secret or config.
async fn look_up(kind: DataKind, file: FileReference, client: &Client) -> anyhow::Result<FileReference> {
    let Secret { id, spec, .. } = client.data(kind, &file.name).await?;
    let name = spec.and_then(|spec| spec.name).unwrap_or(file.name);
    Ok(FileReference { id, name, ..file })
}

impl Uses {
    /// Applies the changes to a spec. A new item replaces an existing item with the same network or target file.
    pub(super) fn apply(&self, spec: &mut ServiceSpec) {
        let task = spec.task_template.get_or_insert_default();
        let networks = task.networks.get_or_insert_default();
        // Older Docker clients put the networks at the top level of the spec.
        networks.extend(spec.networks.take().unwrap_or_default());
        edit(
            networks,
            &self.networks,
            |current| is_in(&self.removed_networks, &current.target),
            |item| item.target.clone(),
        );

        let container = task.container_spec.get_or_insert_default();
        let is_removed = |current: &TaskSpecContainerSpecSecrets| {
            is_in(&self.removed_secrets, &current.secret_name) || is_in(&self.removed_secrets, &current.secret_id)
        };
        let key = |item: &TaskSpecContainerSpecSecrets| item.file.as_ref().and_then(|file| file.name.clone());
        edit(container.secrets.get_or_insert_default(), &self.secrets, is_removed, key);

        let is_removed = |current: &TaskSpecContainerSpecConfigs| {
            is_in(&self.removed_configs, &current.config_name) || is_in(&self.removed_configs, &current.config_id)
        };
        let key = |item: &TaskSpecContainerSpecConfigs| item.file.as_ref().and_then(|file| file.name.clone());
        edit(container.configs.get_or_insert_default(), &self.configs, is_removed, key);

        self.apply_endpoint(spec);
    }

    /// Fails if it is not clear which ports of a spec are to be removed.
    pub(super) fn check_removed_ports(&self, spec: &ServiceSpec) -> anyhow::Result<()> {
        let current = spec.endpoint_spec.as_ref().and_then(|endpoint| endpoint.ports.as_deref());
        ports::check_removals(current.unwrap_or_default(), &self.ports, &self.removed_ports)
    }

    fn apply_endpoint(&self, spec: &mut ServiceSpec) {
        if self.ports.is_empty() && self.removed_ports.is_empty() && self.endpoint_mode.is_none() {
            return;
        }
        let endpoint = spec.endpoint_spec.get_or_insert_default();
        endpoint.mode = self.endpoint_mode.or(endpoint.mode);
        ports::edit(endpoint.ports.get_or_insert_default(), &self.ports, &self.removed_ports);
    }
}

fn is_in(names: &[String], name: &Option<String>) -> bool {
    name.as_ref().is_some_and(|name| names.contains(name))
}

/// Removes the items that match `is_removed`, then appends `given`. A new item replaces an item with the same key.
fn edit<T: Clone, P: PartialEq>(
    list: &mut Vec<T>,
    given: &[T],
    is_removed: impl Fn(&T) -> bool,
    key: impl Fn(&T) -> P,
) {
    list.retain(|current| !is_removed(current));
    for item in given {
        list.retain(|current| key(current) != key(item));
        list.push(item.clone());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(id: &str, target: &str) -> TaskSpecContainerSpecSecrets {
        let file = references::file("--secret", "", &format!("{id}-name,target={target}")).unwrap();
        FileReference { id: Some(id.to_owned()), ..file }.secret()
    }

    fn network(text: &str) -> NetworkAttachmentConfig {
        references::network(text).unwrap()
    }

    #[test]
    fn update_changes_only_the_named_items() {
        let mut spec = ServiceSpec::default();
        let given = Uses {
            networks: vec![network("back,alias=db"), network("front")],
            secrets: vec![secret("s1", "key"), secret("s2", "other")],
            ports: ports::all("--publish", &["8080:80".to_owned(), "53:53/udp".to_owned()]).unwrap(),
            endpoint_mode: Some(EndpointSpecModeEnum::DNSRR),
            ..Uses::default()
        };
        given.apply(&mut spec);

        let change = Uses {
            networks: vec![network("back,alias=data")],
            removed_networks: vec!["front".to_owned()],
            secrets: vec![secret("s3", "key")],
            removed_secrets: vec!["s2-name".to_owned()],
            ports: ports::all("--publish", &["81:81".to_owned()]).unwrap(),
            removed_ports: ["53/udp", "80/udp"].map(|text| ports::Removal::parse(text).unwrap()).into(),
            ..Uses::default()
        };
        change.apply(&mut spec);

        let task = spec.task_template.unwrap();
        assert_eq!(task.networks.unwrap(), [network("back,alias=data")]);
        let secrets = task.container_spec.unwrap().secrets.unwrap();
        assert_eq!(secrets, [secret("s3", "key")]);
        let endpoint = spec.endpoint_spec.unwrap();
        assert_eq!(endpoint.mode, Some(EndpointSpecModeEnum::DNSRR));
        let targets: Vec<_> = endpoint.ports.unwrap().iter().map(|port| port.target_port.unwrap()).collect();
        assert_eq!(targets, [80, 81]);
    }

    #[test]
    fn no_flags_leave_the_endpoint_unset() {
        let mut spec = ServiceSpec::default();
        Uses::default().apply(&mut spec);
        assert_eq!(spec.endpoint_spec, None);
    }
}
