//! Creates the image for a commit or an import, which adds one layer to a base image or to nothing.

use bollard::models::ContainerConfig;
use oci_spec::image::History;
use serde::Serialize;
use shoal_api::timestamp::{now_ms, rfc3339};
use shoal_builder::dockerfile::changes;
use shoal_builder::history;
use shoal_images::{Digest, Image, Part, Reference};

use super::{ImageAccess, tag};
use crate::http::error::ApiError;
use crate::http::params::Params;

/// A validated description of a new image that still lacks its layer.
pub(crate) struct Draft {
    name: Option<Reference>,
    config: ContainerConfig,
    author: String,
    comment: String,
}

/// The container that an image is committed from.
pub(crate) struct Origin {
    pub(crate) id: String,
    pub(crate) config: ContainerConfig,
    pub(crate) image: Image,
}

/// An image configuration, with the fields that Docker adds to the OCI format.
#[derive(Serialize)]
struct Document<'a> {
    architecture: String,
    os: &'static str,
    created: String,
    author: &'a str,
    comment: &'a str,
    config: &'a ContainerConfig,
    history: Vec<History>,
    rootfs: RootFs<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<Digest>,
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    container_config: Option<&'a ContainerConfig>,
}

#[derive(Serialize)]
#[serde(tag = "type", rename = "layers")]
struct RootFs<'a> {
    diff_ids: &'a [Digest],
}

impl Draft {
    /// Reads the parameters `repo`, `tag`, `author` and `changes`.
    pub(crate) fn read(params: &Params, mut config: ContainerConfig, comment: &str) -> Result<Self, ApiError> {
        let text = params.all("changes").collect::<Vec<_>>().join("\n");
        changes::apply(&text, &mut config).map_err(|error| ApiError::BadRequest(format!("invalid change: {error}")))?;

        Ok(Self {
            name: tag::requested(params).map(|name| tag::parse(&name)).transpose()?,
            config,
            author: params.text("author").unwrap_or_default().to_owned(),
            comment: comment.to_owned(),
        })
    }

    /// Stores and tags the image, and returns its ID.
    pub(crate) async fn finish(
        &self,
        node: &ImageAccess,
        origin: Option<&Origin>,
        layer: Part,
        diff_id: Digest,
    ) -> Result<Digest, ApiError> {
        let lower = origin.map_or(&[][..], |origin| &origin.image.layers);
        let parts = lower.iter().map(|layer| Part::stored(layer.blob.digest)).chain([layer]).collect();
        let diff_ids: Vec<Digest> = lower.iter().map(|layer| layer.diff_id).chain([diff_id]).collect();
        let document = self.document(origin, &diff_ids).map_err(|error| ApiError::internal(&error))?;

        let assembled = super::blocking(&node.images, move |images| {
            images.assemble(document.as_bytes(), parts).map_err(|error| ApiError::internal(&error))
        });
        let (image, _hold) = assembled.await?;
        node.images_changed.notify_one();

        if let Some(name) = &self.name {
            tag::add(node, image.digest, name).await?;
        }
        Ok(image.config_digest)
    }

    /// Returns the image configuration as JSON with sorted keys.
    fn document(&self, origin: Option<&Origin>, diff_ids: &[Digest]) -> serde_json::Result<String> {
        let created = rfc3339(now_ms());
        let command = origin.and_then(|origin| origin.config.cmd.as_deref()).unwrap_or_default().join(" ");
        let mut step = History::default();
        step.set_created(Some(created.clone()));
        step.set_created_by(Some(command));
        step.set_author(Some(self.author.clone()));
        step.set_comment(Some(self.comment.clone()));

        let mut history = origin.map_or_default(|origin| history::completed(&origin.image));
        history.push(step);

        let architecture = match origin {
            Some(origin) => origin.image.config.architecture().to_string(),
            None => shoal_sys::host::architecture().to_owned(),
        };
        let document = Document {
            architecture,
            os: "linux",
            created,
            author: &self.author,
            comment: &self.comment,
            config: &self.config,
            history,
            rootfs: RootFs { diff_ids },
            parent: origin.map(|origin| origin.image.config_digest),
            container: origin.map(|origin| origin.id.as_str()),
            container_config: origin.map(|origin| &origin.config),
        };
        Ok(serde_json::to_value(document)?.to_string())
    }
}
