//! Serves the requests with which a manager lists and moves this node's volumes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use shoal_cluster::Views;
use shoal_cluster::intent::model::service::container::VolumeName;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use crate::tasks::{HoldMessage, PIECE_BYTES_MAX, Session, SessionInput, SessionOutput, StorageRequest, WAITING_MAX};
use crate::volumes::holds::Holds;
use crate::volumes::inventory::InventoryRequest;
use crate::volumes::{Volumes, users};

/// A hold ends if the manager sends nothing for this long. The connection to a failed machine can stay open for
/// longer.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long a committed hold waits to learn the new location of its volumes.
const COMMIT_MAX: Duration = Duration::from_mins(1);

/// Starts an operation and returns its session. `holds` is `None` while the node is not in a cluster.
pub(in crate::tasks) fn open(volumes: Arc<Volumes>, holds: Option<Holds>, request: StorageRequest) -> Session {
    let (input, received) = mpsc::channel(WAITING_MAX);
    let (sender, output) = mpsc::channel(WAITING_MAX);
    tokio::spawn(async move {
        let done = match request {
            StorageRequest::Inventory(request) => inventory(volumes, request, &sender).await,
            StorageRequest::Hold(names) => hold_for_move(&volumes, holds, &names, received, &sender).await,
            StorageRequest::HoldInPlace(names) => hold(holds, &names, received, &sender).await,
            StorageRequest::SuspendBackups(names) => suspend_backups(&volumes, &names, received, &sender).await,
            StorageRequest::Label { name, labels } => {
                tokio::task::block_in_place(|| volumes.set_labels(&name, labels)).map_err(Into::into)
            }
            StorageRequest::Mark { name, marks } => {
                tokio::task::block_in_place(|| volumes.change_marks(&name, |old| *old = Some(marks)))
                    .map_err(Into::into)
            }
            StorageRequest::MarkDirectory { directory, marks } => {
                tokio::task::block_in_place(|| directory.change_marks(&volumes, |old| *old = Some(marks)))
                    .map_err(Into::into)
            }
        };
        super::end_session(done, &sender).await;
    });
    Session { pid: 0, input, output }
}

async fn inventory(
    volumes: Arc<Volumes>,
    request: InventoryRequest,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let inventory = volumes.take_inventory(request).await?;
    for piece in serde_json::to_vec(&inventory)?.chunks(PIECE_BYTES_MAX) {
        sender.send(SessionOutput::Stdout(Bytes::copy_from_slice(piece))).await?;
    }
    Ok(())
}

async fn suspend_backups(
    volumes: &Volumes,
    names: &BTreeSet<VolumeName>,
    mut received: mpsc::Receiver<SessionInput>,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let _closed = volumes.backup_gates.close(names).await;
    sender.send(SessionOutput::Stdout(Bytes::from_static(b"ok"))).await?;

    let renewal = SessionInput::Data(HoldMessage::Renew.bytes());
    while timeout(SILENCE_MAX, received.recv()).await?.is_some_and(|message| message == renewal) {}
    Ok(())
}

async fn hold_for_move(
    volumes: &Volumes,
    holds: Option<Holds>,
    names: &BTreeSet<VolumeName>,
    received: mpsc::Receiver<SessionInput>,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    // A standalone container cannot follow its volume to another node.
    let _reserved = names.iter().map(|name| volumes.references.reserve(name)).collect::<Result<Vec<_>, _>>()?;
    hold(holds, names, received, sender).await
}

async fn hold(
    holds: Option<Holds>,
    names: &BTreeSet<VolumeName>,
    received: mpsc::Receiver<SessionInput>,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let holds = holds.context("the node is not in a cluster")?;
    holds.begin_move(names).await?;
    let ended = keep_holding(&holds, names, received, sender).await;
    holds.end_move(names).await;
    ended
}

/// Returns when the hold must end. See [`StorageRequest::Hold`] for the protocol.
async fn keep_holding(
    holds: &Holds,
    names: &BTreeSet<VolumeName>,
    mut received: mpsc::Receiver<SessionInput>,
    sender: &mpsc::Sender<SessionOutput>,
) -> anyhow::Result<()> {
    let mut views = holds.views.clone();
    let is_here = |views: &Views, name: &VolumeName| views.volumes.get(name) == Some(&holds.own);
    let is_used = |views: &Views| {
        names.iter().any(|name| users::live_tasks(views, name).iter().any(|task| task.node == holds.own))
    };
    let acknowledge = || sender.try_send(SessionOutput::Stdout(Bytes::from_static(b"ok"))).is_ok();

    let mut is_stopped = false;
    let mut is_committed = false;
    let mut deadline = Instant::now() + SILENCE_MAX;
    loop {
        if !is_stopped && !is_used(&views.borrow_and_update()) {
            is_stopped = true;
            ensure!(acknowledge(), "the manager has disconnected");
        }

        let message = tokio::select! {
            message = received.recv() => message,
            Ok(()) = views.changed(), if !is_stopped => continue,
            () = sleep_until(deadline) => None,
        };
        let Some(SessionInput::Data(message)) = message else { break };

        deadline = Instant::now() + SILENCE_MAX;
        if message == HoldMessage::Cancel.bytes() {
            return Ok(());
        }
        if message == HoldMessage::Commit.bytes() {
            let current = Arc::clone(&views.borrow());
            ensure!(names.iter().all(|name| is_here(&current, name)), "a volume is no longer assigned to this node");
            is_committed = acknowledge();
        }
    }

    if !is_committed {
        bail!("the manager did not finish the move in time");
    }

    // Without this wait, a task could start on the old copy before the new location reaches this node.
    let moved = views.wait_for(|views| !names.iter().any(|name| is_here(views, name)));
    let has_moved = timeout(COMMIT_MAX, moved).await.is_ok_and(|moved| moved.is_ok());
    ensure!(has_moved, "the node has not learned the new location of the volumes");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use shoal_cluster::intent::model::service::container::Mount;
    use shoal_cluster::{Command, Receipt};
    use tokio::sync::watch;

    use super::*;
    use crate::driver::commands::{Applied, CommandRequest};
    use crate::testing::cluster::{node, views};

    /// A node with the volume `data`, which its running task of `web` mounts.
    struct Source {
        volumes: Arc<Volumes>,
        holds: Holds,
        views: watch::Sender<Arc<Views>>,
        /// The number of volumes that the core holds.
        held: watch::Receiver<usize>,
        _top: tempfile::TempDir,
    }

    fn data() -> VolumeName {
        VolumeName::new("data").unwrap()
    }

    impl Source {
        fn new() -> Self {
            let mut views = views();
            views.services[1].spec.task.container.mounts = vec![Mount::volume(data())];
            views.volumes.insert(data(), node(1));
            let (views, watched) = watch::channel(Arc::new(views));

            let (commands, mut requests) = mpsc::channel::<CommandRequest>(1);
            let (count, held) = watch::channel(0);
            tokio::spawn(async move {
                while let Some(CommandRequest { command: Command::HoldVolumes(names), answer }) = requests.recv().await
                {
                    count.send_replace(names.len());
                    let _ = answer.send(Ok(Applied {
                        receipt: Receipt::Done,
                        copies: 0,
                        others_up: 0,
                        others: 0,
                        standing: Default::default(),
                        keeps_destroyed: false,
                    }));
                }
            });

            let top = tempfile::tempdir().unwrap();
            let volumes = Arc::new(Volumes::open(top.path().to_owned()).unwrap());
            Self { volumes, holds: Holds::new(node(1), watched, commands), views, held, _top: top }
        }

        fn request(&self) -> Session {
            open(Arc::clone(&self.volumes), Some(self.holds.clone()), StorageRequest::Hold([data()].into()))
        }

        /// Holds the volume, lets the task exit, and waits for the acknowledgement.
        async fn hold(&mut self) -> Session {
            let mut session = self.request();
            self.held.wait_for(|count| *count == 1).await.unwrap();
            run_other_tasks().await;
            assert!(session.output.is_empty(), "the hold was acknowledged while a task was running");

            self.views.send_modify(|views| Arc::make_mut(views).tasks.to_mut().clear());
            assert_matches!(session.output.recv().await, Some(SessionOutput::Stdout(_)));
            session
        }
    }

    async fn run_other_tasks() {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn hold_is_exclusive_and_ends_with_its_session() {
        let mut source = Source::new();
        let session = source.hold().await;
        assert!(source.volumes.references.add("container", &data()).is_err());

        let refused = source.request().output.recv().await;
        assert_matches!(refused, Some(SessionOutput::Stderr(_)));
        assert_eq!(*source.held.borrow(), 1);

        drop(session);
        source.held.wait_for(|count| *count == 0).await.unwrap();
    }

    #[tokio::test]
    async fn committed_hold_waits_for_the_new_location() {
        let mut source = Source::new();
        let mut session = source.hold().await;
        session.input.send(SessionInput::Data(HoldMessage::Commit.bytes())).await.unwrap();
        assert_matches!(session.output.recv().await, Some(SessionOutput::Stdout(_)));

        drop(session);
        run_other_tasks().await;
        assert_eq!(*source.held.borrow(), 1);

        source.views.send_modify(|views| Arc::make_mut(views).volumes = [(data(), node(2))].into());
        source.held.wait_for(|count| *count == 0).await.unwrap();
    }
}
