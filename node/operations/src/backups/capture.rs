//! Makes one capture for all runs that have started together, and gives it one token.
//!
//! Each run opens its repository by itself, and then asks for the data. See `docs/internals/storage.md#captures`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use shoal_api::snapshot::PAUSE_DEFAULT;
use shoal_api::timestamp::now_ms;
use shoal_cluster::Views;
use shoal_cluster::intent::model::backups::{BackupMark, BackupSpec};
use shoal_cluster::intent::model::service::container::VolumeName;
use shoal_engine::tasks::Capture;
use shoal_engine::volumes::Marks;
use shoal_engine::volumes::snapshot::Subjects;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::repository::Contents;
use super::volume::Source;
use super::{BackupAccess, lineage, state};
use crate::volumes::transfer;

/// How long a capture waits for the other runs. A run whose storage is slower gets a capture of its own.
const GATHER_MAX: Duration = Duration::from_secs(30);

/// The right of one run to a capture. Dropping it tells the other runs not to wait.
#[derive(Clone)]
pub(super) struct Ticket(mpsc::UnboundedSender<Request>);

struct Request {
    spec: BackupSpec,
    /// `None` for the cluster's state.
    source: Option<Source>,
    /// The place of the backup in its repository.
    mark: BackupMark,
    reply: oneshot::Sender<anyhow::Result<Captured>>,
}

/// The part of a capture that one run uploads.
pub(super) struct Captured {
    pub(super) token: String,
    pub(super) contents: Contents,
    pub(super) paused_ms: u64,
    pub(super) source: Option<Source>,
}

impl Ticket {
    /// Serves the clones of this ticket. They must be either all for volumes or all for the cluster's state.
    pub(super) fn new(node: BackupAccess) -> Self {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(first) = receiver.recv().await {
                let deadline = Instant::now() + GATHER_MAX;
                let mut requests = vec![first];
                while let Ok(Some(request)) = timeout_at(deadline, receiver.recv()).await {
                    requests.push(request);
                }
                serve(&node, requests).await;
            }
        });
        Self(sender)
    }

    /// Waits for the capture. A volume has stored the mark when this returns.
    pub(super) async fn redeem(
        self,
        spec: BackupSpec,
        source: Option<Source>,
        mark: BackupMark,
    ) -> anyhow::Result<Captured> {
        let (reply, captured) = oneshot::channel();
        // If this fails, the reply is dropped too.
        let _ = self.0.send(Request { spec, source, mark, reply });
        drop(self);
        captured.await.context("the node is stopping")?
    }
}

/// A reply fails if its schedule was removed meanwhile.
async fn serve(node: &BackupAccess, mut requests: Vec<Request>) {
    requests.retain(|request| !request.reply.is_closed());
    let token = lineage::random_name();
    for request in &mut requests {
        request.mark.token.clone_from(&token);
    }

    if requests.iter().all(|request| request.source.is_none()) {
        return serve_state(node, requests).await;
    }

    let mut subjects = Subjects::default();
    let mut pause_max = Duration::ZERO;
    for Request { spec, source, .. } in &requests {
        pause_max = pause_max.max(pause_max_of(spec));
        match source {
            Some(Source { directory: Some(directory), .. }) => subjects.host_directories.push(directory.clone()),
            Some(_) | None => subjects.volumes.extend(spec.volume.clone()),
        }
    }
    let cluster = node.cluster();
    let own = (cluster.task_router)(cluster.about.id);

    let taken = tokio::select! {
        taken = Capture::take(&*own, subjects, pause_max) => taken,
        // Dropping the capture resumes its tasks.
        () = until_abandoned(&mut requests) => return,
    };
    match taken {
        Ok(capture) => serve_volumes(&capture, requests),
        Err(error) => {
            for request in requests {
                let _ = request.reply.send(Err(error.clone().into()));
            }
        }
    }
}

pub(super) fn pause_max_of(spec: &BackupSpec) -> Duration {
    spec.pause_ms.map_or(PAUSE_DEFAULT, Duration::from_millis)
}

/// Completes when no run waits for the capture any more.
async fn until_abandoned(requests: &mut [Request]) {
    for request in requests {
        request.reply.closed().await;
    }
}

fn serve_volumes(capture: &Arc<Capture>, requests: Vec<Request>) {
    // All marks are stored first, so that each manifest names the capture in every target.
    let mut marks: BTreeMap<VolumeName, Marks> = BTreeMap::new();
    let mut marked = Vec::new();
    for Request { source, mark, reply, .. } in requests {
        let mut source = source.expect("a capture of volumes has no request for the cluster's state");
        match source.store(&mark) {
            Ok(stored) => {
                marks.insert(source.name().clone(), stored);
                marked.push((source, mark.token, reply));
            }
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    for (source, token, reply) in marked {
        let contents = volume_contents(capture, &source, marks[source.name()].clone());
        let paused_ms = capture.paused_ms();
        let _ = reply.send(contents.map(|contents| Captured { token, contents, paused_ms, source: Some(source) }));
    }
}

fn volume_contents(capture: &Arc<Capture>, source: &Source, marks: Marks) -> anyhow::Result<Contents> {
    Ok(Contents {
        archive: transfer::output(Arc::clone(capture).archive(source.name())?).boxed(),
        manifest: serde_json::to_vec(&source.manifest(marks))?,
        omissions: Vec::new(),
    })
}

async fn serve_state(node: &BackupAccess, requests: Vec<Request>) {
    let views = node.cluster().views();
    let mut marks = marks_of_state(&views);
    marks.extend(requests.iter().map(|request| (request.spec.target.to_string(), request.mark.clone())));

    for Request { mark, reply, .. } in requests {
        let contents = state::capture(node, &views, marks.clone()).await;
        let token = mark.token;
        let _ = reply.send(contents.map(|contents| Captured { token, contents, paused_ms: 0, source: None }));
    }
}

/// Returns the last mark of the cluster's state in each target.
fn marks_of_state(views: &Views) -> Marks {
    let schedules = views.backups.schedules.iter().filter(|schedule| schedule.spec.volume.is_none());
    let marks = schedules.filter_map(|schedule| {
        let status = views.backup_status(schedule, now_ms());
        let marks = status.results().iter().filter_map(|result| Some((result.mark.as_ref()?, result.run)));
        let (last, _) = marks.max_by_key(|(mark, run)| (mark.number, *run))?;
        Some((schedule.spec.target.to_string(), last.clone()))
    });
    marks.collect()
}
