//! Creates containers. The record is written last, so a directory without a record is the remnant of a crash.

use std::sync::Arc;

use bollard::models::NetworkingConfig;
use shoal_api::access::API_LABEL;
use shoal_api::timestamp::now_ms;
use shoal_cluster::TaskOrder;
use shoal_images::Digest;
use shoal_sys::file;
use shoal_sys::random::random;

use super::mounts::MountPoint;
use super::{CONTAINERS, Container, Error, Record, Standalone, on_disk};
use crate::container::config::{ContainerConfig, HostConfig, default_hostname};
use crate::executor::socket;
use crate::images::{HeldImage, hold_for_container};
use crate::network::policy::METADATA;

/// A request to create a container.
#[derive(Debug)]
pub struct NewContainer {
    pub(super) id: String,
    pub(super) like: Option<TaskOrder>,
    pub config: ContainerConfig,
    pub host: HostConfig,
    pub networking: NetworkingConfig,
}

impl NewContainer {
    pub fn new(config: ContainerConfig, host: HostConfig, networking: NetworkingConfig) -> Self {
        Self { id: new_id(), like: None, config, host, networking }
    }
}

/// Generates an ID. Its short form is the host name, which programs would read as an address if it had only digits.
fn new_id() -> String {
    loop {
        let id = Digest::of(&random::<32>()).hex();
        if id[..12].contains(char::is_alphabetic) {
            return id;
        }
    }
}

impl Standalone {
    /// Creates a container from the image with this ID. A failure leaves nothing behind, except for named volumes.
    pub async fn create(
        self: &Arc<Self>,
        name: Option<&str>,
        image_id: String,
        request: NewContainer,
    ) -> Result<Arc<Container>, Error> {
        let NewContainer { id, like, mut config, host, networking } = request;
        let image = self.hold_image(image_id.clone()).await.map_err(Error::NotFound)?;

        let is_restricted = socket::is_requested(&config.labels).map_err(|error| Error::Invalid(error.to_string()))?;
        let chooses_metadata = config.labels.contains_key(METADATA);
        config.merge_image(&image.image);
        // An image must not give itself a socket, or the credentials of the host.
        if !chooses_metadata {
            config.labels.remove(METADATA);
        }
        if !is_restricted {
            config.labels.remove(API_LABEL);
        }
        if config.hostname.is_empty() {
            config.hostname = default_hostname(&id, &host);
        }

        let mut record = Record { created_ms: now_ms(), image_id, config, host, like, ..Record::default() };
        self.check(&id, &record)?;
        record.name = self.registry.lock().reserve(name, &id)?;

        let directory = self.directory.join(CONTAINERS).join(&id);
        let container = Container::new(id, directory, record, Ok(image));
        if let Err(error) = self.allocate(&container, &networking).await {
            if let Err(error) = self.delete(&container, true).await {
                tracing::warn!(container = container.id, %error, "cannot clean up after a failed creation");
            }
            self.registry.lock().remove(&container);
            return Err(error);
        }

        self.registry.lock().insert(&container);
        self.emit(&container, "create");
        Ok(container)
    }

    pub(super) async fn hold_image(&self, image_id: String) -> Result<HeldImage, String> {
        let images = Arc::clone(&self.images);
        let held = tokio::task::spawn_blocking(move || hold_for_container(&images, &image_id)).await;
        held.map_err(|error| error.to_string())?
    }

    /// Creates a container's directory, endpoints and volumes, and then its record.
    async fn allocate(&self, container: &Container, networking: &NetworkingConfig) -> Result<(), Error> {
        let record = container.record();
        let inherited = self.volumes_from(&record.host)?;
        let storage = container.storage();
        on_disk("create the container's directory", move || file::create_directory(&storage)).await?;

        self.networks.register(container.as_member(), &record.config, &record.host, Some(networking)).await?;
        let mounts = self.mounts.resolve(&container.id, &record.config, &record.host, inherited).await?;
        container.change(|record| record.mounts = mounts);
        if record.config.labels.contains_key(API_LABEL) {
            self.mounts.check_restricted(&container.record().mounts).await?;
        }

        if container.record().is_disposable() {
            return container.save_disposable().await;
        }

        container.save(&container.lock().await?).await?;
        let parent = self.directory.join(CONTAINERS);
        on_disk("save the container", move || file::sync_directory(&parent)).await
    }

    /// Returns the mounts of each container in `--volumes-from`, and whether they become read-only.
    fn volumes_from(&self, host: &HostConfig) -> Result<Vec<InheritedMounts>, Error> {
        let mut inherited = Vec::new();
        for entry in host.volumes_from.iter().flatten() {
            let (name, mode) = entry.split_once(':').unwrap_or((entry, ""));
            let is_read_only = match mode {
                "" | "z" | "Z" => None,
                "ro" => Some(true),
                "rw" => Some(false),
                _ => return Err(Error::Invalid(format!("invalid mode in --volumes-from {entry:.200}: use ro or rw"))),
            };

            // Clients would respond to status 404 by pulling the image.
            let missing = || Error::Invalid(Error::no_such_container(name).to_string());
            inherited.push((self.find(name)?.ok_or_else(missing)?.record().mounts.clone(), is_read_only));
        }
        Ok(inherited)
    }
}

type InheritedMounts = (Vec<MountPoint>, Option<bool>);
