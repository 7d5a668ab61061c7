//! Builds images with buildah. See `docs/internals/storage.md#builds`.

mod buildah;
mod checks;
mod context;
pub mod dockerfile;
pub mod history;
mod mounted_files;
mod options;
mod output;
mod secrets;
mod setuid;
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
use crate::dockerfile::corrections::{self, Inherited};
use crate::dockerfile::stages::Stages;
use crate::output::Replacements;

/// One build.
pub struct Build {
    pub store: Arc<ImageStore>,
    pub buildah: Buildah,
    pub workspace: Workspace,
    pub options: Options,
}

impl Build {
    /// Stores the secrets, unpacks the context, and reads and checks its Dockerfile. This call blocks.
    pub fn prepare(&self, mut body: impl Read) -> Result<Stages> {
        secrets::receive(&self.options.secrets, &mut body, &self.workspace)?;

        let context = self.workspace.path("context");
        fs::create_dir(&context)?;
        shoal_images::extract_files(body, &context, self.store.limits()).context("invalid build context")?;

        let mut warnings = Vec::new();
        let text = context::take_dockerfile(&context, self.options.dockerfile.as_deref(), &mut warnings)?;
        let mut stages = Dockerfile::parse(&text)
            .and_then(|dockerfile| Stages::select(dockerfile, &self.options.arguments, self.options.target.as_deref()))
            .map_err(anyhow::Error::msg)?;

        for instruction in stages.instructions() {
            checks::instruction(instruction, self.buildah.version, &context)
                .map_err(|error| anyhow!(instruction.error(error)))?;
        }

        if self.buildah.version < mounted_files::COMPARED_SINCE {
            let mut known = BTreeMap::new();
            stages.insert_arguments(|instruction| mounted_files::argument(instruction, &context, &mut known))?;
        }

        setuid::check(&stages, &context)?;
        stages.warnings = warnings;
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
        let inherited = bases.iter().map(|(name, image)| (name.clone(), Inherited::from_image(image))).collect();
        let stages = corrections::apply(stages, inherited, &self.options.arguments, self.buildah.version)
            .map_err(anyhow::Error::msg)?;

        let ids = self.import_bases(bases).await?;
        let dockerfile = self.workspace.path("Dockerfile");
        tokio::fs::write(&dockerfile, stages.render(&ids).map_err(anyhow::Error::msg)?).await?;

        let id_file = self.workspace.path("id");
        let mut command = self.buildah.build_command(&self.workspace, network);
        command.args(self.options.flags());
        if has_argument_in_trigger(&stages, bases) {
            command.arg("--no-cache");
        }
        if let Network::Namespace { pid, .. } = network {
            command.stdin(File::open(format!("/proc/{pid}/ns/net"))?);
        }
        command.arg("--iidfile").arg(&id_file).arg("--file").arg(dockerfile).arg(self.workspace.path("context"));

        let secrets = secrets::lines(&self.options.secrets, &self.workspace).await?;
        output::follow(command, self.buildah.version, &Replacements { ids, secrets }, lines).await?;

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

/// Returns `true` if an `ONBUILD` trigger declares an argument. The cache would not notice a change of its value.
fn has_argument_in_trigger(stages: &Stages, bases: &BTreeMap<String, Image>) -> bool {
    let own = stages.instructions().filter(|instruction| instruction.keyword == "ONBUILD");
    let inherited = bases.values().flat_map(|image| image.docker.on_build.iter().flatten());
    let mut triggers = own.map(|instruction| &instruction.arguments).chain(inherited);
    triggers.any(|text| text.split_whitespace().next().is_some_and(|keyword| keyword.eq_ignore_ascii_case("ARG")))
}
