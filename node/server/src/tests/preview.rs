//! Tests that a preview agrees with the real request, and changes nothing.

use axum::body::Body;
use axum::http::{Method, Request, StatusCode};
use bollard::models::{NodeSpecAvailabilityEnum, ServiceSpec};
use serde_json::{Value, json};
use shoal_api::preview::{CanaryWait, ServiceChange, TaskEffect};
use shoal_client::Client;
use shoal_cluster::intent::model::access::{AccessRole, Grant, Scope};
use shoal_cluster::intent::model::object::ObjectName;
use shoal_cluster::{Command, MonitoringCommand, ObjectId};
use tower::ServiceExt;

use super::own::{Cli, served};
use super::{ask, names};
use crate::http::credential::Credential;
use crate::router::router;

/// The deployed stack. Each refused file changes `db` before it comes to its mistake.
const DEPLOYED: &str = "
services:
  db: { image: far:1, environment: [RELEASE=1] }
  old: { image: far:1, ports: ['7000:80'] }
secrets: { old: { file: text } }";

/// Mistakes in a service that is written after `db`, and parts of their errors.
const REFUSED_SERVICES: &[(&str, &str)] = &[
    ("deploy: { mode: replicated-job, labels: { shoal.schedule: '2 30 * * *' } }", "schedule"),
    ("deploy: { labels: { shoal.schedule: '@daily' } }", "job"),
    ("ports: ['9000:80']", "in use by service 'outside'"),
    ("ports: ['7000:80']", "deploy with --prune"),
    ("ports: ['443:80']", "in use by the HTTPS proxy"),
    ("ports: [{ target: 80, published: 81, protocol: sctp }]", "sctp"),
    ("deploy: { labels: { shoal.https: 'taken.test:80' } }", "in use by service outside"),
    ("deploy: { labels: { shoal.https: 'not a route' } }", "shoal.https"),
    ("deploy: { mode: replicated-job, labels: { shoal.https: 'a.test:80' } }", "a job cannot have"),
    ("network_mode: host, deploy: { labels: { shoal.https: 'a.test:80' } }", "host network"),
    ("deploy: { labels: { shoal.https: 'a.test:80', shoal.https.basic-auth: none } }", "must name an existing secret"),
    ("deploy: { labels: { shoal.https: 'a.test:80', shoal.https.basic-auth: shop_old } }", "htpasswd"),
    ("deploy: { labels: { shoal.stickey: 'on' } }", "cannot create the service shop_z: the label shoal.stickey"),
    ("deploy: { labels: { shoal.allow: 10.0.0.0/8 } }", "without a published port"),
    ("deploy: { labels: { shoal.deploy-keys: maybe } }", "the only value is trusted"),
    ("deploy: { placement: { preferences: [{ spread: node.hostname }] } }", "has no effect"),
    ("deploy: { mode: global, resources: { reservations: { memory: 2G } } }", "no room for running tasks of outside"),
    ("volumes: ['/srv/data:/data'], deploy: { update_config: { order: start-first } }", "two tasks of shop_z"),
    ("volumes: [{ type: tmpfs, target: '/{{if .Task.Slot}}a{{end}}' }]", "only simple placeholders"),
];

/// Mistakes that need further services or other objects. Each entry continues the map `services`.
const REFUSED_FILES: &[(&str, &str)] = &[
    ("  y: { image: far:1, ports: ['81:80'] }\n  z: { image: far:1, ports: ['81:80'] }", "in use by service 'shop_y'"),
    ("  y: &y { image: far:1, deploy: { labels: { shoal.https: 'a.test:80' } } }\n  z: *y", "in use by service shop_y"),
    (
        "  y: { image: far:1, deploy: { replicas: 2, resources: { reservations: { cpus: '1.5' } } } }
  z: { image: far:1, deploy: { mode: global, resources: { reservations: { cpus: '1' } } } }",
        "no room for running tasks of shop_y",
    ),
    ("  old: { image: far:1, deploy: { mode: global } }", "mode of service shop_old cannot be changed"),
    ("  z: { image: missing:1 }", "is on no node"),
    ("  z: { image: far:1, volumes: ['v:/v'], deploy: { replicas: 2 } }\nvolumes: { v: {} }", "corrupts a database"),
    (
        "  z: { image: far:1, volumes: ['a:/a', 'b:/b'] }\nvolumes: { a: { name: on-a }, b: { name: on-b } }",
        "volume move",
    ),
    (
        "  z: { image: far:1, networks: [n] }\nnetworks: { m: {}, n: { ipam: { config: [{ subnet: 10.0.0.0/33 }] } } }",
        "subnet",
    ),
    ("  z: { image: far:1, networks: [n] }\nnetworks: { n: { labels: { shoal.allow: 10.0.0.0/8 } } }", "has no effect"),
    ("secrets: { z: { file: text, labels: { shoal.allow: 10.0.0.0/8 } } }", "has no effect"),
    ("secrets: { z: { file: text, labels: { shoal.certificate: 'true' } } }", "not a valid certificate"),
    ("secrets: { old: { file: empty } }", "empty"),
    ("configs: { z: { content: '{{ nope', template_driver: golang } }", "not a valid template"),
];

fn intent(cli: &Cli) -> [u8; 32] {
    cli.cluster.handle.cluster.views().agreement.intent
}

async fn audited(cli: &Cli) -> Vec<String> {
    names(&cli.get("/shoal/audit?tail=all").await["entries"], "/action")
}

async fn deploy(cli: &Cli, file: &str) {
    cli.write("text", "hunter2");
    cli.write("shop.yml", file);
    cli.succeeds("shoal stack deploy -d -c DIR/shop.yml shop").await;
}

#[tokio::test]
async fn refused_file_fails_its_dry_run_and_changes_nothing() {
    served(async |cli| {
        deploy(cli, DEPLOYED).await;
        cli.write("empty", "");
        for line in [
            "shoal service create -d --name outside -p 9000:80 -l shoal.https=taken.test:80 --secret shop_old \
             --replicas 2 --reserve-memory 3G far:1",
            "shoal volume create on-a",
            "shoal volume place on-b node-c",
        ] {
            cli.succeeds(line).await;
        }

        let mut cases = vec![("--prune", String::new(), "in use by the following services: outside")];
        for (keys, error) in REFUSED_SERVICES {
            cases.push(("", format!("  z: {{ image: far:1, depends_on: [db], {keys} }}"), error));
        }
        cases.extend(REFUSED_FILES.iter().map(|(rest, error)| ("-d", (*rest).to_owned(), *error)));

        let before = intent(cli);
        let mut wrong = Vec::new();
        for (options, rest, expected) in cases {
            cli.write("shop.yml", &format!("services:\n  db: {{ image: far:1, environment: [RELEASE=2] }}\n{rest}"));
            let line = format!("shoal stack deploy {options} -c DIR/shop.yml shop");
            let Err(dry) = cli.run(&format!("{line} --dry-run")).await else {
                wrong.push(format!("{rest}: the dry run passes"));
                continue;
            };

            let dry = format!("{dry:#}");
            assert_eq!(format!("{:#}", cli.run(&line).await.unwrap_err()), dry, "{rest}");
            assert_eq!(intent(cli), before, "{rest}");
            if !dry.contains(expected) {
                wrong.push(format!("{rest}: {dry}"));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    })
    .await;
}

#[tokio::test]
async fn dry_run_sees_what_earlier_steps_create_and_release() {
    const FIRST: &str = "
services:
  a: { image: far:1, ports: ['81:80'], secrets: [one], networks: [one] }
  b: { image: far:1, ports: ['82:80'], deploy: { labels: { shoal.https: 'b.test:80' } } }
  gone: { image: far:1, ports: ['83:80'] }
secrets: { one: { file: text } }
networks: { one: {} }";
    const SECOND: &str = "
services:
  a: { image: far:1, ports: ['82:80'], secrets: [two], deploy: { labels: { shoal.https: 'b.test:80' } } }
  b: { image: far:1, ports: ['81:80', '83:80'] }
secrets: { two: { file: text } }";

    served(async |cli| {
        deploy(cli, FIRST).await;
        cli.write("shop.yml", SECOND);
        let before = intent(cli);
        let entries = audited(cli).await;
        cli.succeeds("shoal stack deploy --prune --dry-run -c DIR/shop.yml shop").await;
        assert_eq!((intent(cli), audited(cli).await), (before, entries));

        cli.succeeds("shoal stack deploy --prune -c DIR/shop.yml shop").await;
        assert_eq!(names(&cli.get("/secrets").await, "/Spec/Name"), ["shop_two"]);
        assert_eq!(cli.get("/services/shop_b").await["Endpoint"]["Ports"].as_array().unwrap().len(), 2);
    })
    .await;
}

#[tokio::test]
async fn migration_leaves_its_room_to_the_service_that_waits_for_it() {
    const FILE: &str = "
x-node: &node { placement: { constraints: [node.hostname==node-a] }, resources: { reservations: { cpus: '2' } } }
services:
  migrate: { image: far:1, deploy: { <<: *node, mode: replicated-job } }
  web: { image: far:1, deploy: *node, depends_on: { migrate: { condition: service_completed_successfully } } }";

    served(async |cli| {
        cli.write("shop.yml", FILE);
        cli.succeeds("shoal stack deploy --dry-run -c DIR/shop.yml shop").await;
    })
    .await;
}

#[tokio::test]
async fn dry_run_of_a_stack_rollback_fails_like_the_rollback() {
    served(async |cli| {
        deploy(cli, DEPLOYED).await;
        deploy(cli, &DEPLOYED.replace("7000", "7001")).await;
        let before = intent(cli);
        cli.succeeds("shoal stack rollback --dry-run shop").await;
        assert_eq!(intent(cli), before);

        cli.succeeds("shoal service create -d --name outside -p 7000:80 far:1").await;
        for line in ["shoal stack rollback --dry-run shop", "shoal stack rollback -d shop"] {
            cli.fails_with(line, "in use by service 'outside'").await;
        }
    })
    .await;
}

async fn current(client: &Client, name: &str) -> (u64, ServiceSpec) {
    let service = client.service(name).await.unwrap();
    (service.version.unwrap().index.unwrap(), service.spec.unwrap())
}

async fn preview_restart(client: &Client, name: &str) -> ServiceChange {
    let (version, mut spec) = current(client, name).await;
    spec.task_template.as_mut().unwrap().force_update = Some(9);
    client.preview_update_service(name, version, &spec).await.unwrap().service.unwrap()
}

#[tokio::test]
async fn preview_describes_the_next_version() {
    served(async |cli| {
        for line in [
            "shoal service scale -d web=3",
            "shoal service create -d --name job --mode replicated-job far:1",
            "shoal service create -d --name careful --replicas 2 --canary 5 far:1",
        ] {
            cli.succeeds(line).await;
        }
        let client = cli.client().await;
        let before = intent(cli);
        let entries = audited(cli).await;

        let restart = preview_restart(&client, "web").await;
        assert_eq!((restart.tasks, restart.canary, restart.restored_version), (TaskEffect::Replaced, None, None));
        assert_eq!(preview_restart(&client, "job").await.tasks, TaskEffect::JobRunsAgain);
        assert_eq!(preview_restart(&client, "careful").await.canary, Some(CanaryWait { tasks: 1, hold_ms: None }));

        let refused = client.preview_promote_canary("web").await.unwrap_err();
        assert!(refused.is_status(409) && refused.to_string().contains("no canary"), "{refused}");

        let node = client.node("node-b").await.unwrap();
        let mut drained = node.spec.unwrap();
        drained.availability = Some(NodeSpecAvailabilityEnum::DRAIN);
        let drain = client.preview_update_node("node-b", node.version.unwrap().index.unwrap(), &drained).await;
        assert_eq!(drain.unwrap().service, None);

        let (version, mut spec) = current(&client, "web").await;
        let rollback = client.preview_roll_back_service("web", version, &spec, None).await.unwrap().service.unwrap();
        assert_eq!((rollback.tasks, rollback.restored_version), (TaskEffect::Kept, Some(1)));

        let constraint = json!({ "Constraints": ["node.labels.teir==web"] });
        spec.task_template.as_mut().unwrap().placement = serde_json::from_value(constraint).unwrap();
        let warnings = client.preview_update_service("web", version, &spec).await.unwrap().warnings;
        assert!(warnings.iter().any(|warning| warning.contains("meets the constraints of web")), "{warnings:?}");
        assert_eq!((intent(cli), audited(cli).await), (before, entries));

        cli.succeeds("shoal service rollback -d web").await;
        let written = client.service_history("web", true).await.unwrap().remove(0);
        assert_eq!((written.changes, written.spec), (rollback.changes, Some(rollback.after)));
    })
    .await;
}

#[tokio::test]
async fn routes_with_other_effects_have_no_preview() {
    served(async |cli| {
        for (path, body) in [
            ("/volumes/create", json!({ "Name": "local" })),
            ("/networks/create", json!({ "Name": "local", "Scope": "local" })),
            ("/shoal/preview", Value::Null),
        ] {
            let path = format!("/shoal/preview{path}");
            let (status, error) = ask(&cli.cluster, Method::POST, &path, body.to_string()).await;
            assert!(status == StatusCode::BAD_REQUEST && error.to_string().contains("has no preview"), "{error}");
        }
    })
    .await;
}

#[tokio::test]
async fn preview_has_the_permissions_of_the_request_and_audits_guesses() {
    served(async |cli| {
        deploy(cli, DEPLOYED).await;
        cli.succeeds("shoal secret create foreign DIR/text").await;
        let name = ObjectName::new("shop").unwrap();
        let scope = Scope { stacks: [name.clone()].into(), ..Scope::default() };
        let id = ObjectId([7; 16]);
        let grant = Grant { id, name, role: AccessRole::Deploy, scope, ssh_key: None, created_ms: 0, until_ms: None };
        cli.cluster.handle.cluster.apply(Command::Monitoring(MonitoringCommand::AddGrant(grant))).await.unwrap();

        let guess = json!({ "Data": "Z3Vlc3M=" });
        for (path, body, status, action) in [
            ("/nodes/node-b/update?version=1", json!({}), StatusCode::FORBIDDEN, "node update"),
            ("/shoal/services/web/promote", json!({}), StatusCode::FORBIDDEN, "service promote"),
            ("/secrets/foreign/update?version=1", guess.clone(), StatusCode::FORBIDDEN, "secret update"),
            ("/secrets/shop_old/update?version=1", guess.clone(), StatusCode::BAD_REQUEST, "secret compare"),
            ("/shoal/secrets/shop_old", guess, StatusCode::OK, "secret compare"),
        ] {
            let count = async || audited(cli).await.iter().filter(|entry| *entry == action).count();
            let before = count().await;
            let request = Request::post(format!("/shoal/preview{path}")).extension(Credential::Key(id));
            let request = request.body(Body::from(body.to_string())).unwrap();
            let response = router(cli.cluster.handle.clone()).oneshot(request).await.unwrap();
            assert_eq!((response.status(), count().await), (status, before + 1), "{path}");
        }
    })
    .await;
}
