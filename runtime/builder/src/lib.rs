//! Builds images with buildah. See `docs/internals/storage.md#builds`.

mod buildah;
mod checks;
mod context;
pub mod dockerfile;
pub mod history;
mod mounted_files;
mod options;
mod output;
mod transfer;
mod workspace;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use shoal_images::{Image, ImageHold, ImageStore};
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

pub use buildah::Buildah;
pub use options::{Network, Options};
pub use output::StepFailed;
pub use workspace::{Cache, Workspace};

use crate::dockerfile::Dockerfile;
use crate::dockerfile::stages::Stages;

/// One build.
pub struct Build {
    pub store: Arc<ImageStore>,
    pub buildah: Buildah,
    pub workspace: Workspace,
    pub options: Options,
}

impl Build {
    /// Unpacks the context, and reads and checks its Dockerfile. This call blocks.
    pub fn prepare(&self, archive: impl Read) -> Result<Stages> {
        let context = self.workspace.path("context");
        fs::create_dir(&context)?;
        shoal_images::extract_files(archive, &context, self.store.limits()).context("invalid build context")?;

        let text = context::take_dockerfile(&context, self.options.dockerfile.as_deref())?;
        let mut stages = Dockerfile::parse(&text)
            .and_then(|dockerfile| Stages::select(dockerfile, &self.options.arguments, self.options.target.as_deref()))
            .map_err(anyhow::Error::msg)?;

        for instruction in stages.instructions() {
            checks::instruction(instruction, self.buildah.version, &context)
                .map_err(|error| anyhow!(instruction.error(error)))?;
        }

        if self.buildah.version < mounted_files::COMPARED_SINCE {
            stages.insert_arguments(|instruction| mounted_files::argument(instruction, &context))?;
        }
        Ok(stages)
    }

    /// Runs the build and adds the result to the store. `bases` has an image for each name in [`Stages::images`].
    ///
    /// Dropping the future stops all processes of the build.
    pub async fn run(
        &self,
        stages: &Stages,
        bases: &BTreeMap<String, Image>,
        network: &Network,
        lines: mpsc::Sender<String>,
    ) -> Result<(Image, ImageHold)> {
        let ids = self.import_bases(bases).await?;
        let dockerfile = self.workspace.path("Dockerfile");
        tokio::fs::write(&dockerfile, stages.render(&ids).map_err(anyhow::Error::msg)?).await?;

        let id_file = self.workspace.path("id");
        let mut command = self.buildah.build_command(&self.workspace);
        command.args(self.options.flags()).args(network.flags());
        if let Network::Namespace { pid, .. } = network {
            command.stdin(File::open(format!("/proc/{pid}/ns/net"))?);
        }
        command.arg("--iidfile").arg(&id_file).arg("--file").arg(dockerfile).arg(self.workspace.path("context"));
        output::follow(command, self.buildah.version, &ids, lines).await?;

        let id = tokio::fs::read_to_string(id_file).await.context("buildah did not produce an image")?;
        self.export(id.trim().parse()?, bases).await.context("cannot store the built image")
    }

    /// Runs a blocking call to the store.
    async fn with_store<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Arc<ImageStore>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = Arc::clone(&self.store);
        spawn_blocking(move || call(&store)).await?
    }
}
