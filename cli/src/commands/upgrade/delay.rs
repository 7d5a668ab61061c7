//! Raises the failover delay during an upgrade, so that the other nodes do not replace the tasks of a slow node.
//!
//! The daemon that restarts and its peers may run the previous release, so this uses only a setting that they know.

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::commands::machines::discovery::Machine;
use crate::commands::machines::script;
use crate::commands::output::Output;
use crate::remote::ssh::RemoteCommand;

/// Other nodes cannot reach a node's tasks without its daemon. A daemon that hangs must therefore still fail over.
const DELAY_SECONDS: u64 = 60;
/// The script waits this long for its lock at most, and for a node that is down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3 * DELAY_SECONDS);

/// The client's side of `delay.sh`.
pub(super) struct RaisedDelay<'a> {
    /// The manager that runs the script, or `None` if there is nothing to do.
    manager: Option<&'a Machine>,
    running: Option<Running>,
}

struct Running {
    command: RemoteCommand,
    /// The delay before the upgrade, such as `0s`.
    before: String,
}

impl<'a> RaisedDelay<'a> {
    /// `machines` must end with a manager. A single node has no peers that could replace its tasks.
    pub(super) fn new(machines: &'a [Machine]) -> Self {
        Self { manager: machines.last().filter(|_| machines.len() > 1), running: None }
    }

    /// Makes sure that the delay is in force. If that fails, the upgrade continues with a warning.
    pub(super) async fn renew(&mut self, output: &mut Output) {
        let Some(manager) = self.manager else { return };

        // The script ends by itself if the client is silent for long, for example during a slow transfer.
        if let Some(Running { command, .. }) = &mut self.running
            && script::confirm(command).await.is_ok()
            && next_message(command).await.is_some_and(|message| script::parse(&message).0 == "raised")
        {
            return;
        }

        self.running = None;
        match start(manager).await {
            Ok(Some(running)) => {
                output.note(&format!("The failover delay is {DELAY_SECONDS}s until this command ends"));
                self.running = Some(running);
            }
            Ok(None) => self.manager = None,
            Err(error) => {
                output.warning(format!(
                    "cannot raise the failover delay on {}, so a slow restart can replace tasks: {error:#}",
                    manager.name
                ));
                self.manager = None;
            }
        }
    }

    /// Restores the delay from before the upgrade.
    pub(super) async fn restore(self, output: &mut Output) {
        let Some(Running { mut command, before }) = self.running else { return };

        // If the script has already ended, its last message is still waiting.
        let _ = command.input.write_all(b"n").await;
        if next_message(&mut command).await.as_deref() != Some("restored") {
            output.warning(format!(
                "the failover delay may still be {DELAY_SECONDS}s: run `shoal failover delay {before}` to restore it"
            ));
        }
    }
}

/// Returns `None` if the delay is already long enough.
async fn start(manager: &Machine) -> anyhow::Result<Option<Running>> {
    let seconds = DELAY_SECONDS.to_string();
    let mut command = script::start(&manager.host, include_str!("delay.sh"), &[("seconds", &seconds)]).await?;

    let message = next_message(&mut command).await.unwrap_or_default();
    match script::parse(&message) {
        ("raised", before) => Ok(Some(Running { command, before: before.to_owned() })),
        ("sufficient", _) => Ok(None),
        _ => Err(command.finish().await.into()),
    }
}

async fn next_message(command: &mut RemoteCommand) -> Option<String> {
    timeout(RESPONSE_TIMEOUT, command.message()).await.ok().flatten()
}
