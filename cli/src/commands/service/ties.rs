//! Tells the user after a deployment which services their data ties to a node.

use shoal_client::Client;

use crate::commands::output::Output;

/// Prints a note for each of these services whose tie may be a surprise.
pub(in crate::commands) async fn print(names: &[&str], client: &Client, output: &mut Output) {
    // The deployment has succeeded, so the command succeeds even if the node stops now.
    let Ok(status) = client.status().await else { return };
    for note in names.iter().filter_map(|name| status.ties.get(*name)) {
        output.note(&format!("note: {note}"));
    }
}
