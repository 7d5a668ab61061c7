//! `shoal push` uploads an image to its registry.

use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::Args;
use hyper::Method;
use shoal_images::Reference;

use super::messages::{Messages, show_status};
use super::output::Output;
use crate::client::{Client, encoded};

#[derive(Debug, Args)]
pub struct PushArgs {
    /// Do not show progress.
    #[arg(short, long)]
    quiet: bool,
    /// Image name, including its registry. The default tag is `latest`.
    image: String,
}

pub(super) async fn run(args: &PushArgs, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let image = &args.image;
    let reference: Reference = image.parse().with_context(|| format!("invalid image name {image:?}"))?;
    ensure!(!image.contains('@'), "cannot push a digest: tag the image with `shoal image tag`, and push the tag");

    let name = reference.familiar_name();
    let tag = reference.tag().unwrap_or("latest");
    let path = format!("/images/{name}/push?tag={}", encoded(tag));
    let client = client.logged_in(Some(image)).await;
    let mut messages = Messages::new(client.open_with(Method::POST, &path).await?);

    let mut digest = None;
    while let Some(message) = messages.next().await.inspect_err(|_| output.clear_progress())? {
        if let Some(pushed) = message["aux"]["Digest"].as_str() {
            digest = Some(pushed.to_owned());
        }
        if !args.quiet {
            show_status(&message, output);
        }
    }

    let digest = digest.context("the push ended before the registry had the image: see the node's log")?;
    output.line(&format!("{name}:{tag}@{digest}"))?;
    Ok(ExitCode::SUCCESS)
}
