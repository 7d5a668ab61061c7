//! Converts a service's networks, secrets, configs and ports between Docker's format and shoal's.
//!
//! Docker clients refer to networks by ID or name, and to secrets and configs by both. shoal's spec stores the name of
//! a network and the ID of a secret or config. See `docs/internals/replication.md#networks-secrets-and-configs`.

use std::collections::{BTreeMap, BTreeSet};

use bollard::models::{
    EndpointPortConfig, EndpointPortConfigProtocolEnum as DockerProtocol,
    EndpointPortConfigPublishModeEnum as DockerPublishMode, EndpointSpec, EndpointSpecModeEnum,
    NetworkAttachmentConfig, TaskSpec as DockerTaskSpec, TaskSpecContainerSpec, TaskSpecContainerSpecConfigs,
    TaskSpecContainerSpecFile, TaskSpecContainerSpecFile1, TaskSpecContainerSpecSecrets,
};
use shoal_cluster::intent::model::object::{DataKind, DataSpec, Encrypted, NetworkSpec, ObjectName, Objects};
use shoal_cluster::intent::model::service::container::{VolumeName, VolumeOptions};
use shoal_cluster::intent::model::service::dotted::DottedName;
use shoal_cluster::intent::model::service::driver::VolumeDriver;
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::host_network::NAME as HOST;
use shoal_cluster::intent::model::service::network::{Attachment, Endpoint, EndpointMode, Port, Protocol, PublishMode};
use shoal_cluster::limits::ATTACHMENTS_MAX;
use shoal_cluster::name::Name;
use shoal_cluster::{ObjectId, Views, hash};
use shoal_operations::describe::plugins;

use super::refuse::check;
use crate::http::spec_error::AcceptError;
use crate::networks::{self, host_network};

/// The default file mode, as in the Docker CLI.
const MODE: u32 = 0o444;

/// The objects that a spec can refer to.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownObjects {
    networks: Objects<NetworkSpec>,
    secrets: Objects<DataSpec>,
    configs: Objects<DataSpec>,
    encrypted: Encrypted,
    /// The network shares, which are volumes that were created with options.
    pub(super) shares: BTreeMap<VolumeName, VolumeOptions>,
    /// The volumes that plugins provide.
    pub(super) plugin_volumes: BTreeMap<VolumeName, VolumeDriver>,
    /// The secrets and configs that are templates.
    pub(super) templates: BTreeSet<ObjectId>,
    /// Whether to assume that every referenced object exists.
    has_everything: bool,
}

impl KnownObjects {
    pub(crate) fn of(views: &Views) -> Self {
        // A service can use an object that is not listed, because another one was created with the same name.
        let listed = views.secrets.values().chain(views.configs.values()).filter(|data| data.spec.is_template);
        let used = views.services.iter().flat_map(|service| &service.spec.task.container.templated_files);

        Self {
            templates: listed.map(|data| data.id).chain(used.copied()).collect(),
            shares: views.shares.clone(),
            plugin_volumes: plugins::volumes(views),
            ..Self::new(&views.networks, &views.secrets, &views.configs, &views.encrypted)
        }
    }

    pub(super) fn new(
        networks: &Objects<NetworkSpec>,
        secrets: &Objects<DataSpec>,
        configs: &Objects<DataSpec>,
        encrypted: &Encrypted,
    ) -> Self {
        let secrets = secrets.clone();
        let configs = configs.clone();
        Self { networks: networks.clone(), secrets, configs, encrypted: encrypted.clone(), ..Self::default() }
    }

    /// Returns a set in which every name exists, for validation without a node.
    pub(super) fn everything() -> Self {
        Self { has_everything: true, ..Self::default() }
    }

    /// Like [`Self::everything`], but with a cluster's shares and plugin volumes, which decide what a mount is.
    pub(super) fn everything_with_volumes(views: &Views) -> Self {
        Self { shares: views.shares.clone(), plugin_volumes: plugins::volumes(views), ..Self::everything() }
    }

    /// Returns `true` if `target` means the host network. See [`host_network::is_named`].
    fn is_host_network(&self, target: &str) -> bool {
        target == host_network::id() || (target == HOST && self.networks.keys().all(|name| name.as_str() != HOST))
    }

    /// Resolves a network's name or ID to its name.
    fn network(&self, target: &str) -> Option<ObjectName> {
        if networks::is_built_in(target) {
            return Some(ObjectName::built_in());
        }
        if self.has_everything {
            return ObjectName::new(target).ok();
        }
        if let Ok(name) = ObjectName::new(target)
            && self.networks.contains_key(&name)
        {
            return Some(name);
        }

        let id = ObjectId::parse(target)?;
        self.networks.values().find(|network| network.id == id).map(|network| network.name.clone())
    }

    /// Finds a secret or config by ID, or by name if the ID is empty. Returns its ID and name.
    fn data(&self, kind: DataKind, id: &str, name: &str) -> Option<(ObjectId, ObjectName)> {
        let objects = match kind {
            DataKind::Secret => &self.secrets,
            DataKind::Config => &self.configs,
        };

        let name = ObjectName::new(name).ok();
        if self.has_everything {
            return name.map(|name| (ObjectId(hash::id128("any", &[name.as_str().as_bytes()])), name));
        }
        if id.is_empty() {
            return objects.get(&name?).map(|object| (object.id, object.name.clone()));
        }

        let id = ObjectId::parse(id)?;
        let served = objects.values().find(|object| object.id == id).map(|object| object.name.clone());

        // If two objects were created concurrently with one name, only one is listed, but services can use both.
        Some((id, served.or_else(|| name.filter(|_| self.encrypted.has(&id)))?))
    }
}

/// Converts a service's networks, which Docker accepts in either the task template or the service spec. Returns the
/// overlay networks, and whether the host network is listed. A network that is listed twice gets all its aliases.
pub(super) fn networks(
    known: &KnownObjects,
    task: Option<Vec<NetworkAttachmentConfig>>,
    service: Option<Vec<NetworkAttachmentConfig>>,
) -> Result<(Vec<Attachment>, bool), AcceptError> {
    let mut attachments: Vec<Attachment> = Vec::new();
    let mut has_host = false;
    for config in task.filter(|networks| !networks.is_empty()).or(service).unwrap_or_default() {
        let options = config.driver_opts.as_ref().is_some_and(|options| !options.is_empty());
        check(&[(options, "--network driver-opt", "Networks.DriverOpts")])?;
        let target = config.target.unwrap_or_default();
        let aliases = config.aliases.unwrap_or_default();

        if known.is_host_network(&target) {
            if !aliases.is_empty() {
                let reason = "network-scoped aliases are supported only for containers in user-defined networks: \
                              remove the aliases from the network host";
                return Err(invalid_alias(reason));
            }
            has_host = true;
            continue;
        }

        let network = known.network(&target);
        if network.is_none() && networks::ingress::is_ingress(&target) {
            return Err(AcceptError::Invalid { field: "Networks", reason: networks::ingress::IS_AUTOMATIC.to_owned() });
        }

        let network = network.ok_or(AcceptError::Missing { what: "network", name: target })?;
        let position = attachments.iter().position(|known| known.network == network).unwrap_or_else(|| {
            attachments.push(Attachment::new(network, Vec::new()));
            attachments.len() - 1
        });
        for alias in aliases {
            add_alias(&mut attachments[position], &alias)?;
        }
    }
    Ok((attachments, has_host))
}

fn add_alias(attachment: &mut Attachment, alias: &str) -> Result<(), AcceptError> {
    if attachment.all_aliases().any(|known| known.eq_ignore_ascii_case(alias)) {
        return Ok(());
    }
    if attachment.all_aliases().count() == ATTACHMENTS_MAX {
        return Err(invalid_alias(format!("too many; a service may have at most {ATTACHMENTS_MAX} on each network")));
    }

    if alias.contains('.') {
        attachment.dotted_aliases.push(DottedName::new(alias).map_err(invalid_alias)?);
    } else {
        attachment.aliases.push(Name::new(alias).map_err(invalid_alias)?);
    }
    Ok(())
}

fn invalid_alias(reason: impl std::fmt::Display) -> AcceptError {
    AcceptError::Invalid { field: "Networks.Aliases", reason: reason.to_string() }
}

/// Converts network attachments to Docker's format. A task on the host network has no other attachments.
pub(super) fn show_networks(attachments: &[Attachment], is_on_host: bool) -> Option<Vec<NetworkAttachmentConfig>> {
    if is_on_host {
        return Some(vec![NetworkAttachmentConfig { target: Some(host_network::id()), ..Default::default() }]);
    }

    let shown = |attachment: &Attachment| NetworkAttachmentConfig {
        target: Some(attachment.network.to_string()),
        aliases: some_texts(attachment.all_aliases().map(str::to_owned).collect()),
        driver_opts: None,
    };
    (!attachments.is_empty()).then(|| attachments.iter().map(shown).collect())
}

/// Replaces network names with IDs, which the Docker CLI expects in existing services.
pub(crate) fn with_network_ids(views: &Views, task: &mut DockerTaskSpec) {
    for attachment in task.networks.iter_mut().flatten() {
        let target = attachment.target.take().unwrap_or_default();
        attachment.target = Some(networks::id_of(views, &target).unwrap_or(target));
    }
}

fn some_texts(texts: Vec<String>) -> Option<Vec<String>> {
    (!texts.is_empty()).then_some(texts)
}

/// The target file of a secret or config. Docker has a separate but identical type for each.
#[derive(Default)]
struct TargetFile {
    name: Option<String>,
    uid: Option<String>,
    gid: Option<String>,
    mode: Option<u32>,
}

/// Takes a container's secrets and configs out of Docker's spec and converts them.
pub(super) fn files(known: &KnownObjects, spec: &mut TaskSpecContainerSpec) -> Result<Vec<FileMount>, AcceptError> {
    let mut files = Vec::new();
    for secret in spec.secrets.take().unwrap_or_default() {
        let place =
            secret.file.map(|TaskSpecContainerSpecFile { name, uid, gid, mode }| TargetFile { name, uid, gid, mode });
        files.push(file(known, DataKind::Secret, secret.secret_id, secret.secret_name, place)?);
    }

    for config in spec.configs.take().unwrap_or_default() {
        check(&[(config.runtime.is_some(), "configs that only plugins read", "ContainerSpec.Configs.Runtime")])?;
        let place =
            config.file.map(|TaskSpecContainerSpecFile1 { name, uid, gid, mode }| TargetFile { name, uid, gid, mode });
        files.push(file(known, DataKind::Config, config.config_id, config.config_name, place)?);
    }
    Ok(files)
}

fn file(
    known: &KnownObjects,
    kind: DataKind,
    id: Option<String>,
    name: Option<String>,
    place: Option<TargetFile>,
) -> Result<FileMount, AcceptError> {
    let id = id.unwrap_or_default();
    let name = name.unwrap_or_default();
    let found = known.data(kind, &id, &name);
    let (id, name) = found.ok_or_else(|| AcceptError::Missing {
        what: kind.word(),
        name: if name.is_empty() { id.clone() } else { name.clone() },
    })?;

    let place = place.unwrap_or_default();
    let number = |field: &'static str, text: Option<String>| {
        let text = text.filter(|text| !text.is_empty()).unwrap_or_else(|| "0".to_owned());
        let reason = "expected a number, because user names are only known inside the image".to_owned();
        text.parse::<u32>().map_err(|_| AcceptError::Invalid { field, reason })
    };

    Ok(FileMount {
        kind,
        id,
        target: place.name.filter(|name| !name.is_empty()).unwrap_or_else(|| name.to_string()),
        name,
        uid: number("File.UID", place.uid)?,
        gid: number("File.GID", place.gid)?,
        mode: place.mode.unwrap_or(MODE),
    })
}

/// Writes a container's secrets and configs into Docker's spec.
pub(super) fn show_files(files: &[FileMount], spec: &mut TaskSpecContainerSpec) {
    for file in files {
        let name = Some(file.target.clone());
        let mode = Some(file.mode);
        let uid = Some(file.uid.to_string());
        let gid = Some(file.gid.to_string());
        let id = Some(file.id.to_string());

        let called = Some(file.name.to_string());
        match file.kind {
            DataKind::Secret => spec.secrets.get_or_insert_default().push(TaskSpecContainerSpecSecrets {
                file: Some(TaskSpecContainerSpecFile { name, uid, gid, mode }),
                secret_id: id,
                secret_name: called,
            }),
            DataKind::Config => spec.configs.get_or_insert_default().push(TaskSpecContainerSpecConfigs {
                file: Some(TaskSpecContainerSpecFile1 { name, uid, gid, mode }),
                config_id: id,
                config_name: called,
                ..TaskSpecContainerSpecConfigs::default()
            }),
        }
    }
}

/// Converts a service's endpoint mode and published ports.
pub(super) fn endpoint(spec: Option<EndpointSpec>) -> Result<Endpoint, AcceptError> {
    let spec = spec.unwrap_or_default();
    let mode = match spec.mode {
        None | Some(EndpointSpecModeEnum::EMPTY | EndpointSpecModeEnum::VIP) => EndpointMode::Vip,
        Some(EndpointSpecModeEnum::DNSRR) => EndpointMode::DnsRr,
    };
    let ports = spec.ports.unwrap_or_default().into_iter().map(port).collect::<Result<_, _>>()?;
    Ok(Endpoint { mode, ports })
}

fn port(port: EndpointPortConfig) -> Result<Port, AcceptError> {
    let number = |field: &'static str, number: Option<i64>| {
        let reason = "expected a port from 0 to 65535".to_owned();
        u16::try_from(number.unwrap_or_default()).map_err(|_| AcceptError::Invalid { field, reason })
    };

    Ok(Port {
        name: port.name.unwrap_or_default(),
        protocol: match port.protocol {
            None | Some(DockerProtocol::EMPTY | DockerProtocol::TCP) => Protocol::Tcp,
            Some(DockerProtocol::UDP) => Protocol::Udp,
            Some(DockerProtocol::SCTP) => Protocol::Sctp,
        },
        target: number("EndpointSpec.Ports.TargetPort", port.target_port)?,
        published: number("EndpointSpec.Ports.PublishedPort", port.published_port)?,
        mode: match port.publish_mode {
            None | Some(DockerPublishMode::EMPTY | DockerPublishMode::INGRESS) => PublishMode::Ingress,
            Some(DockerPublishMode::HOST) => PublishMode::Host,
        },
    })
}

/// Converts an endpoint to Docker's format.
pub(super) fn show_endpoint(endpoint: &Endpoint) -> EndpointSpec {
    let mode = match endpoint.mode {
        EndpointMode::Vip => EndpointSpecModeEnum::VIP,
        EndpointMode::DnsRr => EndpointSpecModeEnum::DNSRR,
    };
    let ports: Vec<EndpointPortConfig> = endpoint.ports.iter().map(show_port).collect();
    EndpointSpec { mode: Some(mode), ports: (!ports.is_empty()).then_some(ports) }
}

/// Converts a port to Docker's format.
pub(crate) fn show_port(port: &Port) -> EndpointPortConfig {
    EndpointPortConfig {
        name: (!port.name.is_empty()).then(|| port.name.clone()),
        protocol: Some(match port.protocol {
            Protocol::Tcp => DockerProtocol::TCP,
            Protocol::Udp => DockerProtocol::UDP,
            Protocol::Sctp => DockerProtocol::SCTP,
        }),
        target_port: Some(port.target.into()),
        published_port: (port.published != 0).then_some(port.published.into()),
        publish_mode: Some(match port.mode {
            PublishMode::Ingress => DockerPublishMode::INGRESS,
            PublishMode::Host => DockerPublishMode::HOST,
        }),
    }
}
