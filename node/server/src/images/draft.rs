//! Creates the image for a commit or an import, which adds one layer to a base image or to nothing.

use bollard::models::ContainerConfig;
use serde_json::json;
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
        let document = self.document(origin, &diff_ids);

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

    /// Returns the image configuration.
    fn document(&self, origin: Option<&Origin>, diff_ids: &[Digest]) -> String {
        let created = rfc3339(now_ms());
        let command = origin.and_then(|origin| origin.config.cmd.as_deref()).unwrap_or_default().join(" ");
        let earlier = origin.map(|origin| history::completed(&origin.image)).unwrap_or_default();
        let step = json!({ "created": created, "created_by": command, "author": self.author, "comment": self.comment });
        let history: Vec<_> = earlier.iter().map(|step| json!(step)).chain([step]).collect();

        let mut document = json!({
            "architecture": shoal_sys::host::architecture(), "os": "linux",
            "created": created, "author": self.author, "comment": self.comment,
            "config": self.config, "history": history, "rootfs": { "type": "layers", "diff_ids": diff_ids },
        });
        if let Some(origin) = origin {
            document["architecture"] = json!(origin.image.config.architecture());
            document["parent"] = json!(origin.image.config_digest);
            document["container"] = json!(origin.id);
            document["container_config"] = json!(origin.config);
        }
        document.to_string()
    }
}
