//! Runs the shoal CLI against the API.

use std::path::Path;
use std::process::ExitCode;

use axum::http::Method;
use serde_json::Value;
use shoal_client::Client;

use super::cluster::TestCluster;
use super::{ask, names};

const SHOP: &str = r#"
services:
  web:
    image: far:1
    networks: { front: { aliases: [www] }, back: {} }
    secrets: [{ source: key, target: /k, uid: "7", mode: 0400 }]
    configs: [conf]
    ports: ["8080:80", { target: 81, mode: host }]
    environment: { LEVEL: 3 }
    command: [serve, -v]
    healthcheck: { test: curl localhost, interval: 10s }
    ulimits: { nofile: { soft: 20, hard: 40 } }
    tmpfs: /run:size=64m,mode=1770
    volumes: ["data:/data", "/etc:/e:ro"]
    logging: { driver: json-file, options: { max-size: "10m", max-file: "3" } }
    extra_hosts: ["h:10.0.0.1"]
    dns: 10.0.0.2
    sysctls: { net.core.somaxconn: 1024 }
    cap_add: [NET_ADMIN]
    security_opt: ["no-new-privileges:true"]
    init: true
    read_only: false
    stop_grace_period: 5s
    deploy:
      replicas: 2
      labels: { a: b, shoal.writers: many }
      resources: { limits: { cpus: '0.5', memory: 50M }, reservations: { memory: 10M } }
      placement: { constraints: ["node.labels.disk == ssd"], preferences: [{ spread: node.labels.zone }] }
      update_config: { parallelism: 2, delay: 10s, max_failure_ratio: 0.1 }
      restart_policy: { condition: on-failure, delay: 5s, max_attempts: 3 }
  db: { image: far:1, deploy: { mode: global } }
networks: { front: { attachable: true }, back: {} }
volumes: { data: { labels: { keep: "yes" } } }
secrets: { key: { file: key.txt } }
configs: { conf: { content: "a = 1" } }
"#;

/// A test cluster with a directory for its socket and for input files.
pub(super) struct Cli {
    pub(super) cluster: TestCluster,
    folder: tempfile::TempDir,
}

impl Cli {
    /// Runs a command line. `DIR` is replaced with the test directory.
    pub(super) async fn run(&self, line: &str) -> anyhow::Result<ExitCode> {
        let folder = self.folder.path().to_str().unwrap();
        let line = line.replacen("shoal", "shoal --socket DIR/shoal.sock", 1);
        let words = line.split_whitespace().map(|word| word.replace("DIR", folder)).collect();
        tokio::task::spawn_blocking(|| shoal_cli::run(words)).await.unwrap()
    }

    pub(super) async fn succeeds(&self, line: &str) {
        let done = self.run(line).await;
        assert_eq!(done.as_ref().ok(), Some(&ExitCode::SUCCESS), "{line}: {done:?}");
    }

    pub(super) async fn fails_with(&self, line: &str, part: &str) {
        let error = format!("{:#}", self.run(line).await.unwrap_err());
        assert!(error.contains(part), "{line}: {error}");
    }

    pub(super) async fn get(&self, path: &str) -> Value {
        ask(&self.cluster, Method::GET, path, "").await.1
    }

    pub(super) async fn client(&self) -> Client {
        Client::connect(&self.folder.path().join("shoal.sock")).await.unwrap()
    }

    pub(super) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.folder.path().join(name), text).unwrap();
    }
}

pub(super) async fn served(test: impl AsyncFnOnce(&Cli)) {
    let cli = Cli { cluster: TestCluster::running(), folder: tempfile::tempdir().unwrap() };
    let socket: &Path = &cli.folder.path().join("shoal.sock");
    let bound = crate::bind(socket).await.unwrap();
    let serving = tokio::spawn(super::serve(bound, cli.cluster.handle.clone()));
    test(&cli).await;
    serving.abort();
}

#[tokio::test]
async fn mistyped_removal_fails_and_repeated_removal_succeeds() {
    served(async |cli| {
        cli.succeeds(
            "shoal service create -d --name new -p 5432:80 -p 8080:81 -e A=1 -l shoal.allow=10.0.0.0/8 \
             --mount type=tmpfs,target=/a --container-label shoal.api=read far:1",
        )
        .await;
        let version = cli.get("/services/new").await["Version"].take();

        for (flags, error) in [
            ("--publish-rm 5433", "matches nothing"),
            ("--publish-rm 5432:81", "matches nothing"),
            ("--mount-rm /b", "matches nothing"),
            ("--label-rm shoal.alow", "matches nothing"),
            ("--label-rm shoal.api", "write `--container-label-rm shoal.api`"),
            ("--container-label-rm shoal.apy", "matches nothing"),
            ("--env-rm A=1", "write `--env-rm A`"),
        ] {
            cli.fails_with(&format!("shoal service update -d --env-add B=2 {flags} new"), error).await;
        }
        assert_eq!(cli.get("/services/new").await["Version"], version);

        cli.succeeds("shoal service create -d --name direct --network host -p published=81,target=81,mode=host far:1")
            .await;
        cli.fails_with("shoal service update -d --publish-rm 81 direct", "on the host network").await;
        let restrict = "shoal service update -d --network-rm host --publish-rm 81 --publish-add 127.0.0.1:81:81";
        cli.fails_with(&format!("{restrict} --update-failure-action rollback direct"), "failure action pause").await;
        cli.succeeds(&format!("{restrict} direct")).await;
        cli.fails_with("shoal service rollback -d direct", "to the host network").await;

        for flags in [
            "--publish-rm 5432",
            "--publish-rm 5432",
            "--mount-rm /old --mount-add type=tmpfs,target=/a",
            "--secret-rm none --env-rm NONE --label-rm shoal.sticky",
        ] {
            cli.succeeds(&format!("shoal service update -d {flags} new")).await;
        }
        let ports = cli.get("/services/new").await["Spec"]["EndpointSpec"]["Ports"].take();
        assert_eq!((ports.as_array().unwrap().len(), &ports[0]["PublishedPort"]), (1, &Value::from(8080)));
    })
    .await;
}

#[tokio::test]
async fn cli_manages_networks_secrets_configs() {
    served(async |cli| {
        cli.write("key", "hunter2");
        cli.write("conf", "a = 1");
        for line in [
            "shoal network create --attachable --label a=b back",
            "shoal network create front",
            "shoal network ls --filter label=a=b",
            "shoal secret create --label a=b key DIR/key",
            "shoal config create conf DIR/conf",
            "shoal secret ls",
            "shoal config inspect --pretty conf",
            "shoal service create -d --name new --network back,alias=db --secret key,target=/k,uid=7,mode=0400 \
             --config conf -p 8080:80 -p 53:53/udp far:1",
        ] {
            cli.succeeds(line).await;
        }
        assert_eq!(cli.get("/secrets/key").await["Spec"]["Labels"]["a"], "b");

        let spec = cli.get("/services/new").await["Spec"].take();
        let task = &spec["TaskTemplate"];
        assert_eq!(task["Networks"][0]["Target"], cli.get("/networks/back").await["Id"]);
        assert_eq!(task["Networks"][0]["Aliases"][0], "db");
        assert_eq!(task["ContainerSpec"]["Secrets"][0]["SecretID"], cli.get("/secrets/key").await["ID"]);
        assert_eq!(task["ContainerSpec"]["Secrets"][0]["File"]["Mode"], 0o400);
        assert_eq!(task["ContainerSpec"]["Configs"][0]["File"]["Name"], "/conf");

        cli.succeeds(
            "shoal service update -d --network-add front --network-rm back --secret-rm key --config-rm conf \
             --publish-rm 80 --endpoint-mode vip new",
        )
        .await;

        let spec = cli.get("/services/new").await["Spec"].take();
        let front_id = cli.get("/networks/front").await["Id"].take();
        assert_eq!(names(&spec["TaskTemplate"]["Networks"], "/Target"), [front_id.as_str().unwrap()]);
        assert_eq!(spec["TaskTemplate"]["ContainerSpec"]["Secrets"], Value::Null);
        assert_eq!(spec["EndpointSpec"]["Ports"].as_array().unwrap().len(), 1);

        cli.succeeds("shoal secret rm key").await;
        cli.succeeds("shoal config rm conf").await;
        cli.succeeds("shoal network rm back").await;
        cli.fails_with("shoal service create -d --secret key far:1", "secret key not found").await;
        cli.fails_with("shoal network rm back", "network back not found").await;
    })
    .await;
}

#[tokio::test]
async fn volume_place_assigns_the_node() {
    served(async |cli| {
        cli.succeeds("shoal volume place data node-b").await;
        cli.fails_with("shoal volume inspect data", "lives on node node-b").await;
        cli.fails_with("shoal volume create data", "shoal volume move data NODE").await;
        cli.succeeds("shoal volume place --force data node-c").await;
        cli.fails_with("shoal volume place data node-a", "The data is on node-c, which is not up").await;
        cli.succeeds("shoal volume place --force data node-a").await;
        cli.succeeds("shoal volume create data").await;
        cli.fails_with("shoal volume place data nowhere", "node nowhere not found").await;
        cli.fails_with("shoal volume place .x node-a", "not a valid name").await;
    })
    .await;
}

#[tokio::test]
async fn old_copy_survives_until_it_is_named() {
    served(async |cli| {
        cli.succeeds("shoal volume create data").await;
        cli.succeeds("shoal volume place --force data node-c").await;
        cli.write("data.tar", "");

        cli.fails_with("shoal volume rm data", "may be the last one").await;
        cli.fails_with("shoal volume rm --node node-a data", "may be the last one").await;
        cli.fails_with("shoal volume import data DIR/data.tar", "may have newer data").await;
        cli.succeeds("shoal volume prune --all").await;
        assert_eq!(cli.get("/shoal/volumes").await["volumes"][0]["copies"][0]["node"], "node-a");

        cli.succeeds("shoal volume rm --force data").await;
        let listed = cli.get("/shoal/volumes").await["volumes"][0].take();
        assert_eq!((&listed["node"], &listed["assigned"]), (&"node-a".into(), &false.into()));
    })
    .await;
}

#[tokio::test]
async fn stack_lifecycle() {
    served(async |cli| {
        cli.write("key.txt", "hunter2");
        cli.write("shop.yml", SHOP);
        cli.succeeds("shoal stack deploy -c DIR/shop.yml --dry-run shop").await;
        assert_eq!(cli.get("/services/shop_web").await["Spec"], Value::Null, "a dry run changes nothing");

        cli.succeeds("shoal stack deploy -c DIR/shop.yml -d shop").await;
        let web = cli.get("/services/shop_web").await;
        let db = cli.get("/services/shop_db").await;
        let secrets = &web["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"];
        assert_eq!(secrets[0]["SecretID"], cli.get("/secrets/shop_key").await["ID"]);

        cli.succeeds("shoal stack deploy -c DIR/shop.yml -d shop").await;
        assert_eq!(cli.get("/services/shop_web").await, web, "an unchanged service is not written again");

        cli.write(
            "shop.yml",
            &SHOP.replace("LEVEL: 3", "LEVEL: 4").replace("key.txt }", "key.txt, labels: { c: d } }"),
        );

        cli.succeeds("shoal stack deploy -c DIR/shop.yml -d shop").await;
        let changed = cli.get("/services/shop_web").await;
        assert_eq!(changed["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"][0], "LEVEL=4");
        assert_eq!(cli.get("/secrets/shop_key").await["Spec"]["Labels"]["c"], "d");
        assert_eq!(cli.get("/services/shop_db").await, db);

        cli.write("shop.yml", "services: { db: { image: far:1, deploy: { mode: global } } }");
        cli.succeeds("shoal stack deploy -c DIR/shop.yml -d shop").await;
        assert_eq!(cli.get("/services/shop_web").await, changed);

        // Without `-d`, the command waits until the tasks run.
        cli.succeeds("shoal stack deploy -c DIR/shop.yml --prune shop").await;
        assert_eq!(
            names(&cli.get("/networks").await, "/Name"),
            ["shop_default", "host", "shoal", "ingress", "bridge", "none"]
        );

        for gone in ["/services/shop_web", "/secrets/shop_key", "/configs/shop_conf"] {
            assert_eq!(cli.get(gone).await["ID"], Value::Null, "{gone}");
        }

        for line in ["ls", "services shop", "ps shop", "ps none", "rm shop none"] {
            cli.succeeds(&format!("shoal stack {line}")).await;
        }
        assert_eq!(cli.get("/services/shop_db").await["ID"], Value::Null);
        assert_eq!(names(&cli.get("/networks").await, "/Name"), ["host", "shoal", "ingress", "bridge", "none"]);
    })
    .await;
}

#[tokio::test]
async fn stack_deploy_checks_before_changing() {
    served(async |cli| {
        cli.write("key.txt", "hunter2");
        cli.write("shop.yml", SHOP);
        cli.write("key", "x");
        cli.succeeds("shoal secret create shop_key DIR/key").await;
        cli.fails_with("shoal stack deploy -c DIR/shop.yml -d shop", "belongs to no stack").await;
        assert_eq!(names(&cli.get("/networks").await, "/Name"), ["host", "shoal", "ingress", "bridge", "none"]);

        cli.write(
            "shop.yml",
            "services: { web: { image: far:1, networks: [n] } }\nnetworks: { n: { external: true } }",
        );

        cli.fails_with("shoal stack deploy -c DIR/shop.yml -d shop", "shoal network create n").await;
        cli.succeeds("shoal network create n").await;
        cli.succeeds("shoal stack deploy -c DIR/shop.yml -d shop").await;
        cli.fails_with("shoal stack deploy -c DIR/shop.yml -d ../shop", "begin with a letter").await;
    })
    .await;
}
