//! Handles `POST /build`, which is the API of Docker's classic builder.

mod network;
mod request;

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::Response;
use shoal_builder::dockerfile::stages::Stages;
use shoal_builder::{Build, Buildah, Cache, Network, Options, StepFailed, Workspace};
use shoal_images::{Image, ImageHold, ImageStore};
use shoal_operations::access::Permissions;
use tokio::sync::{Semaphore, mpsc};

use super::progress::{self, BuiltImage, Line, Lines, ProgressMessage, ReportTimes, short_id};
use super::{ImageAccess, access, find, tag, upload};
use crate::http::body::drain;
use crate::http::error::ApiError;
use crate::http::params::Params;
use crate::http::trace;
use network::BuildNetwork;
use request::BuildRequest;

/// Limits the number of concurrent builds. Further builds wait.
static SLOTS: Semaphore = Semaphore::const_new(16);

/// `POST /build`
pub(super) async fn build(
    State(node): State<ImageAccess>,
    params: Params,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let permissions = Permissions::current();
    let accepted = async {
        let request = BuildRequest::read(&params, &headers)?;
        access::check_build(&permissions, &request.network, params.text("remote").is_some())?;
        access::check_tags(&node, &permissions, &request.tags)?;
        let options = request::options(&node.images, &params)?;
        let buildah = Buildah::find().await.map_err(|error| ApiError::Unavailable(format!("{error:#}")))?;
        Ok((request, options, buildah))
    };
    let (request, options, buildah) = match accepted.await {
        Ok(accepted) => accepted,
        Err(error) => {
            drain(body).await;
            return Err(error);
        }
    };

    let context = match params.text("remote") {
        Some(url) => upload::download(&node, "remote", url).await?,
        None => body,
    };
    progress::follow(move |lines| Job { node, permissions, request, lines }.run(buildah, options, context)).await
}

/// A build and the client that follows it.
struct Job {
    node: ImageAccess,
    permissions: Permissions,
    request: BuildRequest,
    lines: Lines,
}

impl Job {
    async fn run(self, buildah: Buildah, options: Options, context: Body) -> Result<(), ApiError> {
        // The semaphore is never closed, so this cannot fail.
        let _slot = SLOTS.acquire().await;
        let create =
            |images: &Arc<ImageStore>| Workspace::create(Cache::of(images)).map_err(|error| ApiError::internal(&error));
        let workspace = super::blocking(&self.node.images, create).await?;
        let build = Arc::new(Build { store: Arc::clone(&self.node.images), buildah, workspace, options });

        let result = self.run_in_workspace(&build, context).await;

        let was_interrupted = self.lines.is_closed();
        let closed = trace::spawn_blocking(move || build.workspace.close(was_interrupted)).await;
        result.and(closed.map_err(|error| ApiError::internal(&error)))
    }

    async fn run_in_workspace(&self, build: &Arc<Build>, context: Body) -> Result<(), ApiError> {
        let mut archive = upload::reader(context);
        let preparing = Arc::clone(build);
        let prepare = move |_: &Arc<ImageStore>| {
            let stages = preparing.prepare(&mut archive);
            upload::discard(archive);
            stages.map_err(|error| ApiError::BadRequest(format!("{error:#}")))
        };
        let stages = super::blocking(&self.node.images, prepare).await?;

        let network = BuildNetwork::join(&self.node, &self.request.network, &build.workspace).await?;
        // From here on, errors are part of the stream, where clients expect the errors of a build.
        self.send(Line::Output { stream: String::new() }).await;
        let built = tokio::select! {
            built = self.execute(build, &stages, &network.network) => built,
            () = self.lines.closed() => Err(anyhow::anyhow!("the client has cancelled the build")),
        };
        network.leave(&self.node).await;

        match built {
            Ok((image, _hold)) => self.publish(&image).await,
            Err(error) => {
                let code = error.downcast_ref::<StepFailed>().map_or(1, |step| step.code);
                self.send(Line::error(format!("{error:#}"), Some(code.into()))).await;
                Ok(())
            }
        }
    }

    async fn execute(&self, build: &Build, stages: &Stages, network: &Network) -> anyhow::Result<(Image, ImageHold)> {
        for warning in &stages.warnings {
            self.print(format!("[Warning] {warning}\n")).await;
        }

        let mut bases = BTreeMap::new();
        let mut holds = Vec::new();
        for name in &stages.images {
            let image = self.base_image(name).await?;
            self.check_base(name, &image).await?;
            holds.push(ImageHold::new(&self.node.images, image.digest));
            bases.insert(name.clone(), image);
        }

        let (sender, mut output) = mpsc::channel(1);
        let forward = async {
            while let Some(line) = output.recv().await {
                self.print(line).await;
            }
        };
        tokio::join!(build.run(stages, &bases, network, sender), forward).0
    }

    async fn check_base(&self, name: &str, image: &Image) -> Result<(), ApiError> {
        let login = super::parse_name(name).ok().and_then(|reference| self.request.logins.get(reference.domain()));
        access::check_use(&self.node, &self.permissions, name, image.digest, login).await
    }

    /// Returns a local image, or fetches it from its registry or from other nodes.
    async fn base_image(&self, name: &str) -> Result<Image, ApiError> {
        if !self.request.pull {
            super::pull::fetch_own(&self.node, name).await?;
        }
        if let Ok(image) = find(&self.node.images, name).await {
            let is_tag = name.parse().is_ok_and(|reference| image.references.contains(&reference));
            if !(self.request.pull && is_tag) {
                return Ok(image);
            }
        }

        let reference = super::parse_name(name)?;
        self.print(format!("Pulling {reference}\n")).await;

        let watcher = (!self.request.is_quiet).then(|| self.lines.downgrade());
        let report_times = parking_lot::Mutex::new(ReportTimes::default());
        let progress = Arc::new(move |step| {
            if let Some(lines) = &watcher {
                progress::offer(lines, report_times.lock().pull_line(step));
            }
        });

        let login = self.request.logins.get(reference.domain()).cloned();
        let pulled = super::pull::base_image(&self.node, &reference, login, progress, self.request.pull).await?;
        if let Some(warning) = pulled.warning {
            self.print(format!("WARNING: {warning}\n")).await;
        }
        self.node.events.image("pull", &reference.to_string());
        find(&self.node.images, &pulled.digest.hex()).await
    }

    /// Tags the image and reports it. Clients find the ID in the last lines, so those lines have Docker's wording.
    async fn publish(&self, image: &Image) -> Result<(), ApiError> {
        self.node.images_changed.notify_one();
        self.node.events.image("create", &image.config_digest.to_string());
        for reference in &self.request.tags {
            self.permissions.clone().enforce(tag::add(&self.node, image.digest, reference)).await?;
        }

        let is_worker =
            !self.node.cluster.is_waiting() && !self.node.cluster.views().is_manager(&self.node.cluster.about.id);
        if is_worker && let Some(reference) = self.request.tags.first() {
            let pinned = format!("{reference}@{}", image.digest);
            self.print(format!("This node is a worker. To use the image in a service, specify {pinned}\n")).await;
        }

        self.send(Line::Built { aux: BuiltImage { id: image.config_digest } }).await;
        if self.request.is_quiet {
            self.send(Line::Output { stream: format!("{}\n", image.config_digest) }).await;
        }
        self.print(format!("Successfully built {}\n", short_id(image.config_digest))).await;
        for reference in &self.request.tags {
            self.print(format!("Successfully tagged {reference}\n")).await;
        }
        Ok(())
    }

    async fn print(&self, text: String) {
        if !self.request.is_quiet {
            self.send(Line::Output { stream: text }).await;
        }
    }

    async fn send(&self, line: Line) {
        // Sending fails if the client has disconnected.
        let _ = self.lines.send(ProgressMessage::Line(line)).await;
    }
}
