//! `shoal image save` writes an archive. An existing file is replaced only when the new archive is complete.

use std::fs;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, bail};
use futures::{TryFutureExt, TryStreamExt};
use shoal_api::units::progress_bar;
use shoal_client::Client;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::super::output::Output;
use super::{BAR_CHARS, PROGRESS_INTERVAL};

pub(super) async fn save(
    file: Option<&Path>,
    images: &[String],
    client: &Client,
    output: &mut Output,
) -> anyhow::Result<ExitCode> {
    if file.is_none() && io::stdout().is_terminal() {
        bail!("refusing to write an archive to a terminal: use --output or redirect the output");
    }

    // The node does not report the size of the archive, but it is only slightly larger than the images.
    let mut total_bytes = 0;
    for name in images {
        total_bytes += client.image(name).await?.size;
    }

    let cannot_write = |file: &Path| format!("cannot write {}", file.display());
    let (mut writer, partial): (Box<dyn AsyncWrite + Send + Unpin>, _) = match file {
        Some(file) => {
            let (opened, partial) = create(file).with_context(|| cannot_write(file))?;
            (Box::new(tokio::fs::File::from_std(opened)), partial)
        }
        None => (Box::new(tokio::io::stdout()), None),
    };

    let mut archive = std::pin::pin!(client.save_images(images).try_flatten_stream());
    let mut done_bytes = 0;
    let mut shown = Instant::now();
    let mut interrupt = std::pin::pin!(tokio::signal::ctrl_c());
    loop {
        // Ctrl-C becomes an error, so that the partial file is removed.
        let chunk = tokio::select! {
            chunk = archive.try_next() => chunk?,
            _ = &mut interrupt => bail!("interrupted"),
        };
        let Some(chunk) = chunk else { break };
        writer.write_all(&chunk).await?;
        done_bytes += chunk.len() as u64;
        if shown.elapsed() >= PROGRESS_INTERVAL {
            shown = Instant::now();
            output.progress(&format!("saving… {}", progress_bar(done_bytes, total_bytes.max(done_bytes), BAR_CHARS)));
        }
    }

    writer.flush().await?;
    if let Some(partial) = partial {
        partial.keep().with_context(|| cannot_write(partial.destination))?;
    }
    output.clear_progress();
    Ok(ExitCode::SUCCESS)
}

/// A temporary file next to its destination. Dropping it removes the file, unless [`Partial::keep`] renamed it.
struct Partial<'a> {
    path: PathBuf,
    destination: &'a Path,
}

/// Creates a temporary file next to the destination. If the destination exists and is not a regular file (a device, a
/// pipe or a symlink), it is opened directly instead.
fn create(destination: &Path) -> io::Result<(fs::File, Option<Partial<'_>>)> {
    if fs::symlink_metadata(destination).is_ok_and(|metadata| !metadata.is_file()) {
        return Ok((fs::File::create(destination)?, None));
    }

    let mut path = destination.as_os_str().to_owned();
    path.push(format!(".{}.partial", std::process::id()));
    let partial = Partial { path: path.into(), destination };
    let opened = fs::File::options().write(true).create_new(true).open(&partial.path)?;
    Ok((opened, Some(partial)))
}

impl Partial<'_> {
    fn keep(&self) -> io::Result<()> {
        fs::File::open(&self.path)?.sync_all()?;
        fs::rename(&self.path, self.destination)
    }
}

impl Drop for Partial<'_> {
    fn drop(&mut self) {
        // The file no longer exists if `keep` renamed it.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_a_complete_archive_replaces_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("saved.tar");
        let link = folder.path().join("link");
        fs::write(&file, "old").unwrap();

        let (mut opened, partial) = create(&file).unwrap();
        opened.write_all(b"ne").unwrap();
        drop(partial);
        assert_eq!(fs::read_to_string(&file).unwrap(), "old");

        let (mut opened, partial) = create(&file).unwrap();
        opened.write_all(b"new").unwrap();
        partial.unwrap().keep().unwrap();
        assert_eq!(fs::read_to_string(&file).unwrap(), "new");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "no temporary file remains");

        // Symlinks such as /dev/stdout are written directly.
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let (mut opened, partial) = create(&link).unwrap();
        opened.write_all(b"by a link").unwrap();
        assert!(partial.is_none());
        assert_eq!(fs::read_to_string(&file).unwrap(), "by a link");
    }
}
