//! `shoal backup verify` reads backups back from their storage.

use std::process::ExitCode;

use anyhow::anyhow;
use shoal_api::backups::{Verified, subject};
use shoal_api::units::size;
use shoal_client::Client;

use super::Subjects;
use crate::commands::output::Output;
use crate::commands::report;

pub(super) async fn run(subjects: &Subjects, client: &Client, output: &mut Output) -> anyhow::Result<ExitCode> {
    let mut status = ExitCode::SUCCESS;
    for selection in subjects.selections_with_volumes(&client.backups().await?)? {
        let subject = subject(selection.volume.as_deref());
        output.progress(&format!("Reading the backup of {subject}"));
        let results = client.verify_backups(&selection).await?;
        output.clear_progress();

        for Verified { target, snapshots, bytes, error } in results {
            let backup = format!("{subject} in {target}");
            match error {
                Some(error) => status = report(&anyhow!("cannot verify the backup of {backup}: {error}")),
                None => {
                    output.line(&format!("Verified {backup}: snapshot {}, {}", snapshots.join(", "), size(bytes)))?
                }
            }
        }
    }
    Ok(status)
}
