//! `shoal push` uploads an image to its registry.

use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::Args;
use futures::TryStreamExt;
use shoal_client::Client;
use shoal_images::Reference;

use super::messages::show_status;
use super::output::Output;
use crate::logins;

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
    let client = logins::logged_in(client, Some(image)).await;
    let mut messages = client.push_image(&name, tag).await?;

    let mut digest = None;
    while let Some(message) = messages.try_next().await.inspect_err(|_| output.clear_progress())? {
        if !args.quiet {
            show_status(&message, output);
        }
        digest = message.aux.and_then(|pushed| pushed.digest).or(digest);
    }

    let digest = digest.context("the push ended before the registry had the image: see the node's log")?;
    output.line(&format!("{name}:{tag}@{digest}"))?;
    Ok(ExitCode::SUCCESS)
}
