//! The node whose API is tested. Tests that only read use hand-made views, and tests that write use real cores.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use shoal_api::status::TrafficTotals;
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Command, NodeId, TaskId, TrustCommand, Views};
use shoal_engine::driver::commands::{ApplyError, CommandRequest, CopyRequest};
use shoal_engine::executor::health::HealthStates;
use shoal_engine::images::sources::{Found, Lookup, PullError, Pulled, Sources};
use shoal_engine::monitoring::Monitoring;
use shoal_engine::monitoring::audit::AuditLog;
use shoal_engine::tasks::TaskRouter;
use shoal_engine::testing::cluster::{CLUSTER_ID, FAR_DIGEST, NOW_MS, node, views};
use shoal_engine::testing::tasks::{Scripted, line};
use shoal_engine::volumes::Volumes;
use shoal_images::progress::{Progress, Step};
use shoal_images::registry::{Login, Registries};
use shoal_images::{Digest, ImageStore, Reference};
use shoal_operations::cluster::{ClusterAccess, NodeInfo};
use tokio::sync::{Notify, mpsc, watch};

use super::cores::Cores;
use crate::state::ApiState;

/// The node under test, with its temporary data directory.
pub(super) struct TestCluster {
    pub(super) handle: ApiState,
    _images: tempfile::TempDir,
}

impl TestCluster {
    /// Returns a node with the default hand-made views. It accepts no commands.
    pub(super) fn new() -> Self {
        Self::with(views())
    }

    /// Returns a node with fixed views. It accepts no commands.
    pub(super) fn with(views: Views) -> Self {
        let (publish, views) = watch::channel(Arc::new(views));
        let (commands, requests) = mpsc::channel(8);
        tokio::spawn(refuse_commands(publish, requests));
        Self::open(views, commands, mpsc::channel(1).0, Arc::new(|on| Arc::new(tasks(on))))
    }

    /// Returns a node of the cluster that [`Cores::new`] creates.
    pub(super) fn running() -> Self {
        Self::with_cores(Cores::new())
    }

    pub(super) fn with_cores(mut cores: Cores) -> Self {
        let (publish, views) = watch::channel(cores.views());
        let (commands, requests) = mpsc::channel(8);
        let (copy_sender, copy_requests) = mpsc::channel(1);
        tokio::spawn(run_commands(cores, publish, requests, copy_requests));

        let reported = views.clone();
        Self::open(views, commands, copy_sender, Arc::new(move |on| Arc::new(reported_tasks(&reported.borrow(), on))))
    }

    fn open(
        views: watch::Receiver<Arc<Views>>,
        commands: mpsc::Sender<CommandRequest>,
        copy_requests: mpsc::Sender<CopyRequest>,
        task_router: TaskRouter,
    ) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let images = Arc::new(ImageStore::open(&directory.path().join("images")).unwrap());
        let sources = Arc::new(FakeSources(Arc::clone(&images)));
        let volumes = Arc::new(Volumes::open(directory.path().join("volumes")).unwrap());
        let shim = shoal_containers::ShimCommand { exe: "/bin/false".into(), runtime: None };
        let runtime = shoal_containers::Runtime::open(directory.path().join("runtime"), shim);
        let parts = shoal_engine::standalone::Parts {
            directory: directory.path().join("standalone"),
            runtime: futures::executor::block_on(runtime).unwrap(),
            images: Arc::clone(&images),
            volumes: Arc::clone(&volumes),
            events: Arc::default(),
            socket: directory.path().join("socket"),
            limits_where_possible: false,
            cdi: Default::default(),
        };
        let cluster = ClusterAccess {
            views,
            commands,
            copy_requests,
            preview: None,
            about: Arc::new(about()),
            task_router,
            membership: crate::MembershipState::Member(mpsc::channel(1).0),
        };
        let handle = ApiState {
            cluster,
            view_refresh: shoal_engine::driver::view_throttle::ViewThrottle::default().view_refresh(),
            volumes,
            health: Arc::new(HealthStates::open(directory.path().join("health")).unwrap()),
            images,
            images_changed: Arc::new(Notify::new()),
            sources,
            task_settings: Arc::default(),
            execs: Arc::default(),
            events: Arc::clone(&parts.events),
            standalone: shoal_engine::standalone::Standalone::open(parts).unwrap(),
            copies: Arc::default(),
            https: Default::default(),
            ports: Arc::default(),
            monitoring: Arc::new(Monitoring { audit: Arc::new(AuditLog::open(directory.path())), member: None }),
        };

        Self { handle, _images: directory }
    }
}

/// Adds a manager's join token to hand-made views.
pub(super) fn with_join_token(views: Views) -> Views {
    let mut cores = Cores::new();
    cores.apply(Command::Trust(TrustCommand::RotateToken { manager: true })).unwrap();

    let real = cores.views();
    Views { trust: Arc::clone(&real.trust), encrypted: real.encrypted.clone(), ..views }
}

/// Returns scripted task responses for a node. The third node is down.
fn tasks(on: NodeId) -> Scripted {
    let logs = match on.0[0] {
        1 => vec![
            (TaskId([1; 16]), vec![line(1, "stdout", "one\n")]),
            (TaskId([2; 16]), vec![line(2, "stdout", "two\n"), line(4, "stderr", "four\n")]),
        ],
        2 => vec![(TaskId([3; 16]), vec![line(3, "stdout", "three\n")])],
        _ => panic!("the API sent a request to a node that is down"),
    };

    Scripted { logs: logs.into_iter().collect(), refusal: None }
}

/// Returns scripted responses for the tasks that a node has reported. Their logs are empty.
fn reported_tasks(views: &Views, on: NodeId) -> Scripted {
    let own = views.tasks.iter().filter(|task| task.node == on);
    Scripted { logs: own.map(|task| (task.report.id, Vec::new())).collect(), refusal: None }
}

/// Fake image sources. They have the image `far:1`, and `docker.io` accepts one password. Resolving a local image
/// returns a warning that it may be out of date.
struct FakeSources(Arc<ImageStore>);

fn far(reference: &Reference) -> Result<Digest, PullError> {
    match reference.to_string().as_str() {
        "far:1" => Ok(FAR_DIGEST.parse().unwrap()),
        "secret:1" => Err(PullError::Denied("log in with `shoal login`".to_owned())),
        _ => Err(PullError::NotFound("registry docker.io has no image".to_owned())),
    }
}

impl Sources for FakeSources {
    fn architecture(&self, _: Reference, _: Option<Login>) -> BoxFuture<'static, Result<Option<&'static str>, String>> {
        Box::pin(async { Ok(None) })
    }

    fn copy(&self, digest: shoal_images::Digest) -> BoxFuture<'static, Result<(), PullError>> {
        Box::pin(async move { Err(PullError::NotFound(digest.to_string())) })
    }

    fn registries(&self) -> Registries {
        Registries::new(Default::default()).unwrap()
    }

    fn fetch_own(&self, _: Reference) -> BoxFuture<'static, Result<(), PullError>> {
        Box::pin(async { Ok(()) })
    }

    fn find(&self, reference: Reference, _: Option<Login>, _: Lookup) -> BoxFuture<'static, Result<Found, PullError>> {
        let found = match self.0.resolve(&reference.to_string()) {
            Some(here) => Ok((here, Some("may be older".to_owned()))),
            None => far(&reference).map(|digest| (digest, None)),
        };
        Box::pin(std::future::ready(found))
    }

    fn pull(
        &self,
        reference: Reference,
        _: Option<Login>,
        progress: Arc<Progress>,
    ) -> BoxFuture<'static, Result<Pulled, PullError>> {
        let found = far(&reference);
        if let Ok(digest) = found {
            progress(Step::Wanted(digest));
            progress(Step::Downloading { digest, done_bytes: 5, total_bytes: 10 });
            progress(Step::Complete(digest));
        }
        Box::pin(std::future::ready(found.map(|digest| Pulled { digest, is_newer: true, warning: None })))
    }

    fn tags(&self, reference: Reference, _: Option<Login>) -> BoxFuture<'static, Result<Vec<String>, PullError>> {
        Box::pin(std::future::ready(far(&reference).map(|_| vec!["1".to_owned()])))
    }

    fn check_login(&self, registry: String, login: Login) -> BoxFuture<'static, Result<(), PullError>> {
        let is_right = (registry.as_str(), login.password.as_str()) == ("docker.io", "geheim");
        let response = if is_right { Ok(()) } else { Err(PullError::Denied("refused".to_owned())) };
        Box::pin(std::future::ready(response))
    }
}

async fn run_commands(
    mut cores: Cores,
    publish: watch::Sender<Arc<Views>>,
    mut requests: mpsc::Receiver<CommandRequest>,
    mut copy_requests: mpsc::Receiver<CopyRequest>,
) {
    loop {
        // Some handlers do not wait for the result.
        tokio::select! {
            Some(CommandRequest { command, answer }) = requests.recv() => {
                let result = cores.apply(command);
                publish.send_replace(cores.views());
                let _ = answer.send(result.map_err(ApplyError::from));
            }
            Some(answer) = copy_requests.recv() => drop(answer.send(cores.preview())),
            else => return,
        }
    }
}

/// Fails every command. Handlers stop following the views when their sender is dropped, so this keeps it.
async fn refuse_commands(_publish: watch::Sender<Arc<Views>>, mut requests: mpsc::Receiver<CommandRequest>) {
    while let Some(request) = requests.recv().await {
        let error = match request.command {
            // A node without a driver still loads and tags images, and only leaves out the record of the tag.
            Command::TagImage(_) => ApplyError::Stopping,
            _ => ApplyError::Store("the views of this test are fixed, use `TestCluster::running`".to_owned()),
        };
        // Some handlers do not wait for the result.
        let _ = request.answer.send(Err(error));
    }
}

fn about() -> NodeInfo {
    NodeInfo {
        founded_ms: 0,
        misspelt_variables: Vec::new(),
        id: node(1),
        name: Name::new("node-a").unwrap(),
        shoal: CLUSTER_ID,
        first_root: Vec::new(),
        data_dir: PathBuf::from("/var/lib/shoal"),
        advertised: "192.0.2.1:7946".to_owned(),
        dns: vec!["127.0.0.1:7953".to_owned()],
        started_ms: NOW_MS,
        vault: HashSigner::manager(),
        stalled_disks: Default::default(),
        throttled: Box::new(Vec::new),
        traffic: Box::new(|| TrafficTotals { sent_bytes: 1, received_bytes: 2 }),
        tunnels: Box::new(Default::default),
    }
}
