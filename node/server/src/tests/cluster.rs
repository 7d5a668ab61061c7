//! A fake cluster with three nodes. Its state changes only through the commands that the API sends.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;
use shoal_api::status::TrafficTotals;
use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::Intent;
use shoal_cluster::intent::model::node::NodeIntent;
use shoal_cluster::intent::model::object::{DataKind, DataSpec, Object};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{Command, CommandError, NewObject, NodeId, Receipt, ServiceId, TaskId, Views};
use shoal_engine::driver::commands::{Applied, ApplyError, CommandRequest};
use shoal_engine::executor::health::HealthStates;
use shoal_engine::images::sources::{Found, PullError, Pulled, Sources};
use shoal_engine::monitoring::Monitoring;
use shoal_engine::monitoring::audit::AuditLog;
use shoal_engine::testing::cluster::{CLUSTER_ID, FAR_DIGEST, NOW_MS, new_service, node, views};
use shoal_engine::testing::tasks::{Scripted, line};
use shoal_engine::volumes::Volumes;
use shoal_images::progress::{Progress, Step};
use shoal_images::registry::{Login, Registries};
use shoal_images::{Digest, ImageStore, Reference};
use shoal_operations::cluster::{ClusterAccess, NodeInfo, Tokens};
use tokio::sync::{Notify, mpsc, watch};

use crate::state::ApiState;

/// The node under test, with its temporary data directory.
pub(super) struct TestCluster {
    pub(super) handle: ApiState,
    _images: tempfile::TempDir,
}

impl TestCluster {
    pub(super) fn new() -> Self {
        Self::with(views())
    }

    pub(super) fn with(views: Views) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let images = Arc::new(ImageStore::open(&directory.path().join("images")).unwrap());
        let (publish, views) = watch::channel(Arc::new(views));
        let (commands, requests) = mpsc::channel(8);
        tokio::spawn(run_commands(publish, requests));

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
            about: Arc::new(about()),
            task_router: Arc::new(|on| Arc::new(tasks(on))),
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

    fn find(&self, reference: Reference, _: Option<Login>) -> BoxFuture<'static, Result<Found, PullError>> {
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

async fn run_commands(publish: watch::Sender<Arc<Views>>, mut requests: mpsc::Receiver<CommandRequest>) {
    let mut intent = Intent::new(Actor { node: node(1), epoch: 1 }, HashSigner::manager());
    while let Some(CommandRequest { command, answer: response }) = requests.recv().await {
        let mut views = Views::clone(&publish.borrow());
        let result = apply(&mut views, &mut intent, command);
        publish.send_replace(Arc::new(views));
        let applied = |receipt| Applied {
            receipt,
            copies: 0,
            others_up: 0,
            others: 1,
            standing: Default::default(),
            keeps_destroyed: false,
        };
        let _ = response.send(result.map(applied).map_err(ApplyError::from));
    }
}

fn apply(views: &mut Views, intent: &mut Intent, command: Command) -> Result<Receipt, CommandError> {
    match command {
        Command::ByUser { command, .. } | Command::InDeployment { command, .. } => apply(views, intent, *command),
        Command::CreateService(spec) => create_service(views, spec),
        Command::ClaimVolume(name) => {
            let holder = *views.volumes.entry(name.clone()).or_insert(node(1));
            if holder == node(1) {
                Ok(Receipt::Done)
            } else {
                Err(CommandError::VolumeElsewhere { volume: name, node: holder })
            }
        }
        Command::PlaceVolume { name, node } => {
            views.volumes.insert(name, node);
            Ok(Receipt::Done)
        }
        Command::ReleaseVolume(name) => {
            views.volumes.remove(&name);
            Ok(Receipt::Done)
        }
        Command::UpdateNode { node, version, spec } => {
            let current = views.nodes.get(&node).map_or(0, |intent| intent.index);
            if current != version {
                return Err(out_of_sequence("node", &node, version));
            }
            let next = current + 1;
            views.nodes.insert(node, NodeIntent { node, version: next, index: next, removed: false, spec });
            Ok(Receipt::Done)
        }
        Command::RemoveNode { node, force: false } => Err(CommandError::NodeIsUp(node)),
        Command::RemoveNode { node, force: true } => {
            views.removed.insert(node, self::node(1));
            Ok(Receipt::Done)
        }
        Command::UpdateService { id, version, spec } | Command::DeployService { id, version, spec } => {
            update_service(views, id, version, spec)
        }
        Command::RollbackService { id, version: _, to } => roll_back_service(views, id, to),
        Command::RemoveService(id) => {
            views.services.retain(|service| service.id != id);
            Ok(Receipt::Done)
        }
        Command::CreateNetwork { .. }
        | Command::RemoveNetwork(_)
        | Command::CreateData { .. }
        | Command::LabelData { .. }
        | Command::RemoveData { .. } => {
            write_object(intent, command);
            views.networks = intent.networks().clone();
            views.secrets = intent.data(DataKind::Secret).clone();
            views.configs = intent.data(DataKind::Config).clone();
            views.encrypted = intent.encrypted().clone();
            Ok(Receipt::Done)
        }
        Command::UpdateSettings { verbatim, .. } => {
            views.settings.verbatim = verbatim;
            Ok(Receipt::Done)
        }
        Command::UpdateData { .. }
        | Command::RollbackStack(_)
        | Command::DestroyContents(_)
        | Command::Trust(_)
        | Command::Backup(_)
        | Command::Monitoring(_)
        | Command::Certificate(_)
        | Command::RunJob(_)
        | Command::PromoteCanary(_)
        | Command::JudgeCanary { .. }
        | Command::HoldFormat(_)
        | Command::HandOver
        | Command::TakeOver
        | Command::Salvage
        | Command::PlaceVolumes { .. }
        | Command::HoldVolumes(_)
        | Command::RecordVolumes(_)
        | Command::WriteShare { .. }
        | Command::TagImage(_)
        | Command::WritePluginVolume { .. }
        | Command::Move { .. }
        | Command::Relabel(_)
        | Command::Leave
        | Command::Retire
        | Command::Compare { .. } => Ok(Receipt::Done),
    }
}

fn create_service(views: &mut Views, spec: ServiceSpec) -> Result<Receipt, CommandError> {
    if views.services.iter().any(|service| service.spec.name == spec.name) {
        return Err(CommandError::NameTaken(spec.name));
    }
    let id = ServiceId([views.services.len() as u8 + 50; 16]);
    let mut services: Vec<_> = views.services.iter().cloned().chain([new_service(id, spec)]).collect();
    services.sort_by(|one, other| one.spec.name.cmp(&other.spec.name));
    views.services = services.into();
    Ok(Receipt::Service { id, version: 1 })
}

fn update_service(views: &mut Views, id: ServiceId, version: u64, spec: ServiceSpec) -> Result<Receipt, CommandError> {
    let service = views.services.iter_mut().find(|service| service.id == id);
    let service = service.ok_or(CommandError::NoSuchService(id))?;
    if service.index != version {
        return Err(out_of_sequence("service", &service.spec.name, version));
    }

    service.version += 1;
    service.index += 1;
    service.spec = spec;
    Ok(Receipt::Service { id, version: service.version })
}

fn out_of_sequence(what: &'static str, name: &dyn std::fmt::Display, named: u64) -> CommandError {
    CommandError::OutOfSequence { what, name: name.to_string(), named }
}

fn roll_back_service(views: &mut Views, id: ServiceId, to: Option<u64>) -> Result<Receipt, CommandError> {
    let service = views.services.iter_mut().find(|service| service.id == id);
    let service = service.ok_or(CommandError::NoSuchService(id))?;
    let kept = service.history.iter().find(|kept| to.is_none_or(|to| kept.version == to));
    let name = || service.spec.name.clone();
    let spec = kept.ok_or_else(|| CommandError::NotKept { name: name(), version: to })?.spec.clone();
    service.version += 1;
    service.spec = spec;
    Ok(Receipt::Service { id, version: service.version })
}

/// Applies a network, secret or config command to the intent without validating it.
fn write_object(intent: &mut Intent, command: Command) {
    fn object<T>(NewObject { id, name, labels }: NewObject, spec: T) -> Object<T> {
        let author = node(1);
        Object { id, name, version: 1, index: 0, created_ms: NOW_MS, updated_ms: NOW_MS, author, labels, spec }
    }

    match command {
        Command::CreateNetwork { new, spec } => {
            intent.write_network(NOW_MS, &object(new, spec));
        }
        Command::RemoveNetwork(id) => {
            let found = intent.networks().values().find(|network| network.id == id).map(|network| network.name.clone());
            intent.remove_network(NOW_MS, &found.unwrap());
        }
        Command::CreateData { kind, new, plain, is_template } => {
            let bytes = plain.0.len() as u32;
            intent.write_parts(NOW_MS, new.id, &plain.0);
            intent.write_data(NOW_MS, kind, &object(new, DataSpec { bytes, is_template }));
        }
        Command::LabelData { kind, id, version: _, labels } => {
            let current = intent.data(kind).values().find(|data| data.id == id).unwrap().clone();
            intent.write_data(NOW_MS, kind, &Object { version: current.version + 1, labels, ..current });
        }
        Command::RemoveData { kind, id } => {
            let found = intent.data(kind).values().find(|data| data.id == id).map(|data| data.name.clone());
            intent.remove_data(NOW_MS, kind, &found.unwrap());
        }
        other => panic!("not an object command: {other:?}"),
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
        tokens: Tokens { manager: Some("SHOAL-1-secret".to_owned()), worker: None },
        vault: HashSigner::manager(),
        throttled: Box::new(Vec::new),
        traffic: Box::new(|| TrafficTotals { sent_bytes: 1, received_bytes: 2 }),
        tunnels: Box::new(Default::default),
    }
}
