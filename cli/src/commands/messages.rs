//! Shows the progress messages of a build or a push.

use shoal_api::units::progress_bar;
use shoal_client::models::ProgressMessage;

use super::output::Output;

const BAR_CHARS: u64 = 30;

/// Shows a message about the transfer of an image on standard error. Other messages are ignored.
pub(super) fn show_status(message: &ProgressMessage, output: &mut Output) {
    let Some(status) = &message.status else { return };
    let layer = message.id.as_ref().map_or_default(|id| format!("{id}: "));

    match message.bytes() {
        Some((done, total)) => output.progress(&format!("{layer}{status} {}", progress_bar(done, total, BAR_CHARS))),
        None => output.note(&format!("{layer}{status}")),
    }
}
