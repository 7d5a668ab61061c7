//! Checks all encodings byte for byte against `golden.txt`. Changing an encoding breaks every running cluster.
//!
//! A release appends new fields after the existing fields and adds a line to `golden.txt` (see `CONTRIBUTING.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::net::{Ipv4Addr, Ipv6Addr};

use shoal_cluster::address::Addresses;
use shoal_cluster::clock::Stamp;
use shoal_cluster::crdt::{Actor, Context, Dot, Version};
use shoal_cluster::gossip::digest::{Digest, NodePrefix, Request};
use shoal_cluster::gossip::message::{
    ActorKnown, BucketHashes, Buckets, Cursor, Delta, Gone, Known, Message, Push, Ranges, Repair, RepairAsk, Span,
    StateHashes, Summary,
};
use shoal_cluster::id::{RolloutDirection, RolloutId};
use shoal_cluster::intent::Entry;
use shoal_cluster::intent::key::Key;
use shoal_cluster::intent::model::backups::{
    BackupFailure, BackupMark, BackupResult, BackupSchedule, BackupSpec, BackupSuccess, BackupTarget, Findings,
    Retention,
};
use shoal_cluster::intent::model::canary::{Comparison, Phase, Sample};
use shoal_cluster::intent::model::constraint::{Constraint, Spread};
use shoal_cluster::intent::model::contents::{ContentRef, ContentState, ContentVersion, Pin};
use shoal_cluster::intent::model::deployment::{Deployed, Position, Replaced, Undo};
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::image_tag::ImageTag;
use shoal_cluster::intent::model::job::{Completions, SlotSet};
use shoal_cluster::intent::model::node::{Availability, NodeIntent, NodeSpec};
use shoal_cluster::intent::model::object::{DataKind, DataSpec, NetworkSpec, Object, ObjectName, Part};
use shoal_cluster::intent::model::removed::RemovedObject;
use shoal_cluster::intent::model::runs::{Outcome, Run, Runs, Scheduled};
use shoal_cluster::intent::model::service::changes;
use shoal_cluster::intent::model::service::container::{
    ExtraHost, Log, Mount, MountSource, Ulimit, VolumeName, VolumeOptions,
};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::intent::model::service::network::{Attachment, Endpoint, EndpointMode, Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::restrictions::Attachments;
use shoal_cluster::intent::model::service::volume_template::{Part as NamePart, VolumeTemplate};
use shoal_cluster::intent::model::service::{ImageRef, PlacementSpec, Reserved, Service, ServiceSpec, TaskSpec};
use shoal_cluster::intent::model::stored::StoredService;
use shoal_cluster::intent::model::update::{
    Authority, Basis, FailureAction, Rollout, Ruling, UpdateConfig, UpdateOrder, Verdict,
};
use shoal_cluster::intent::model::verbatim::{Settings, Verbatim};
use shoal_cluster::intent::model::volume;
use shoal_cluster::intent::range::Range;
use shoal_cluster::intent::trust::credentials::{Certificate, Item as Shared, Root, Shown, Token};
use shoal_cluster::intent::trust::keyring::{Content, Handed, Purpose, Wrapped};
use shoal_cluster::intent::trust::role_log::{RoleChange, Signatory};
use shoal_cluster::membership::MembershipMessage;
use shoal_cluster::membership::member::{Member, MemberState, NodeMeta, Role};
use shoal_cluster::membership::message::{Body, Update};
use shoal_cluster::name::Name;
use shoal_cluster::record::Record;
use shoal_cluster::reports::attempts::{Attempts, AttemptsKey, Next};
use shoal_cluster::reports::condition::NodeCondition;
use shoal_cluster::reports::item::{Failures, Item};
use shoal_cluster::reports::listening::{Families, Listener, Listeners};
use shoal_cluster::reports::standing::{Failover, Standing};
use shoal_cluster::reports::symptoms::Symptom;
use shoal_cluster::reports::task::{TaskReport, TaskState};
use shoal_cluster::reports::usage::Usage;
use shoal_cluster::reports::{Head, ReportRange};
use shoal_cluster::signer::AuthorProof;
use shoal_cluster::wire::extension;
use shoal_cluster::{NodeId, ObjectId, ServiceId, TaskId, wire};

fn hex(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        write!(text, "{byte:02x}").unwrap();
    }
    text
}

fn object<T>(name: &str, spec: T) -> Object<T> {
    Object {
        id: ObjectId([0x44; 16]),
        name: ObjectName::new(name).unwrap(),
        version: 2,
        index: 0,
        created_ms: 1_700_000_000_000,
        updated_ms: 1_700_000_000_001,
        author: NodeId([0x11; 32]),
        labels: BTreeMap::from([("k".into(), "v".into())]),
        spec,
    }
}

fn part() -> (Key, Part) {
    let id = ObjectId([0x44; 16]);
    (Key::part(&id, 8), Part { id, number: 8, count: 9, encrypted: vec![0x55; 3] })
}

fn actor() -> Actor {
    Actor { node: NodeId([0x11; 32]), epoch: 300 }
}

fn service() -> Service {
    let mut task =
        TaskSpec::new(ImageRef { reference: "web:1".into(), digest: Some(format!("sha256:{}", "ab".repeat(32))) });
    task.args = vec!["-v".into()];
    task.env = vec!["A=1".into()];
    let source = MountSource::Volume { name: VolumeName::new("data").ok(), no_copy: true, labels: BTreeMap::new() };
    task.container.mounts = vec![Mount { target: "/data".into(), read_only: false, source }];
    task.container.hosts = vec![ExtraHost { address: [10, 9, 8, 7].into(), names: vec!["db".into()] }];
    task.container.ulimits = vec![Ulimit { name: "nofile".into(), soft: 1024, hard: -1 }];
    let id = ObjectId([0x44; 16]);
    let name = ObjectName::new("key").unwrap();
    let target = "/k".into();
    task.container.files = vec![FileMount { kind: DataKind::Config, id, name, target, uid: 7, gid: 8, mode: 0o400 }];
    task.container.log = Some(Log { file_bytes_max: Some(1 << 20), files_max: None });
    task.health = Some(HealthCheck::new(HealthTest::Http { port: 8080, path: "/".into() }));

    let mut spec = ServiceSpec::new(Name::new("Web").unwrap(), 3, task);
    spec.labels = BTreeMap::from([("k".into(), "v".into())]);
    spec.reserved = Reserved { nano_cpus: 500_000_000, memory_bytes: 1 << 20 };
    spec.placement = PlacementSpec {
        constraints: vec![Constraint::parse("node.labels.disk==ssd").unwrap()],
        spread: vec![Spread::parse("node.labels.zone").unwrap()],
        replicas_per_node_max: 2,
        platforms: vec![("linux".into(), "amd64".into())],
    };

    let network = ObjectName::new("back").unwrap();
    let aliases = vec![Name::new("db").unwrap()];
    spec.networks = vec![Attachment::new(network, aliases)];
    let ports = vec![Port {
        name: "http".into(),
        protocol: Protocol::Udp,
        target: 80,
        published: 8080,
        mode: PublishMode::Host,
    }];
    spec.endpoint = Endpoint { mode: EndpointMode::DnsRr, ports };
    spec.update = UpdateConfig {
        parallelism: 2,
        delay_ms: 1_000,
        monitor_ms: 300,
        failure_action: FailureAction::Rollback,
        failure_ratio_max_ppm: 250_000,
        order: UpdateOrder::StartFirst,
    };

    spec.into_service()
}

/// Fields added after format 1 are encoded after all other fields. This also applies to specs in the history.
fn service_of_format_2() -> Service {
    let mut service = service();
    let options = VolumeOptions { kind: "nfs".into(), device: ":/films".into(), options: "ro".into() };
    let options = BTreeMap::from([(VolumeName::new("data").unwrap(), options)]);
    service.spec.task.container.volume_options = options.clone();
    service.history[0].spec.task.container.volume_options = options;
    service
}

/// Returns a service with a port that an update added.
fn service_of_format_3() -> Service {
    Service { ports_ms: BTreeMap::from([((Protocol::Udp, 8080), 1_700_000_000_001)]), ..service() }
}

fn service_of_format_4() -> Service {
    Service { spec: ServiceSpec { verbatim: verbatim(), ..service().spec }, ..service() }
}

fn verbatim() -> Verbatim {
    [("Name".into(), "1".into())].into()
}

fn stored(service: &Service) -> StoredService {
    service.into()
}

trait IntoService {
    fn into_service(self) -> Service;
}

impl IntoService for ServiceSpec {
    fn into_service(self) -> Service {
        let id = ServiceId([0x22; 16]);
        Service {
            id,
            version: 2,
            index: 0,
            revision: 1,
            created_ms: 1_700_000_000_000,
            updated_ms: 1_700_000_000_001,
            author: NodeId([0x11; 32]),
            rollout: Some(Rollout { id: RolloutId(7), started_ms: 1_700_000_000_001, backward: true }),
            history: vec![Kept {
                version: 1,
                revision: 9,
                author: NodeId([0x12; 32]),
                written_ms: 1_700_000_000_000,
                ended: Ended::Completed,
                spec: ServiceSpec::new(Name::new("Web").unwrap(), 1, self.task.clone()),
            }],
            ports_ms: BTreeMap::new(),
            contents: BTreeMap::new(),
            scheduled: None,
            users: Default::default(),
            https_ms: Default::default(),
            reserved_before: None,
            kept_secrets: Default::default(),
            keeps_restrictions: None,
            changes: Default::default(),
            spec: self,
        }
    }
}

fn entry() -> Entry {
    let other = Actor { node: NodeId([0x10; 32]), epoch: 1 };
    Entry {
        key: Key { kind: 1, name: "web".into() },
        version: Version {
            dot: Dot::new(actor(), 7),
            context: [(other, 3), (actor(), 6)].into_iter().collect::<Context>(),
            stamp: Stamp { wall_ms: 1_700_000_000_000, logical: 1 },
            value: Some(vec![0xaa, 0xbb]),
            proof: AuthorProof::Managers([0x44; 64].into()),
        },
    }
}

/// The entry that raises the format has its own record kind, which the first release rejects.
fn raised() -> Entry {
    Entry { key: Key::format_raised(), ..entry() }
}

fn tombstone() -> Entry {
    let mut entry = entry();
    entry.version.value = None;
    entry.version.context = Context::default();
    entry
}

fn task() -> TaskReport {
    TaskReport {
        id: TaskId([0x33; 16]),
        service: ServiceId([0x22; 16]),
        slot: 2,
        revision: 1,
        addresses: Addresses { v4: Some(Ipv4Addr::new(10, 64, 3, 2)), v6: Ipv6Addr::LOCALHOST },
        state: TaskState::Failed,
        stable: Some(RolloutDirection(7)),
        proven: None,
        held: false,
        since_ms: 1_700_000_000_000,
        error: "exit".into(),
        exit_code: Some(-1),
        origin: None,
        reported_end: None,
        is_stand_in: false,
        stop_reason: None,
    }
}

fn attempts() -> (AttemptsKey, Attempts) {
    let since_ms = 1_700_000_000_000;
    let counted_ms = vec![250, 70_000];
    let past = Attempts { ended: 9, next: Next::GivenUp, in_a_row: 3, since_ms, counted_ms, version: 2 };
    ((ServiceId([0x22; 16]), 2, 1), past)
}

fn report() -> ReportRange {
    let node = NodeId([0x11; 32]);
    let failures = Item {
        seq: 10,
        kind: 3,
        key: wire::encode(&(ServiceId([0x22; 16]), RolloutDirection(7))),
        value: Some(wire::encode(&Failures { slots: BTreeSet::from([2, 300]), task: TaskId([0x33; 16]) })),
    };
    let attempts =
        Item { seq: 11, kind: 4, key: wire::encode(&attempts().0), value: Some(wire::encode(&attempts().1)) };
    let usage = BTreeMap::from([(TaskId([0x33; 16]), Usage { millicpus: 1_500, memory_mib: 64 })]);
    let usage = Item { seq: 12, kind: 5, key: Vec::new(), value: Some(wire::encode(&usage)) };
    let gone = Item { seq: 9, kind: 2, key: wire::encode(&"sha256:ab"), value: None };

    ReportRange {
        node,
        after: 7,
        upto: Head { epoch: 300, edition: 1, seq: 12 },
        items: vec![Item::task(8, task()), gone, failures, attempts, usage],
        complete: true,
        signature: Vec::new(),
    }
}

fn member() -> Member {
    let address = (Ipv4Addr::new(192, 0, 2, 1), 7946).into();
    let meta = NodeMeta {
        proof: Some([0x55; 64].into()),
        wire_version: 1,
        plan_version: 1,
        counts: true,
        epoch: 3,
        software: "0.1.0".into(),
        os: "linux".into(),
        architecture: "amd64".into(),
        nano_cpus: 2_000_000_000,
        memory_bytes: 1 << 32,
        ..NodeMeta::new(Name::new("node-1").unwrap(), address, Role::Manager)
    };
    Member { id: NodeId([0x11; 32]), incarnation: 4, state: MemberState::Suspect, meta: meta.into() }
}

fn node_intent() -> NodeIntent {
    let labels = BTreeMap::from([("zone".into(), "a".into())]);
    NodeIntent {
        node: NodeId([0x11; 32]),
        version: 2,
        index: 0,
        removed: false,
        spec: NodeSpec { availability: Availability::Drain, labels },
    }
}

fn completions() -> (Key, Completions) {
    let service = ServiceId([0x22; 16]);
    let node = NodeId([0x11; 32]);
    let mut slots = SlotSet::default();
    slots.insert(3);
    slots.insert(300);
    (Key::completions(&service, &node), Completions { service, node, revision: 1, slots })
}

fn rejection() -> Phase {
    Phase::Rejected(Comparison { old: Sample { requests: 90, errors: 1 }, new: Sample { requests: 30, errors: 29 } })
}

fn ruling() -> Ruling {
    Ruling {
        service: ServiceId([0x22; 16]),
        rollout: RolloutId(7),
        verdict: Verdict::RolledBack,
        task: Some(TaskId([0x33; 16])),
        canary: Default::default(),
        basis: None,
        is_unproven: false,
        has_worked_early: false,
    }
}

fn vectors() -> Vec<(&'static str, Vec<u8>)> {
    [
        messages(),
        records_and_values(),
        format_5_vectors(),
        listening_vectors(),
        image_tag_vectors(),
        schedule_vectors(),
        volume_template_vectors(),
        plugin_vectors(),
        runtime_option_vectors(),
        networking_vectors(),
        start_failure_vectors(),
        monitoring_vectors(),
        certificate_vectors(),
        stability_vectors(),
        recovery_vectors(),
        format_16_vectors(),
        version_vectors(),
        backup_vectors(),
        zone_vectors(),
        origin_vectors(),
        vec![("value unproven", extension::encode(&Ruling { is_unproven: true, ..ruling() }))],
        vec![("value worked early", extension::encode(&Ruling { has_worked_early: true, ..ruling() }))],
        deployment_vectors(),
        end_vectors(),
        tmpfs_owner_vectors(),
        data_vectors(),
        restriction_vectors(),
        stop_vectors(),
        release_vectors(),
    ]
    .concat()
}

fn release_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::release::{Release, ReleasePlan, Stage};

    let release = Release {
        stack: ObjectName::new("s").unwrap(),
        position: Position { sequence: 1, started_ms: 2, id: 3 },
        author: "a".to_owned(),
        plan: ReleasePlan {
            commit: "c".to_owned(),
            changes: vec!["x".to_owned()],
            awaited: [Name::new("m").unwrap()].into(),
        },
        stage: Stage::Failed,
        continues: true,
        revisions: [4].into(),
    };
    let stages = [Stage::Started, Stage::Written, Stage::Succeeded, Stage::Failed, Stage::Undone];
    vec![("value release", extension::encode(&release)), ("value release stages", wire::encode(&stages))]
}

fn restriction_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let restricted = Service {
        keeps_restrictions: Some(Attachments::KeepInternal([ObjectName::new("db").unwrap()].into())),
        ..service()
    };
    vec![(
        "value keeps restrictions",
        extension::encode(&stored(&restricted)).split_off(wire::encode(&stored(&restricted)).len()),
    )]
}

fn stop_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::reports::stop::StopReason::*;

    let task = TaskReport { stop_reason: Some(Updated), ..task() };
    let reasons = [
        ServiceRemoved,
        ScaledDown,
        Updated,
        JobReplaced,
        JobCompleted,
        Succeeded,
        Moved,
        WriterMoves,
        Unassigned,
        Duplicate,
        PredecessorReturned,
        NodeDrained,
        NodeShutdown,
        NodeUnsuitable,
        NodeFull,
        RoomNeeded,
        ResourcesNeeded,
        ResourceWithdrawn,
        AddressLost,
        VolumeLost,
        VolumeHeld,
        CutOff,
        Unhealthy,
        BeforeRestart,
    ];
    vec![
        ("value task stop reason", extension::encode(&task).split_off(wire::encode(&task).len())),
        ("value stop reasons", wire::encode(&reasons)),
    ]
}

fn messages() -> Vec<(&'static str, Vec<u8>)> {
    let hashes = StateHashes { intent: [1; 32], plan: [2; 32], known: [3; 32], writes: [4; 32] };
    let node = NodeId([0x11; 32]);
    let update = Update { member: member(), accuser: NodeId([0x12; 32]) };
    let known = Known {
        hashes,
        span: Span::ALL,
        buckets: Buckets { of: 4, numbers: vec![1, 3] },
        asks: true,
        actors: vec![ActorKnown { actor: actor(), upto: 7, ahead: BTreeSet::from([9, 300]) }],
        reports: vec![(node, Head { epoch: 300, edition: 1, seq: 9 })],
    };

    let range = Range { actor: actor(), after: 5, upto: 7, entries: vec![entry()], collected: 6 };
    let of = NodePrefix::of(&node);
    let head = Head { epoch: 300, edition: 1, seq: 9 };
    let given = Delta { intent: vec![range.clone()], reports: vec![report()] };
    let ranges = Ranges {
        span: Span::only(node),
        buckets: Buckets::default(),
        intent: vec![range],
        reports: vec![report()],
        more: false,
    };
    let push = Push { hops: 3, entries: vec![entry(), tombstone()], reports: vec![report()] };
    let cursor = Cursor { key: Key { kind: 2, name: "00007".into() }, versions: 1 };
    let ping = MembershipMessage { body: Body::Ping { number: 5 }, updates: vec![update] };

    vec![
        ("membership", Message::Membership(ping).encode()),
        ("summary", Message::Summary(Summary { hashes, asks: true }).encode()),
        ("known", Message::Known(known).encode()),
        ("ranges", Message::Ranges(ranges).encode()),
        ("push", Message::Push(push).encode()),
        ("repair ask", Message::RepairAsk(RepairAsk { from: Some(cursor.clone()) }).encode()),
        ("repair", Message::Repair(Repair { entries: vec![entry()], next: Some(cursor) }).encode()),
        ("stored", Message::Stored(ActorKnown { actor: actor(), upto: 7, ahead: BTreeSet::from([9]) }).encode()),
        ("sketch", Message::BucketHashes(BucketHashes { hashes: vec![1, 70_000] }).encode()),
        (
            "told",
            Message::IHave(vec![Digest::Writes { of, epoch: 300, upto: 7, beyond: 2 }, Digest::Report { of, head }])
                .encode(),
        ),
        (
            "wanted",
            Message::IWant(vec![
                Request::Writes { of, epoch: 300, upto: 5, ahead: BTreeSet::from([7]) },
                Request::Report { of, head },
            ])
            .encode(),
        ),
        ("given", Message::Delta(given).encode()),
        ("gone", Message::Gone(Gone { writes: vec![(entry().key, entry().version.dot)] }).encode()),
    ]
}

fn records_and_values() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("record start", Record::Start(300).encode()),
        ("record entry", Record::Entry(entry()).encode()),
        ("record vector", Record::Vector(vec![(actor(), 7)]).encode()),
        ("record collected", Record::Collected(vec![(actor(), 6)]).encode()),
        ("record gone", Record::Gone(vec![(entry().key, entry().version.dot)]).encode()),
        ("record absence", Record::Absence(true).encode()),
        ("record confirmed off", Record::ConfirmedOff([(NodeId([0x11; 32]), 3)].into()).encode()),
        ("record stopped slots", Record::StoppedSlots([(shoal_cluster::ServiceId([0x22; 16]), 3)].into()).encode()),
        ("record attempts", Record::Attempts(attempts().0, Some(attempts().1)).encode()),
        ("record member", Record::Member(member()).encode()),
        ("service", wire::encode(&stored(&service()))),
        ("node intent", wire::encode(&node_intent())),
        ("network", wire::encode(&object("back", NetworkSpec { attachable: true, ..NetworkSpec::default() }))),
        ("secret", wire::encode(&object("key", DataSpec { bytes: 500 * 1024, is_template: false }))),
        ("part", wire::encode(&part())),
        ("verdict", wire::encode(&ruling())),
        ("completions", wire::encode(&completions())),
        ("volume claim", wire::encode(&(Key::volume(&VolumeName::new("Data").unwrap()), NodeId([0x11; 32])))),
        ("block claim", wire::encode(&NodeId([0x11; 32]))),
        ("service of format 2", extension::encode(&stored(&service_of_format_2()))),
        ("format", wire::encode(&2_u16)),
        ("record raised", Record::Entry(raised()).encode()),
        ("service of format 3", extension::encode(&stored(&service_of_format_3()))),
        ("service of format 4", extension::encode(&stored(&service_of_format_4()))),
        (
            "network of format 4",
            extension::encode(&object("back", NetworkSpec { verbatim: verbatim(), ..Default::default() })),
        ),
        ("settings", extension::encode(&Settings { version: 2, index: 0, updated_ms: 300, verbatim: verbatim() })),
        ("troubles", wire::encode(&vec![NodeCondition { text: "full".into(), blocks: [ServiceId([7; 16])].into() }])),
        ("share", extension::encode(&VolumeOptions { kind: "nfs".into(), device: ":/a".into(), options: "ro".into() })),
    ]
}

fn format_5_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let node = NodeId([0x11; 32]);
    let id = ObjectId([0x55; 16]);
    let mark = ObjectId([0x66; 16]);
    let term = Signatory::ManagerTerm { node, term: 300 };
    let key = Wrapped { ring: id, encrypted: vec![0xaa, 0xbb] };

    let mut signed = entry();
    signed.version.proof = AuthorProof::Manager(300, [0x44; 64].into());
    let revoke =
        RoleChange::Revoke { of: term, for_good: true, acts: vec![id], pages: vec![mark], witnesses: Vec::new() };
    let root = Root { generation: 1, certificate: vec![0x30], key: key.clone(), earlier: vec![vec![0x31]] };
    let token = Token { manager: true, generation: 1, id, secret: Some(key.clone()), until_ms: Some(7), uses: Some(2) };
    let items = [Shared::Request, Shared::Unlock, Shared::DataKey].map(|item| item(key.clone()));
    let certificate =
        Certificate { node, root: id, manager: true, issued_ms: 7, until_ms: 300, token: Some(mark), leaf: vec![0x30] };
    let handed = |purpose, sealed| extension::encode(&Handed { node, purpose, sealed });

    vec![
        ("record of a seat", Record::Entry(signed).encode()),
        ("value revocation", extension::encode(&revoke)),
        ("value grant", extension::encode(&RoleChange::Grant { node, term: 300 })),
        ("value page", extension::encode(&RoleChange::Page(vec![mark]))),
        ("value close", extension::encode(&RoleChange::Close(vec![Signatory::Shared, term]))),
        ("value root", extension::encode(&Shared::Root(root))),
        ("value token", extension::encode(&Shared::Token(token))),
        ("value lifetime", extension::encode(&Shared::Lifetime(300))),
        ("value wrapped keys", wire::encode(&items)),
        ("value certificate", extension::encode(&certificate)),
        ("value shown", extension::encode(&Shown(id))),
        ("value ring", handed(Purpose::Ring(mark), Some(vec![0xaa]))),
        ("value key taken back", handed(Purpose::Content(mark), None)),
        (
            "value content",
            extension::encode(&Content { revision: 1, parts: mark, ring: id, was_shared: true, original: None }),
        ),
        ("value service of format 5", extension::encode(&stored(&Service { contents: [(id, 2)].into(), ..service() }))),
    ]
}

fn listening_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let listeners = Listeners::from_iter([
        Listener { protocol: Protocol::Udp, port: 53, families: Families::BOTH },
        Listener { protocol: Protocol::Tcp, port: 300, families: Families::V4 },
    ]);
    let addresses: Vec<std::net::IpAddr> = vec![[192, 0, 2, 1].into(), [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into()];

    vec![("listeners", wire::encode(&listeners)), ("host addresses", wire::encode(&addresses))]
}

fn image_tag_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let tag = ImageTag { reference: "web:1".into(), digest: "a".into(), in_registry: Some("b".into()) };
    vec![("value image tag", extension::encode(&tag))]
}

fn monitoring_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::access::{AccessRole, Grant, Scope};
    use shoal_cluster::intent::model::monitoring::{Delivery, Login, Receiver, SentAlert};

    let id = ObjectId([0x44; 16]);
    let url = shoal_cluster::intent::trust::keyring::Wrapped { ring: id, encrypted: vec![1] };
    let name = ObjectName::new("a").unwrap();
    let receiver = Receiver { id, name, format: "b".into(), host: "c".into(), url, delay_ms: 2 };
    let delivery = Delivery {
        receiver: id,
        failures: 2,
        in_a_row: 1,
        failed_on: NodeId([0x11; 32]),
        error: "a".into(),
        retry_after_ms: 0,
    };
    let login = Login { id, user: "a".into(), is_read_only: true, until_ms: 2, grant: None };
    let name = ObjectName::new("a").unwrap();
    let scope = Scope {
        stacks: [name.clone()].into(),
        images: ["b".into()].into(),
        domains: ["c".into()].into(),
        ports: [80].into(),
        may_build: true,
    };
    let grant = Grant {
        id,
        name,
        role: AccessRole::Deploy,
        scope,
        ssh_key: Some("d".into()),
        created_ms: 2,
        until_ms: Some(3),
    };
    let alert = SentAlert {
        receiver: id,
        kind: "a".into(),
        subject: "b".into(),
        summary: "c".into(),
        occurrence: 2,
        is_resolved: true,
        since_ms: 3,
        sent_ms: 4,
        effects: Default::default(),
    };
    let with_users = Service { users: [(2, "ada".into())].into(), ..service() };

    vec![
        ("value receiver", extension::encode(&receiver)),
        ("value delivery", extension::encode(&delivery)),
        ("value sent alert", extension::encode(&alert)),
        ("value alert effects", extension::encode(&SentAlert { effects: [7].into(), ..alert })),
        ("value login", extension::encode(&login)),
        ("value login of a grant", extension::encode(&Login { grant: Some(id), ..login })),
        ("value access grant", extension::encode(&grant)),
        (
            "value users of a service",
            extension::encode(&stored(&with_users)).split_off(wire::encode(&stored(&with_users)).len()),
        ),
    ]
}

fn schedule_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let scheduled = Some(Scheduled { since_ms: 300, runs: Runs::default() });
    let end = Some((Outcome::Succeeded, 9));
    let run = Run { revision: 1, order: 2, spec: 3, tick_ms: Some(4), started_ms: 5, missed: 6, skipped: 7, end };

    vec![
        ("value scheduled job", extension::encode(&stored(&Service { scheduled, ..service() }))),
        ("value runs", extension::encode(&Runs { handled_ms: 300, since_ms: 8, recent: vec![run] })),
    ]
}

fn volume_template_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let mut service = service();
    let template = VolumeTemplate { written: "{{.Service.Name}}".into(), parts: vec![NamePart::Text("data".into())] };
    service.spec.task.container.volume_templates.insert(VolumeName::new("data").unwrap(), template);
    let placeholders = vec![NamePart::Slot, NamePart::NodeId, NamePart::NodeHostname];

    vec![
        ("value service with a volume template", extension::encode(&stored(&service))),
        ("value volume placeholders", wire::encode(&placeholders)),
    ]
}

fn networking_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let mut service = service();
    let first = service.spec.endpoint.ports[0].clone();
    service.spec.endpoint.ports.extend((1..100).map(|number| Port { name: String::new(), published: number, ..first }));
    service.spec.networks[0].dotted_aliases = vec!["a.b".to_owned().try_into().unwrap()];

    let mut task = service.spec.task.clone();
    task.container.host_network = true;
    task.container.generic_resources.insert("gpu".into(), 2);

    vec![
        ("value service with a port range", extension::encode(&stored(&service))),
        ("value host network and resource fields", wire::encode(&extension::ExtensionFields::of(&task))),
    ]
}

fn plugin_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::service::driver::{Propagation, VolumeDriver};
    use shoal_cluster::intent::model::share::VolumeDefinition;
    use shoal_cluster::reports::plugins::{PluginState, PluginStates, Scope};

    let driver = VolumeDriver { name: "a".into(), options: [("k".into(), "v".into())].into() };
    let mut task = service().spec.task;
    task.container.volume_drivers.insert("/a".into(), driver.clone());
    task.container.propagation.insert("/b".into(), Propagation::RecursivelyShared);
    let plugins = [("a".into(), PluginState::Ready(Scope::Global)), ("b".into(), PluginState::Failing("x".into()))];

    vec![
        ("value driver fields", wire::encode(&extension::ExtensionFields::of(&task))),
        ("value plugin volume", extension::encode(&VolumeDefinition { driver: Some(driver), ..Default::default() })),
        ("value plugins", wire::encode(&PluginStates::from(plugins))),
    ]
}

fn runtime_option_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::service::runtime::{AppArmor, LogDriver};

    let mut service = service();
    let container = &mut service.spec.task.container;
    container.subpaths.insert("/a".into(), "b".into());
    container.oom_score_adj = -5;
    container.seccomp_profile = Some("{}".into());
    container.apparmor = Some(AppArmor::Profile("p".into()));
    container.log_driver = Some(LogDriver { name: "local".into(), options: [("k".into(), "v".into())].into() });
    container.templated_files.insert(shoal_cluster::ObjectId([0x55; 16]));

    vec![
        ("value service with runtime options", extension::encode(&stored(&service))),
        ("value apparmor modes", wire::encode(&(AppArmor::Default, AppArmor::Disabled))),
        ("value template", extension::encode(&object("key", DataSpec { bytes: 1, is_template: true }))),
    ]
}

fn tmpfs_owner_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let mut task = service().spec.task;
    task.container.tmpfs_owners.insert("/a".into(), (1, 2));
    vec![("value tmpfs owners", wire::encode(&extension::ExtensionFields::of(&task)))]
}

fn start_failure_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::reports::start_failures::{Cause, StartFailure};

    let failure =
        StartFailure { cause: Cause::Host, avoid: true, restoring: false, is_condition: true, error: "x".into() };
    vec![("value start failure", extension::encode(&failure))]
}

fn stability_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::reports::stability::Stability;

    vec![
        ("value stability", wire::encode(&[Stability::Stable, Stability::WantsShare])),
        ("value stability settled", wire::encode(&Stability::Settled)),
    ]
}

fn recovery_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::reports::recovery::{Snapshot, SnapshotKey, SnapshotTask};

    let task = SnapshotTask { slot: 2, state: TaskState::Running, since_ms: 9 };
    vec![
        ("value snapshot keys", wire::encode(&[SnapshotKey::End, SnapshotKey::Service(ServiceId([1; 16]))])),
        ("value snapshot", extension::encode(&Snapshot { recovery: 7, tasks: vec![task] })),
    ]
}

fn certificate_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::certificates::{
        AcmeAccount, AcmeSettings, Certificate, Challenge, History, OpenOrder, Order, OrderWrite, Source,
    };
    use shoal_cluster::intent::model::table::Row;

    let key = Wrapped { ring: ObjectId([1; 16]), encrypted: vec![2] };
    let settings = AcmeSettings {
        is_enabled: true,
        directory: "d".into(),
        email: Some("e".into()),
        trusted_pem: Some("t".into()),
        external_account: None,
    };
    let account = AcmeAccount { thumbprint: "t".into(), key: key.clone(), revocations: 3, registration: None };
    let order = Order {
        write: OrderWrite { sequence: 4, author: NodeId([5; 32]), at_ms: 6 },
        is_running: true,
        attempts: 7,
        turn: 8,
        next_ms: 9,
        retry_after_ms: 10,
        open: Some(OpenOrder {
            url: "u".into(),
            thumbprint: "t".into(),
            alpn_digest: Some([11; 32]),
            is_counted: true,
        }),
        key: Some(key),
        error: Some("e".into()),
        diagnosis: Some("g".into()),
        history: History { ordered_ms: vec![12], failed_ms: vec![13], issued_ms: vec![14], first_issued_ms: Some(15) },
        replaces: Some(ObjectId([23; 16])),
        ..Order::new("d", "h", Challenge::TlsAlpn)
    };

    let source = Source::Acme { host: "h".into(), directory: "d".into(), challenge: Challenge::Http, received_ms: 16 };
    let contents = ObjectId([17; 16]);
    let issued =
        Certificate { source, contents, names: vec!["h".into()], issuer: "i".into(), from_ms: 18, until_ms: 19 };
    let name = ObjectName::new("s").unwrap();
    let source = Source::Secret { name, parts: ObjectId([20; 16]), error: Some("e".into()) };
    let own = Certificate { source, ..issued.clone() };
    let routed = Service { https_ms: vec![21, 22], ..service() };

    vec![
        ("value acme settings", extension::encode(&settings)),
        ("value acme account", extension::encode(&account)),
        ("value acme order", extension::encode(&order)),
        ("value issued certificate", extension::encode(&issued)),
        ("value own certificate", extension::encode(&own)),
        ("keys of certificates", wire::encode(&[settings.key(), account.key(), order.key(), issued.key(), own.key()])),
        ("value https claims", extension::encode(&stored(&routed)).split_off(wire::encode(&stored(&routed)).len())),
    ]
}

fn backup_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let id = ObjectId([0x55; 16]);
    let name = ObjectName::new("a").unwrap();
    let credentials = shoal_cluster::intent::trust::keyring::Wrapped { ring: id, encrypted: vec![1] };
    let target = BackupTarget { name: name.clone(), location: "/b".into(), credentials };
    let spec = BackupSpec {
        target: name,
        volume: Some(VolumeName::new("data").unwrap()),
        cron: "@daily".into(),
        timezone: Some("UTC".into()),
        keep: Retention { last: 1, hourly: 2, daily: 3, weekly: 4, monthly: 5, yearly: 6 },
        pause_ms: Some(7),
        verify_ms: None,
        coverage: Default::default(),
    };
    let result = BackupResult {
        run: 1,
        requests: 2,
        started_ms: 3,
        ended_ms: Some(4),
        success: Some(BackupSuccess { snapshot: "c".into(), started_ms: 5, bytes: 6, paused_ms: 7 }),
        failure: Some(BackupFailure { error: "d".into(), in_a_row: 8 }),
        ..BackupResult::empty(id, NodeId([0x11; 32]))
    };
    let schedule = BackupSchedule { id, spec, since_ms: 8, requests: 9, known_slots: 0 };

    let mut extended = BackupSchedule { known_slots: 3, ..schedule.clone() };
    extended.spec.verify_ms = Some(4);
    let mut covering = schedule.clone();
    covering.spec.coverage.follows_cluster = true;
    covering.spec.coverage.excluded.insert(VolumeName::new("cache").unwrap());
    let with_digest = BackupResult { state_digest: Some([9; 16]), ..result.clone() };
    let with_findings = BackupResult {
        mark: Some(BackupMark { branch: "e".into(), number: 1, token: "f".into() }),
        skips_retry: true,
        findings: Findings {
            sequence: 2,
            branches: 3,
            checked_ms: Some(4),
            verified_ms: Some(5),
            error: Some("g".into()),
        },
        ..result.clone()
    };

    vec![
        ("value backup target", extension::encode(&target)),
        ("value backup schedule", extension::encode(&schedule)),
        ("value backup schedule with slots", extension::encode(&extended)),
        ("value backup schedule with coverage", extension::encode(&covering)),
        ("value backup result with a digest", extension::encode(&with_digest)),
        ("value backup result with findings", extension::encode(&with_findings)),
        ("value backup result", extension::encode(&result)),
    ]
}

fn deployment_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::deployment::{Deployed, Position, Replaced, Undo, Written};

    let after = crate::support::spec("web", 2);
    let undo = Undo {
        stack: shoal_cluster::intent::model::object::ObjectName::new("shop").unwrap(),
        position: Position { sequence: 1, started_ms: 2, id: 3 },
        written_ms: 4,
        change: Deployed::UpdatedService(Replaced::new(crate::support::spec("web", 1), Some(&after))),
        has_marks: true,
        anonymous_volume: None,
        after: Some(Written(after).into()),
    };
    vec![("value undo after", extension::encode(&undo).split_off(wire::encode(&undo).len()))]
}

fn origin_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::reports::origin::Origin;

    let origin = Origin { number: 2, created_ms: 3, unassigned_id: Some(TaskId([0x34; 16])) };
    let task = TaskReport { origin: Some(origin), ..task() };
    vec![("value task origin", extension::encode(&task).split_off(wire::encode(&task).len()))]
}

fn data_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::home::Home;
    use shoal_cluster::intent::model::home::HomeKind::{Read, Shared, Written};
    use shoal_cluster::intent::model::service::anonymous;
    use shoal_cluster::reports::host_paths::{PathKey, PathState, PathStates};
    use shoal_cluster::reports::waits::Wait;

    let db = Name::new("db").unwrap();
    let home =
        |slot, kind, path: &str| Home { service: db.clone(), slot, path: path.into(), kind, file_system: Some(7) };
    let written = Some(home(Some(1), Written, "/srv"));
    let claim = volume::Claim { node: NodeId([0x11; 32]), identity: None, is_tentative: false, home: written };
    let states = [PathState::Missing, PathState::Empty, PathState::Filled, PathState::Shared, PathState::Object];
    let states: PathStates = (1..).map(PathKey).zip(states).collect();
    let names = [
        home(Some(1), Written, "/srv/my.db").name(),
        home(Some(2), Read, "/srv").name(),
        home(None, Shared, "/srv").name(),
        anonymous::volume_name(&db, &ServiceId([0x22; 16]), 1, "/var/lib"),
        home(Some(1), Written, &"/long".repeat(40)).name(),
    ];

    vec![
        ("value home claim", extension::encode(&claim)),
        ("value home kinds", wire::encode(&[Written, Read, Shared])),
        ("value path states", wire::encode(&states)),
        ("value data waits", wire::encode(&[Wait::Turn, Wait::Home, Wait::SecondWriter])),
        ("value names of homes and anonymous volumes", names.each_ref().map(VolumeName::as_str).join(" ").into_bytes()),
    ]
}

fn end_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::reports::task::End::{Exited, Interrupted, NeverStarted, ServerStopped, Unhealthy};
    use shoal_cluster::reports::waits::{Wait, Waits};

    let task = TaskReport { reported_end: Some(Unhealthy), is_stand_in: true, ..task() };
    let waits = Waits::from([((task.service, 1), Wait::NoMajority), ((task.service, 2), Wait::Room)]);
    let flapping =
        shoal_cluster::reports::standing::Failover { flapping: [NodeId([0x11; 32])].into(), ..Default::default() };
    let shortages = {
        use shoal_cluster::reports::symptoms::Symptom;
        [Symptom::NodeFull(task.service), Symptom::MemoryPressure, Symptom::CpuPressure]
    };
    vec![
        ("value task end", extension::encode(&task).split_off(wire::encode(&task).len())),
        ("value ends", wire::encode(&[NeverStarted, Exited, ServerStopped, Unhealthy, Interrupted])),
        ("value waits", wire::encode(&waits)),
        ("value flapping", extension::encode(&flapping)),
        ("value shortages", wire::encode(&shortages)),
    ]
}

fn zone_vectors() -> Vec<(&'static str, Vec<u8>)> {
    use shoal_cluster::intent::model::certificates::zones::{DnsProvider, InternalRoot, TxtRecord, Zone, ZoneMethod};
    use shoal_cluster::intent::model::certificates::{
        AcmeAccount, AcmeSettings, Challenge, ExternalAccount, Order, Registration, SuggestedRenewal,
    };
    use shoal_cluster::intent::model::table::Row;

    let key = Wrapped { ring: ObjectId([1; 16]), encrypted: vec![2] };
    let secret = ObjectName::new("s").unwrap();
    let external_account = Some(ExternalAccount { key_id: "k".into(), secret: secret.clone() });
    let settings = AcmeSettings { directory: "d".into(), external_account, ..AcmeSettings::default() };
    let registration = Some(Registration {
        directory: "d".into(),
        trusted_pem: Some("t".into()),
        url: "u".into(),
        email: Some("e".into()),
        created_ms: 3,
    });
    let account = AcmeAccount { thumbprint: "t".into(), key: key.clone(), revocations: 4, registration };
    let order = Order { is_waiting: true, pauses_all: true, ..Order::new("d", "h", Challenge::Dns) };

    let provider = DnsProvider { name: "p".into(), secret, propagation_ms: 5, resolver: Some([6; 4].into()) };
    let zone = Zone { name: "z".into(), method: ZoneMethod::Dns(provider.clone()) };
    let record = TxtRecord {
        name: "n".into(),
        value: "v".into(),
        zone: "z".into(),
        provider,
        host: "h".into(),
        order_url: "u".into(),
        order_sequence: 7,
        directory: "d".into(),
        is_published: true,
        at_ms: 8,
    };
    let root = InternalRoot { certificate_pem: "c".into(), key, generation: 9, created_ms: 10, revocations: 11 };
    let renewal = SuggestedRenewal { host: "h".into(), contents: ObjectId([12; 16]), from_ms: 13, until_ms: 14 };

    vec![
        ("value external account", extension::encode(&settings)),
        ("value registered account", extension::encode(&account)),
        ("value waiting order", extension::encode(&order)),
        ("value dns zone", extension::encode(&zone)),
        ("value internal zone", extension::encode(&Zone { name: "z".into(), method: ZoneMethod::InternalCa })),
        ("value txt record", extension::encode(&record)),
        ("value internal root", extension::encode(&root)),
        ("value suggested renewal", extension::encode(&renewal)),
        ("value zone keys", wire::encode(&[account.key(), zone.key(), record.key(), root.key(), renewal.key()])),
    ]
}

fn version_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let content = ContentRef { id: ObjectId([1; 16]), number: 2, parts: ObjectId([3; 16]), ring: ObjectId([4; 16]) };
    let current =
        Content { revision: 5, parts: content.parts, ring: content.ring, was_shared: false, original: Some(content) };
    let name = ObjectName::new("shop").unwrap();
    let version = ContentVersion {
        content,
        kind: DataKind::Secret,
        name: name.clone(),
        written_ms: 6,
        state: ContentState::Destroyed,
        successor: Some(ObjectId([4; 16])),
    };

    let after = crate::support::spec("web", 1);
    let mut before = after.clone();
    before.task.container.pins.push(Pin { content, replaces_tasks: true });
    before.task.container.architecture = Some("arm64".into());
    let change = Deployed::UpdatedService(Replaced::new(before, Some(&after)));
    let undo = Undo {
        stack: name,
        position: Position { sequence: 7, started_ms: 8, id: 9 },
        written_ms: 10,
        change,
        has_marks: false,
        anonymous_volume: None,
        after: None,
    };

    vec![
        ("value original content", extension::encode(&current)),
        ("value content version", extension::encode(&version)),
        ("value undo", extension::encode(&undo)),
    ]
}

fn format_16_vectors() -> Vec<(&'static str, Vec<u8>)> {
    let node = NodeId([0x11; 32]);
    let identity = Some(volume::Identity { since_ms: 1, moves: 2 });
    let claim = volume::Claim { node, identity, is_tentative: true, home: None };

    let mut updated = service();
    let from = crate::support::spec("web", 0);
    let dot = Dot::new(Actor { node, epoch: 3 }, 4);
    let update = changes::Update { dot, wall_ms: 5, from: &from, to: &updated.spec, starts_rollout: true };
    updated.changes = updated.changes.after(&update);

    let of = Signatory::ManagerTerm { node, term: 300 };
    let revoke = RoleChange::Revoke { of, for_good: true, acts: Vec::new(), pages: Vec::new(), witnesses: vec![of] };
    let delivery = shoal_cluster::intent::model::monitoring::Delivery {
        receiver: ObjectId([0x44; 16]),
        failures: 2,
        in_a_row: 1,
        failed_on: node,
        error: "a".into(),
        retry_after_ms: 3,
    };
    let symptoms = [Symptom::PortsClosed, Symptom::OomKills(updated.id), Symptom::ContainerUnhealthy("a".into())];
    let failover = Failover { standing: Standing::LinkDown, waiting: [updated.id].into(), ..Failover::default() };
    let network = object("back", NetworkSpec { attachable: true, ..NetworkSpec::default() });
    let basis = Basis { authority: Authority::Operator, version: 7 };
    let rotated = Service { kept_secrets: [ObjectId([0x56; 16])].into(), ..service() };
    let raised = Service { reserved_before: Some(Default::default()), ..service() };

    vec![
        ("value canary hold", extension::encode(&Ruling { canary: Phase::Holding { since_ms: 7 }, ..ruling() })),
        ("value canary rejection", extension::encode(&Ruling { canary: rejection(), ..ruling() })),
        ("value witnesses", extension::encode(&revoke)),
        ("value keep", extension::encode(&RoleChange::Keep { of, writes: vec![ObjectId([0x55; 16])] })),
        ("value retry after", extension::encode(&delivery)),
        ("value symptoms", wire::encode(&symptoms)),
        ("value failover", extension::encode(&failover)),
        ("value wrong clock", extension::encode(&Failover { has_wrong_clock: true, ..Failover::default() })),
        ("value reserved before", extension::encode(&stored(&raised)).split_off(wire::encode(&stored(&raised)).len())),
        ("value volume identity", extension::encode(&claim)),
        ("value changes", extension::encode(&stored(&updated)).split_off(wire::encode(&stored(&updated)).len())),
        ("value removed network", extension::encode(&RemovedObject::Network(network))),
        ("value basis", extension::encode(&Ruling { basis: Some(basis), ..ruling() })),
        ("value kept secrets", extension::encode(&stored(&rotated)).split_off(wire::encode(&stored(&rotated)).len())),
    ]
}

#[test]
fn encodings_match_the_golden_file() {
    let golden = include_str!("../golden.txt");
    let current: String = vectors().iter().map(|(name, bytes)| format!("{name}: {}\n", hex(bytes))).collect();
    assert!(current == golden, "the encodings are now:\n{current}");
}

#[test]
fn encodings_round_trip() {
    for (name, bytes) in messages() {
        if let Ok(Some(message)) = Message::decode(&bytes).map_err(|error| (name, error))
            && !name.starts_with("record")
        {
            assert_eq!(message.encode(), bytes, "{name}");
        }
    }

    for (_, bytes) in messages().into_iter().filter(|(name, _)| name.starts_with("record")) {
        assert_eq!(Record::decode(&bytes).map(|record| record.encode()), Ok(bytes));
    }

    for service in [service(), service_of_format_2(), service_of_format_3(), service_of_format_4()] {
        assert_eq!(extension::decode(&extension::encode(&stored(&service))), Ok((stored(&service), None)));
    }
}
