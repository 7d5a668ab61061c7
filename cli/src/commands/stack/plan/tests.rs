//! Tests that plan deployments against different sets of existing objects.

use std::assert_matches;

use bollard::models::{
    ObjectVersion, SecretSpec, Service, ServiceUpdateStatus, TaskSpecContainerSpec, TaskSpecContainerSpecSecrets,
};
use shoal_compose::{NAMESPACE_LABEL, ReadContext, read};

use super::*;
use crate::commands::data;

const SHOP: &str = r#"
services:
  web:
    image: web:1
    networks: { front: { aliases: [www] } }
    secrets: [key]
    configs: [conf]
    ports: ["8080:80"]
    environment: { LEVEL: 3 }
    deploy: { replicas: 2 }
  db: { image: db }
networks: { front: {}, unused: {} }
secrets: { key: { content: hunter2 } }
configs: { conf: { content: "a = 1" } }
"#;

fn stack(text: &str) -> Stack {
    let context = ReadContext {
        profiles: &[],
        build: false,
        stack: "shop",
        folder: std::path::Path::new("/srv/shop"),
        variables: &|_| None,
        read: &|_, _| Err(std::io::Error::other("there are no files")),
        check: &|_| Ok(()),
    };
    read(&[text.to_owned()], &context).unwrap()
}

fn plan(text: &str, existing: &Existing) -> anyhow::Result<Vec<Step>> {
    deploy(&stack(text), "shop", existing, PlanOptions::default())
}

/// Returns the printed form of the steps, with runs of spaces collapsed.
fn lines(steps: &[Step]) -> Vec<String> {
    let words = |step: &Step| step.line().split_whitespace().collect::<Vec<_>>().join(" ");
    steps.iter().map(words).collect()
}

fn plan_error(text: &str, existing: &Existing) -> String {
    plan(text, existing).unwrap_err().to_string()
}

fn labels(stack: &str) -> HashMap<String, String> {
    HashMap::from([(NAMESPACE_LABEL.to_owned(), stack.to_owned())])
}

fn version() -> Option<ObjectVersion> {
    Some(ObjectVersion { index: Some(4) })
}

fn network(name: &str, labels: HashMap<String, String>) -> bollard::models::Network {
    bollard::models::Network {
        name: Some(name.to_owned()),
        id: Some(format!("id-of-{name}")),
        labels: Some(labels),
        ..Default::default()
    }
}

/// Returns a secret or config as the API returns it. Only configs include their contents.
fn shown(name: &str, bytes: Option<&str>, labels: HashMap<String, String>) -> Secret {
    let spec = data::spec(name.to_owned(), bytes.unwrap_or_default().as_bytes());
    let data = spec.data.clone().filter(|_| bytes.is_some());
    Secret {
        id: Some(format!("id-of-{name}")),
        version: version(),
        spec: Some(SecretSpec { labels: Some(labels), data, ..spec }),
        ..Default::default()
    }
}

/// Returns a service as the API returns it, with IDs, a pinned image and default values.
fn running(spec: &ServiceSpec) -> Service {
    let mut spec = spec.clone();
    let name = spec.name.clone().unwrap();
    fill_ids(&mut spec, |_, name| Some(format!("id-of-{name}")));
    let task = spec.task_template.as_mut().unwrap();
    for attachment in task.networks.iter_mut().flatten() {
        attachment.target = attachment.target.as_ref().map(|name| format!("id-of-{name}"));
    }
    task.force_update = Some(3);
    task.runtime = Some("container".to_owned());
    let container = task.container_spec.as_mut().unwrap();
    container.image = container.image.as_ref().map(|image| format!("{image}@sha256:77"));
    container.stop_grace_period = Some(10_000_000_000);
    Service { id: Some(format!("id-of-{name}")), version: version(), spec: Some(spec), ..Default::default() }
}

/// Returns the objects that exist after a file has been deployed.
fn deployed(text: &str) -> Existing {
    let stack = stack(text);
    let networks = stack.networks.iter().map(|declared| bollard::models::Network {
        internal: Some(declared.internal),
        ..network(&declared.name, declared.labels.clone())
    });
    let secrets = stack.secrets.iter().map(|blob| shown(&blob.name, None, blob.labels.clone()));
    let config = |blob: &SecretOrConfig| {
        let bytes = String::from_utf8(blob.data.clone().unwrap_or_default()).unwrap();
        shown(&blob.name, Some(&bytes), blob.labels.clone())
    };
    let configs = stack.configs.iter().map(config);
    Existing::new(
        networks.collect(),
        secrets.collect(),
        configs.collect(),
        stack.services.iter().map(running).collect(),
    )
}

fn container(step: &Step) -> TaskSpecContainerSpec {
    let (Change::CreateService(spec) | Change::UpdateService { spec, .. }) = &step.change else { panic!("{step:?}") };
    spec.task_template.clone().unwrap().container_spec.unwrap()
}

#[test]
fn objects_are_created_in_dependency_order() {
    let steps = plan(SHOP, &Existing::default()).unwrap();
    assert_eq!(
        lines(&steps),
        [
            "create network shop_default",
            "create network shop_front",
            "create secret shop_key",
            "create config shop_conf",
            "create service shop_db",
            "create service shop_web",
        ]
    );

    let given: Vec<TaskSpecContainerSpecSecrets> = container(&steps[5]).secrets.unwrap();
    assert_eq!((given[0].secret_id.as_deref(), given[0].secret_name.as_deref()), (None, Some("shop_key")));
    assert_eq!(super::super::step::summary(steps.iter()), "6 to create, 0 to update, 0 to keep, 0 to remove");
    assert!(!format!("{steps:?}").contains("hunter2"), "the debug output contains a secret");
}

#[test]
fn unused_config_is_created_like_in_docker() {
    let steps = plan("services: { db: { image: db } }\nconfigs: { spare: { content: a } }", &Existing::default());
    assert_eq!(lines(&steps.unwrap())[1], "create config shop_spare");
}

#[test]
fn deployed_stack_is_left_unchanged() {
    let steps = plan(SHOP, &deployed(SHOP)).unwrap();
    assert!(steps.iter().all(|step| step.change.word() == "keep"), "{:?}", lines(&steps));
    assert_eq!(steps.len(), 6);
    // Only the node can compare the contents of a secret.
    assert_matches!(&steps[2].change, Change::CompareData { version: 4, .. });
    assert_matches!(&steps[3].change, Change::Unchanged { .. });
}

#[test]
fn update_keeps_pinned_image_and_counter() {
    let changed = SHOP.replace("LEVEL: 3", "LEVEL: 4").replace("replicas: 2", "replicas: 0");
    let steps = plan(&changed, &deployed(SHOP)).unwrap();
    let web = steps.last().unwrap();
    assert_eq!(lines(&steps).last().unwrap(), "update service shop_web (deploy.replicas, environment [LEVEL])");

    let Change::UpdateService { id, version: 4, spec } = &web.change else { panic!("{web:?}") };
    assert_eq!((id.as_str(), spec.task_template.as_ref().unwrap().force_update), ("id-of-shop_web", Some(3)));
    assert_eq!(container(web).image.as_deref(), Some("web:1@sha256:77"), "the image stays pinned");
    assert_eq!(container(web).secrets.unwrap()[0].secret_id.as_deref(), Some("id-of-shop_key"));
    assert_eq!(lines(&steps)[4], "keep service shop_db");
}

#[test]
fn health_check_has_dockers_spelling() {
    let file = |retries: u32| {
        format!("services: {{ web: {{ image: a, healthcheck: {{ test: [CMD, check], retries: {retries} }} }} }}")
    };
    let steps = plan(&file(2), &deployed(&file(1))).unwrap();
    assert_eq!(steps[1].note, "TaskTemplate.ContainerSpec.Healthcheck.Retries");
    assert_eq!(lines(&steps)[1], "update service shop_web (healthcheck)");
}

#[test]
fn changed_name_or_moved_tag_updates_image() {
    let steps = plan(&SHOP.replace("web:1", "web:2"), &deployed(SHOP)).unwrap();
    assert_eq!(container(&steps[5]).image.as_deref(), Some("web:2"));

    for (resolved, line) in [
        (Ok("sha256:77"), "keep service shop_web"),
        (Ok("sha256:88"), "update service shop_web (image)"),
        (Err("timeout"), "keep service shop_web (cannot resolve the tag, keeping the current image)"),
    ] {
        let mut existing = deployed(SHOP);
        existing.images.insert("web:1".to_owned(), resolved.map(str::to_owned).map_err(str::to_owned));
        assert_eq!(lines(&plan(SHOP, &existing).unwrap())[5], line);
    }
}

#[test]
fn ordered_services_get_the_same_image() {
    let template = "services: { migrate: { image: 'NAME' }, web: { image: 'NAME', depends_on: [migrate] } }";
    for (name, pinned) in [("web:1", "web:1@sha256:88"), ("hub:5000/web", "hub:5000/web:latest@sha256:88")] {
        let file = template.replace("NAME", name);
        for mut existing in [Existing::default(), deployed(&file)] {
            existing.images.insert(name.to_owned(), Ok("sha256:88".to_owned()));
            let steps = plan(&file, &existing).unwrap();
            for step in &steps[1..=2] {
                assert_eq!(container(step).image.as_deref(), Some(pinned), "{step:?}");
            }
        }
    }
}

#[test]
fn only_new_image_names_are_left_to_resolve() {
    let existing = deployed("services: { db: { image: db }, web: { image: 'web:1' } }");
    let file = "services: { db: { image: db, user: db }, web: { image: 'web:2' }, www: { image: 'web:2' } }";
    let mut steps = plan(file, &existing).unwrap();
    assert_eq!(Vec::from_iter(unpinned_images(&steps)), ["web:2"]);

    pin_images(&mut steps, &[("web:2".to_owned(), Ok("sha256:88".to_owned()))].into());
    assert!(unpinned_images(&steps).is_empty());
}

#[test]
fn incomplete_update_is_retried() {
    let db = "services: { db: { image: db } }";
    let again = "update service shop_db (image, its last update did not complete)";
    for (state, line) in [
        (Some(UpdateState::PAUSED), again),
        (Some(UpdateState::ROLLBACK_COMPLETED), again),
        (None, again),
        (Some(UpdateState::UPDATING), "keep service shop_db"),
        (Some(UpdateState::COMPLETED), "keep service shop_db"),
    ] {
        let mut service = running(&stack(db).services[0]);
        service.update_status = Some(ServiceUpdateStatus { state, ..Default::default() });
        let networks = vec![network("shop_default", labels("shop"))];
        let existing = Existing::new(networks, Vec::new(), Vec::new(), vec![service]);
        assert_eq!(lines(&plan(db, &existing).unwrap()), ["keep network shop_default", line]);
    }
}

/// The spec of a service has the image that its tasks run, and its label has the image that was requested.
#[test]
fn rolled_back_image_is_requested_again() {
    let asked = stack("services: { db: { image: 'db:2' } }").services.remove(0);
    let rolled_back = Some(ServiceUpdateStatus { state: Some(UpdateState::ROLLBACK_COMPLETED), ..Default::default() });
    // Scaling a rolled-back service clears its update status.
    for (runs, update_status) in [("db:2", rolled_back.clone()), ("db:1", rolled_back), ("db:1", None)] {
        let mut service = Service { update_status, ..running(&asked) };
        let task = service.spec.as_mut().unwrap().task_template.as_mut().unwrap();
        task.container_spec.as_mut().unwrap().image = Some(format!("{runs}@sha256:66"));
        let existing = Existing::new(Vec::new(), Vec::new(), Vec::new(), vec![service]);
        let steps = plan("services: { db: { image: 'db:2' } }", &existing).unwrap();
        assert_eq!(container(&steps[1]).image.as_deref(), Some("db:2"), "{runs}: {:?}", lines(&steps));
    }

    assert!(
        matches_name("db:latest@sha256:66", "docker.io/library/db") && matches_name("db@sha256:66", "db@sha256:66")
    );
    assert!(!matches_name("db@sha256:66", "db@sha256:77"));
}

#[test]
fn labels_of_a_secret_are_updated() {
    let labelled = SHOP.replace("{ content: hunter2 }", "{ content: other, labels: { a: b } }");
    let steps = plan(&labelled, &deployed(SHOP)).unwrap();
    assert_eq!(lines(&steps)[2], "update secret shop_key (labels)");
    let Change::LabelData { version: 4, blob, .. } = &steps[2].change else { panic!("{:?}", steps[2]) };
    assert_eq!((blob.labels["a"].as_str(), blob.labels[NAMESPACE_LABEL].as_str()), ("b", "shop"));
}

#[test]
fn edited_files_restart_only_their_services() {
    let mut existing = deployed(SHOP);
    existing.equal_secrets.insert("shop_key".to_owned(), true);
    assert_eq!(lines(&plan(SHOP, &existing).unwrap())[2], "keep secret shop_key");

    existing.equal_secrets.insert("shop_key".to_owned(), false);
    assert_eq!(
        lines(&plan(&SHOP.replace("a = 1", "a = 2"), &existing).unwrap())[2..],
        [
            "update secret shop_key (contents)",
            "update config shop_conf (contents)",
            "keep service shop_db",
            "update service shop_web (secret shop_key, config shop_conf)",
        ]
    );
}

#[test]
fn edited_config_affects_each_kind_of_service() {
    for (keys, line) in [
        ("deploy: { mode: replicated-job }", "update service shop_a (runs again, config shop_c)"),
        ("deploy: { mode: replicated-job, labels: { shoal.schedule: '@daily' } }", "keep service shop_a"),
        ("labels: { shoal.reload-signal: HUP }", "keep service shop_a (reloads config shop_c)"),
    ] {
        let file =
            format!("services: {{ a: {{ image: a, configs: [c], {keys} }} }}\nconfigs: {{ c: {{ content: one }} }}");
        let steps = plan(&file.replace("one", "two"), &deployed(&file)).unwrap();
        assert_eq!(lines(&steps)[2], line);
    }
}

#[test]
fn undeclared_objects_stay_without_prune() {
    let less = "services: { db: { image: db } }";
    let steps = plan(less, &deployed(SHOP)).unwrap();
    assert!(steps[2..].iter().all(|step| step.change == Change::NotPruned), "the deployment does not wait for them");
    let unchanged = "(not in the files, --prune removes it)";
    assert_eq!(
        lines(&steps)[2..],
        [
            format!("keep service shop_web {unchanged}"),
            format!("keep secret shop_key {unchanged}"),
            format!("keep config shop_conf {unchanged}"),
            format!("keep network shop_front {unchanged}"),
        ]
    );

    let options = PlanOptions { prune: true };
    let steps = deploy(&stack(less), "shop", &deployed(SHOP), options).unwrap();
    let gone = ["service shop_web", "secret shop_key", "config shop_conf", "network shop_front"];
    assert_eq!(lines(&steps)[2..], gone.map(|what| format!("remove {what}")));
    assert_eq!(steps[2].change, Change::Remove { id: "id-of-shop_web".to_owned() });

    let external = "services: { db: { image: db, secrets: [key] } }\n\
                    secrets: { key: { external: true, name: shop_key } }";
    let steps = deploy(&stack(external), "shop", &deployed(SHOP), options).unwrap();
    assert!(steps.iter().all(|step| step.name != "shop_key"), "an external object is kept despite its labels");
}

#[test]
fn removal_covers_only_the_stack_in_order() {
    let mut existing = deployed(SHOP);
    existing.networks.insert("other_front".to_owned(), network("other_front", labels("other")));
    existing.networks.insert("plain".to_owned(), network("plain", HashMap::new()));
    let steps = removal(&existing, "shop");
    assert_eq!(
        lines(&steps),
        [
            "remove service shop_db",
            "remove service shop_web",
            "remove secret shop_key",
            "remove config shop_conf",
            "remove network shop_default",
            "remove network shop_front",
        ]
    );
    assert_eq!(removal(&existing, "none"), []);
}

#[test]
fn external_objects_must_exist() {
    let text = "services: { web: { image: a, networks: [n], secrets: [s], configs: [c] } }\n\
                networks: { n: { external: true, name: back } }\n\
                secrets: { s: { external: true } }\nconfigs: { c: { external: { name: conf } } }";
    let none = HashMap::new;
    let networks = [network("back", none())];
    let secrets = [shown("s", None, none())];
    let configs = [shown("conf", Some("x"), labels("other"))];
    let existing = |networks: &[_], secrets: &[_], configs: &[_]| {
        Existing::new(networks.to_vec(), secrets.to_vec(), configs.to_vec(), Vec::new())
    };

    let steps = plan(text, &existing(&networks, &secrets, &configs)).unwrap();
    assert_eq!(lines(&steps), ["create service shop_web"]);
    assert_eq!(container(&steps[0]).configs.unwrap()[0].config_id.as_deref(), Some("id-of-conf"));

    for (existing, part) in [
        (existing(&[], &secrets, &configs), "create it with `shoal network create back`"),
        (existing(&networks, &[], &configs), "create it with `shoal secret create s FILE`"),
        (existing(&networks, &secrets, &[]), "create it with `shoal config create conf FILE`"),
    ] {
        let error = plan_error(text, &existing);
        assert!(error.contains("external") && error.contains(part), "{error}");
    }
}

#[test]
fn objects_of_other_stacks_are_rejected() {
    let service = |labels| {
        let spec = ServiceSpec { name: Some("Shop_db".to_owned()), labels: Some(labels), ..Default::default() };
        Existing::new(Vec::new(), Vec::new(), Vec::new(), vec![Service { spec: Some(spec), ..Default::default() }])
    };
    let network = Existing::new(vec![network("shop_front", labels("other"))], Vec::new(), Vec::new(), Vec::new());
    let secret = vec![shown("shop_key", None, HashMap::new())];

    for (existing, parts) in [
        (network, ["the network shop_front", "belongs to the stack other"]),
        (Existing::new(Vec::new(), secret, Vec::new(), Vec::new()), ["the secret shop_key", "belongs to no stack"]),
        (service(labels("other")), ["the service shop_db", "shoal service rm"]),
        (service(HashMap::new()), ["the service shop_db", "belongs to no stack"]),
    ] {
        let error = plan_error(SHOP, &existing);
        assert!(parts.iter().all(|part| error.contains(part)), "{error}");
    }
}

#[test]
fn changed_network_needs_a_new_name() {
    let file = |keys: &str| SHOP.replace("front: {}, unused", &format!("front: {{ {keys} }}, unused"));
    for (before, after) in [("", "internal: true"), ("internal: true", ""), ("", "attachable: true")] {
        let existing = deployed(&file(before));
        let error = plan_error(&file(after), &existing);
        assert!(error.contains("add `name: shop_front_2`"), "{error}");
        plan(&file(&format!("name: shop_front_2, {after}")), &existing).unwrap();
    }

    let error = plan_error(&file("external: true, name: shop_front, internal: true"), &deployed(SHOP));
    assert!(error.contains("has outbound access"), "{error}");

    let steps = plan(&file("labels: { tier: front }"), &deployed(SHOP)).unwrap();
    assert_eq!(lines(&steps)[1], "keep network shop_front (keeps the labels that it was created with)");
}

#[test]
fn spelling_of_a_bind_source_restarts_nothing() {
    let file = |source: &str| format!("services: {{ web: {{ image: a, volumes: ['{source}:/log'] }} }}");
    for (before, after) in [("/var/log/", "/var/log"), ("/var/log", "/var/log/")] {
        assert_eq!(lines(&plan(&file(after), &deployed(&file(before))).unwrap())[1], "keep service shop_web");
    }
    assert!(lines(&plan(&file("/var/lib"), &deployed(&file("/var/log"))).unwrap())[1].starts_with("update"));
}

#[test]
fn numbers_keep_dockers_reading_unless_quoted() {
    let file = |value: &str| format!("services: {{ web: {{ image: a, environment: {{ UMASK: {value} }} }} }}");
    let step = |value| lines(&plan(&file(value), &deployed(&file("18"))).unwrap()).remove(1);
    assert_eq!(step("022"), "keep service shop_web (keeps UMASK as `docker stack deploy` reads them)");
    assert!(step("'022'").starts_with("update"));
}
