//! Tests the limits of a deploy key for the stack `shop`, beside the stack `shop_eu`.

use shoal_api::labels::{self, Place};
use shoal_cluster::intent::model::history::{Ended, Kept};
use shoal_cluster::intent::model::object::{DataKind, Network, NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::container::{Mount, MountSource, VolumeName};
use shoal_cluster::intent::model::service::network::{Attachment, Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::restrictions::Attachments;
use shoal_cluster::intent::model::service::volume_template::VolumeTemplate;
use shoal_cluster::intent::model::service::{ImageRef, ServiceSpec, TaskSpec};
use shoal_cluster::name::Name;
use shoal_cluster::signer::vault::Plain;
use shoal_cluster::{NewObject, ObjectId};
use shoal_engine::testing;

use super::*;
use crate::volumes::anonymous::tests::volume_of;

type Change = fn(&mut ServiceSpec);

const HARMLESS: &[Change] = &[
    |spec| spec.task.env.push("A=1".to_owned()),
    |spec| spec.task.container.capabilities_added.push("CAP_CHOWN".to_owned()),
    |spec| volume(spec, "shop_db_data"),
    |spec| slot_volumes(spec, "shop_db-"),
    |spec| label(spec, "shoal.https", "www.example.com:80"),
];
const FIXED: &[Change] = &[
    |spec| spec.task.container.oom_score_adj = -1,
    |spec| spec.task.container.generic_resources.extend([("gpu".to_owned(), 1)]),
    |spec| publish(spec, 8080),
    |spec| volume(spec, "shop_eu_db"),
    |spec| volume(spec, "shopping_db"),
    |spec| slot_volumes(spec, "shop_"),
    |spec| volume(spec, "shop_db.1.host.srv.db"),
    |spec| volume(spec, "shop_db.all.share.srv.db"),
    |spec| volume(spec, "shop_removed.1.k3v9x0qa.data"),
    |spec| slot_volumes(spec, "shop_db.1.k3v9x0qa.data"),
    |spec| label(spec, "shoal.https", "eu.example.com/api:80"),
    |spec| label(spec, "shoal.https", "*.example.com:80"),
    |spec| label(spec, "shoal.https", "badexample.com:80"),
    |spec| label(spec, "shoal.deploy-keys", "trusted"),
    |spec| label(spec, "Traefik.enable", "true"),
];
const HOST: &[Change] = &[
    |spec| mount(spec, MountSource::Bind("/srv".to_owned())),
    |spec| spec.task.container.host_network = true,
    |spec| spec.task.container.unfiltered = true,
    |spec| spec.task.container.capabilities_added.push("ALL".to_owned()),
    |spec| spec.task.labels.extend([("shoal.api".to_owned(), "read".to_owned())]),
    |spec| spec.task.labels.extend([("shoal.devices".to_owned(), "/dev/fuse".to_owned())]),
    |spec| spec.task.labels.extend([("shoal.devices".to_owned(), "gpu=all".to_owned())]),
    |spec| spec.task.labels.extend([("shoal.devices".to_owned(), "example.com/gpu=0".to_owned())]),
    |spec| spec.task.labels.extend([("shoal.privileged".to_owned(), "on".to_owned())]),
    |spec| spec.task.labels.extend([("shoal.pid".to_owned(), "host".to_owned())]),
    |spec| label(spec, "shoal.of-a-later-release", "on"),
];

fn label(spec: &mut ServiceSpec, key: &str, value: &str) {
    spec.labels.insert(key.to_owned(), value.to_owned());
}

fn mount(spec: &mut ServiceSpec, source: MountSource) {
    spec.task.container.mounts.push(Mount { target: "/data".to_owned(), read_only: false, source });
}

fn publish(spec: &mut ServiceSpec, published: u16) {
    let port = Port { name: String::new(), protocol: Protocol::Tcp, target: 80, published, mode: PublishMode::Ingress };
    spec.endpoint.ports.push(port);
}

fn volume(spec: &mut ServiceSpec, name: &str) {
    let name = Some(VolumeName::new(name).unwrap());
    mount(spec, MountSource::Volume { name, no_copy: false, labels: BTreeMap::new() });
}

fn slot_volumes(spec: &mut ServiceSpec, prefix: &str) {
    let template = VolumeTemplate::per_slot(prefix);
    let name = template.stand_in().unwrap();
    volume(spec, name.as_str());
    spec.task.container.volume_templates.insert(name, template);
}

fn spec(stack: &str, changes: &[Change]) -> ServiceSpec {
    let image = ImageRef { reference: format!("{stack}-web:1"), digest: Some(format!("digest of {stack}")) };
    let mut spec = ServiceSpec::new(Name::new(&format!("{stack}_web")).unwrap(), 1, TaskSpec::new(image));
    label(&mut spec, STACK_LABEL, stack);
    for change in changes {
        change(&mut spec);
    }
    spec
}

fn scope() -> Scope {
    let stacks = [ObjectName::new("shop").unwrap()].into();
    Scope { stacks, domains: ["*.example.com".to_owned()].into(), ..Scope::default() }
}

/// Returns the views after an administrator has made these changes to the key's service.
fn cluster(changes: &[Change]) -> Views {
    let mut views = testing::views();
    views.services[0].spec = spec("shop", changes);
    views.services[0].history.clear();
    views.services[1].spec = spec("shop_eu", &[|spec| label(spec, "shoal.https", "eu.example.com:80")]);
    views
}

fn allows(views: &Views, command: &Command) -> bool {
    Permissions::Deploy(Arc::new(scope())).check_command(views, command).is_ok()
}

fn may_update(before: &[Change], after: &[Change]) -> bool {
    let views = cluster(before);
    let service = &views.services[0];
    allows(&views, &Command::UpdateService { id: service.id, version: service.index, spec: spec("shop", after) })
}

fn may_roll_back_to(change: Change) -> bool {
    let mut views = cluster(&[]);
    let service = &mut views.services[0];
    let spec = spec("shop", &[change]);
    let author = service.author;
    service.history.push(Kept { version: 0, revision: 0, author, written_ms: 0, ended: Ended::Replaced, spec });

    let command = Command::RollbackService { id: service.id, version: service.index, to: None };
    allows(&views, &command)
}

#[test]
fn every_label_has_a_class() {
    for key in labels::known(Place::Service).chain(labels::known(Place::Task)) {
        assert!(privileges::class_of_label(key).is_some(), "add {key} to access/privileges.rs");
    }
}

#[test]
fn no_pattern_skips_the_fields_of_a_spec() {
    for line in include_str!("privileges.rs").lines().filter(|line| !line.trim_start().starts_with("//")) {
        assert!(!line.contains(".."), "classify each field instead: {line}");
    }
}

#[test]
fn updates_and_rollbacks_gain_no_privileges() {
    for (index, &change) in HARMLESS.iter().enumerate() {
        assert!(may_update(&[], &[change]) && may_roll_back_to(change), "harmless change {index}");
    }
    for (index, &change) in FIXED.iter().chain(HOST).enumerate() {
        // A rollback does not bring back a closed port or the trust in deploy keys.
        let is_dropped =
            spec("shop", &[change]).keep_restrictions(&spec("shop", &[]), &[], &Attachments::Restore).is_some();
        assert!(!may_update(&[], &[change]) && may_roll_back_to(change) == is_dropped, "privilege {index}");
    }
}

#[test]
fn only_access_to_the_host_locks_a_service() {
    let new_code = HARMLESS[0];
    let trust: Change = |spec| label(spec, "shoal.deploy-keys", "trusted");
    for &change in FIXED {
        assert!(may_update(&[change], &[change, new_code]));
    }
    for &change in HOST {
        assert!(!may_update(&[change], &[change, new_code]));
        assert!(may_update(&[change], &[change, |spec| spec.replicas = 2, |spec| spec.task.force_update = 1]));
        assert!(may_update(&[change, trust], &[change, trust, new_code]));
    }
}

#[test]
fn templates_do_not_reach_the_volumes_of_a_locked_service() {
    let mut views = cluster(&[]);
    let locked = &mut views.services[1].spec;
    label(locked, STACK_LABEL, "shop");
    locked.task.container.host_network = true;
    slot_volumes(locked, "shop_db-");
    volume(locked, "shop_code1");

    let service = &views.services[0];
    for (prefix, is_allowed) in [("shop_db-", false), ("shop_db-1", false), ("shop_code", false), ("shop_log-", true)] {
        let mut spec = spec("shop", &[]);
        slot_volumes(&mut spec, prefix);
        let command = Command::UpdateService { id: service.id, version: service.index, spec };
        assert_eq!(allows(&views, &command), is_allowed, "{prefix}");
    }
}

#[test]
fn key_mounts_only_the_anonymous_volumes_of_services_that_it_can_change() {
    let may_mount = |stack: &str, is_locked: bool| {
        let mut views = cluster(&[]);
        let other = &mut views.services[1].spec;
        other.name = Name::new("shop_worker").unwrap();
        other.task.container.host_network = is_locked;
        label(other, STACK_LABEL, stack);

        let mut spec = spec("shop", &[]);
        volume(&mut spec, volume_of(&views.services[1], 1).as_str());
        let service = &views.services[0];
        allows(&views, &Command::UpdateService { id: service.id, version: service.index, spec })
    };

    assert!(may_mount("shop", false));
    assert!(!may_mount("shop", true));
    assert!(!may_mount("billing", false));
}

#[test]
fn key_places_only_its_own_new_volumes() {
    let mut views = cluster(&[]);
    Arc::make_mut(&mut views.created_volumes).insert(VolumeName::new("shop_old").unwrap());
    for (name, is_allowed) in [("shop_new", true), ("shop_old", false), ("shop_eu_db", false), ("other", false)] {
        let names = [VolumeName::new(name).unwrap()].into();
        let command = Command::PlaceVolumes { names, node: testing::cluster::node(1) };
        assert_eq!(allows(&views, &command), is_allowed, "{name}");
    }
}

#[test]
fn protections_and_stacks_cannot_be_left() {
    assert!(!may_update(&[|spec| label(spec, "shoal.allow", "192.0.2.0/24")], &[]));
    assert!(!may_update(&[], &[|spec| label(spec, STACK_LABEL, "shop_eu")]));

    let views = cluster(&[]);
    assert!(!allows(&views, &Command::RemoveService(views.services[1].id)));
    assert!(!allows(&views, &Command::TakeOver));
}

#[test]
fn key_removes_only_services_that_it_can_create() {
    let rename: Change = |spec| spec.name = Name::new("web").unwrap();
    let use_default_network: Change = |spec| spec.networks.clear();
    let forbidden = FIXED.iter().chain(HOST).chain([&rename, &use_default_network]).map(|change| (change, false));

    for (index, (&change, expected)) in HARMLESS.iter().map(|change| (change, true)).chain(forbidden).enumerate() {
        let mut views = cluster(&[join_own_network, change]);
        add_own_network(&mut views);
        assert_eq!(allows(&views, &Command::RemoveService(views.services[0].id)), expected, "change {index}");
        assert_eq!(allows(&views, &Command::CreateService(views.services[0].spec.clone())), expected, "change {index}");
    }
}

fn join_own_network(spec: &mut ServiceSpec) {
    let aliases = ["www", "web"].map(|alias| Name::new(alias).unwrap());
    spec.networks.push(Attachment::new(ObjectName::new("shop_default").unwrap(), aliases.into()));
}

fn add_own_network(views: &mut Views) -> ObjectId {
    let name = ObjectName::new("shop_default").unwrap();
    let network = Network {
        id: ObjectId([7; 16]),
        name: name.clone(),
        version: 1,
        index: 1,
        created_ms: 0,
        updated_ms: 0,
        author: views.services[0].author,
        labels: spec("shop", &[]).labels,
        spec: NetworkSpec::default(),
    };
    Arc::make_mut(&mut views.networks).insert(name, network);
    ObjectId([7; 16])
}

#[test]
fn key_removes_only_networks_that_it_can_create() {
    let mut views = cluster(&[]);
    let remove = Command::RemoveNetwork(add_own_network(&mut views));
    assert!(allows(&views, &remove));

    let mut networks = Arc::make_mut(&mut views.networks).values_mut();
    networks.find(|network| network.name.as_str() == "shop_default").unwrap().name = ObjectName::new("edge").unwrap();
    assert!(!allows(&views, &remove));
}

/// A locked service from a stack file.
fn proxy(spec: &mut ServiceSpec) {
    label(spec, "com.docker.stack.image", "shop-web:1");
    mount(spec, MountSource::Bind("/srv".to_owned()));
    join_own_network(spec);
    publish(spec, 443);
    publish(spec, 80);
    spec.task.env = vec!["B=1".to_owned(), "A=1".to_owned()];
    spec.task.container.capabilities_added = vec!["CAP_NET_ADMIN".to_owned()];
}

/// The same file, as another client would send it.
fn respell(spec: &mut ServiceSpec) {
    spec.endpoint.ports.reverse();
    spec.networks[0].aliases.reverse();
    spec.task.env.reverse();
    spec.task.container.capabilities_added = vec!["net_admin".to_owned()];
    spec.task.container.mounts[0].source = MountSource::Bind("/srv/".to_owned());
    spec.task.container.mounts[0].target.push('/');
}

fn move_tag(spec: &mut ServiceSpec) {
    spec.task.image.digest = Some("newer digest".to_owned());
}

/// Updates the service [`proxy`] as the API does. Returns the stored spec and the warning, or the error.
fn deploy_proxy(change: Change) -> Result<(ServiceSpec, Option<String>), String> {
    let views = cluster(&[proxy]);
    let service = &views.services[0];
    let key = Permissions::Deploy(Arc::new(scope()));

    let mut spec = spec("shop", &[proxy, change]);
    let warning = key.keep_locked(&views, &service.id, &mut spec);
    let command = Command::UpdateService { id: service.id, version: service.index, spec: spec.clone() };
    key.check_command(&views, &command).map_err(|error| error.to_string())?;
    Ok((spec, warning))
}

#[test]
fn unchanged_file_leaves_a_locked_service_as_it_is() {
    let unchanged = spec("shop", &[proxy]);
    assert_eq!(deploy_proxy(respell), Ok((unchanged.clone(), None)));

    let (stored, warning) = deploy_proxy(move_tag).unwrap();
    assert_eq!(stored, unchanged);
    assert!(warning.unwrap().contains("keeps its current image"));

    let scale: Change = |spec| {
        move_tag(spec);
        spec.replicas = 3;
    };
    assert_eq!(deploy_proxy(scale).unwrap().0, ServiceSpec { replicas: 3, ..unchanged });
}

#[test]
fn changed_file_is_denied_without_unsafe_advice() {
    let changes: [(Change, &str); 4] = [
        (|spec| spec.task.image.reference = "shop-web:2".to_owned(), "the image"),
        (|spec| label(spec, "com.docker.stack.image", "shop-web:1@sha256:00"), "the labels"),
        (|spec| spec.task.env.insert(0, "A=2".to_owned()), "the environment"),
        (|spec| spec.task.user = Some("root".to_owned()), "the container settings"),
    ];
    for (change, part) in changes {
        let error = deploy_proxy(change).unwrap_err();
        assert!(error.contains(part) && !error.contains("trusted"), "{error}");
    }
}

#[test]
fn only_a_key_keeps_the_image_of_a_locked_service() {
    let views = cluster(&[proxy]);
    let mut moved = spec("shop", &[proxy, move_tag]);
    assert_eq!(Permissions::Admin.keep_locked(&views, &views.services[0].id, &mut moved), None);
    assert_eq!(moved, spec("shop", &[proxy, move_tag]));
}

#[test]
fn spelling_does_not_change_a_setting_of_a_trusted_service() {
    let trust: Change = |spec| label(spec, "shoal.deploy-keys", "trusted");
    assert!(may_update(&[proxy, trust], &[proxy, trust, respell, move_tag]));
}

#[test]
fn read_only_socket_applies_or_fails() {
    let restrict: Change = |spec| spec.task.labels.extend([("shoal.api".to_owned(), "read".to_owned())]);
    let misplace: Change = |spec| label(spec, "shoal.api", "read");
    let mount_socket: Change = |spec| mount(spec, MountSource::Bind("/var/run/docker.sock".to_owned()));
    let mount_run: Change = |spec| mount(spec, MountSource::Bind("/run".to_owned()));

    assert!(check_api_label(None, &spec("shop", &[restrict, mount_socket])).is_ok());
    assert!(check_api_label(None, &spec("shop", &[mount_run])).is_ok());
    for mistake in [spec("shop", &[restrict, mount_run]), spec("shop", &[misplace, mount_socket])] {
        assert!(check_api_label(Some(&spec("shop", &[mount_run])), &mistake).is_err());
        assert!(check_api_label(Some(&mistake), &mistake).is_ok(), "an earlier release has stored the spec");
    }
}

#[test]
fn program_names_are_shown_only_to_the_managers_of_a_stack() {
    let mut views = cluster(&[]);
    let mut task = views.tasks[0].clone();
    task.report.service = views.services[0].id;
    task.report.error = "executable \"migrate\" not found".to_owned();
    task.report.exit_code = Some(127);
    let is_named = |views: &Views| crate::describe::tasks::error_of(views, &task).unwrap().contains("migrate");

    let key = Permissions::Deploy(Arc::new(scope()));
    assert!(Permissions::Admin.enforce_now(|| is_named(&views)));
    assert!(key.clone().enforce_now(|| is_named(&views)));
    assert!(!Permissions::Read.enforce_now(|| is_named(&views)));
    assert!(!is_named(&views), "the daemon's own texts reach every role");

    label(&mut views.services[0].spec, STACK_LABEL, "shop_eu");
    assert!(!key.enforce_now(|| is_named(&views)));
}

#[test]
fn every_failed_start_is_hidden_from_the_read_role() {
    let views = cluster(&[]);
    let mut task = views.tasks[0].clone();
    task.report.service = views.services[0].id;
    task.report.revision = views.services[0].spec_revision();
    task.report.state = shoal_cluster::reports::task::TaskState::Failed;
    task.report.error = "cannot mount the volume //nas/private".to_owned();
    task.report.exit_code = Some(125);
    let is_quoted = |views: &Views| crate::describe::tasks::error_of(views, &task).unwrap().contains("private");

    assert!(Permissions::Admin.enforce_now(|| is_quoted(&views)));
    assert!(!Permissions::Read.enforce_now(|| is_quoted(&views)));
    assert!(!is_quoted(&views));
}

#[test]
fn failed_start_is_also_hidden_in_the_condition_of_its_node() {
    let mut views = cluster(&[]);
    let node = views.tasks[0].node;
    let text = "cannot mount the volume //nas/private".to_owned();
    views.start_errors.insert(text.clone());
    let condition = shoal_cluster::reports::condition::NodeCondition { text, blocks: [views.services[0].id].into() };
    views.conditions.insert(node, vec![condition]);

    let is_quoted = || crate::describe::conditions::of(&views, &node).any(|text| text.contains("private"));
    assert!(Permissions::Admin.enforce_now(is_quoted));
    assert!(!Permissions::Read.enforce_now(is_quoted));
}

#[test]
fn images_belong_to_the_longest_stack_name() {
    let views = cluster(&[]);
    let scope = scope();
    let ownership = Ownership::new(&views, &scope);
    for (name, is_own) in [("shop-api", true), ("shop_eu-api", false), ("shopping", false), ("shop-a.io/b", false)] {
        assert_eq!(ownership.check_tag(&name.parse().unwrap()).is_ok(), is_own, "{name}");
    }

    for (digest, name, may_run) in [
        ("digest of shop", None, true),
        ("digest of shop_eu", Some("base"), false),
        ("unused", Some("base"), true),
        ("unused", Some("shop_eu-web:0"), false),
        ("unused", None, false),
    ] {
        let names = name.iter().map(|name| name.parse().unwrap()).collect();
        assert_eq!(ownership.may_run(&[digest.to_owned()].into(), names), may_run, "{digest} {name:?}");
    }
}

#[test]
fn key_cannot_set_the_passwords_of_another_stack() {
    let name = ObjectName::new("shop_users").unwrap();
    let new = NewObject { id: ObjectId([9; 16]), name, labels: spec("shop", &[]).labels };
    let create = Command::CreateData { kind: DataKind::Secret, new, plain: Plain(vec![1]), is_template: false };

    let mut views = cluster(&[]);
    assert!(allows(&views, &create));
    label(&mut views.services[1].spec, "shoal.https.basic-auth", "shop_users");
    assert!(!allows(&views, &create));
}
