//! `shoal image pull` pulls an image and shows one progress bar for all of its layers.

use std::collections::HashMap;
use std::process::ExitCode;

use anyhow::{Context, bail};
use bollard::auth::DockerCredentials;
use bollard::models::CreateImageInfo;
use bollard::query_parameters::CreateImageOptionsBuilder;
use futures::TryStreamExt;
use shoal_api::units::progress_bar;
use shoal_images::Reference;
use shoal_images::registry::find_login;

use super::super::output::Output;
use super::BAR_CHARS;
use crate::client::Client;
use crate::logins;

pub(super) async fn pull(image: &str, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    pull_with(image, client, output, Output::line).await?;
    Ok(ExitCode::SUCCESS)
}

/// Pulls an image without writing to standard output, which `shoal run` reserves for the container.
pub(in crate::commands) async fn pull_to_stderr(
    image: &str,
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<()> {
    pull_with(image, client, output, |output, line| {
        output.note(line);
        Ok(())
    })
    .await
}

async fn pull_with(
    image: &str,
    client: &Client,
    output: &mut Output,
    print: fn(&mut Output, &str) -> std::io::Result<()>,
) -> anyhow::Result<()> {
    let reference: Reference = image.parse().with_context(|| format!("invalid image name {image:?}"))?;
    let options = CreateImageOptionsBuilder::default().from_image(&reference.to_string()).build();
    let login = match logins::file() {
        Some(file) => find_login(&file, reference.domain()).await?,
        None => None,
    };
    let credentials = login.map(|login| DockerCredentials {
        username: Some(login.username),
        password: Some(login.password),
        ..DockerCredentials::default()
    });

    output.progress(&format!("pulling {image}…"));
    let mut messages = std::pin::pin!(client.docker().create_image(Some(options), None, credentials));
    let mut layers = LayerProgress::default();
    while let Some(message) = messages.try_next().await.map_err(|error| client.error(error))? {
        if let Some(error) = message.error_detail {
            bail!(error.message.unwrap_or_else(|| "the pull failed".to_owned()));
        }
        match layers.update(message) {
            Some(line) => print(output, &line)?,
            None => output.progress(&layers.progress_bar()),
        }
    }

    output.clear_progress();
    Ok(())
}

/// The downloaded and total bytes of each layer, by layer ID.
#[derive(Default)]
struct LayerProgress(HashMap<String, (u64, u64)>);

impl LayerProgress {
    /// Records a progress message. Returns the status line if the message is not about a layer.
    fn update(&mut self, info: CreateImageInfo) -> Option<String> {
        let Some(id) = info.id else { return info.status };
        let detail = info.progress_detail.unwrap_or_default();
        let number = |value: Option<i64>| value.and_then(|value| u64::try_from(value).ok());
        let layer = self.0.entry(id).or_default();
        if let (Some(current), Some(total)) = (number(detail.current), number(detail.total)) {
            *layer = (current, total);
        }
        None
    }

    fn progress_bar(&self) -> String {
        let done = self.0.values().map(|(done, _)| done).sum();
        let total = self.0.values().map(|(_, total)| total).sum();
        format!("{} in {} layers", progress_bar(done, total, BAR_CHARS), self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use bollard::models::ProgressDetail;

    use super::*;

    #[test]
    fn one_bar_covers_all_layers() {
        let mut layers = LayerProgress::default();
        let info = |id: &str, current| CreateImageInfo {
            id: Some(id.to_owned()),
            progress_detail: Some(ProgressDetail { current: Some(current), total: Some(1000) }),
            ..CreateImageInfo::default()
        };

        assert_eq!(layers.update(info("a", 1000)), None);
        assert_eq!(layers.update(info("b", 0)), None);
        let half = format!("[{}>{}] 1kB/2kB in 2 layers", "=".repeat(15), " ".repeat(15));
        assert_eq!(layers.progress_bar(), half);

        let status = CreateImageInfo { status: Some("Status: done".to_owned()), ..CreateImageInfo::default() };
        assert_eq!(layers.update(status).as_deref(), Some("Status: done"));
    }
}
