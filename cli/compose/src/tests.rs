//! Tests that read realistic and invalid Compose files.

use std::assert_matches;
use std::io;
use std::path::Path;

use bollard::models::{EndpointPortConfigProtocolEnum as Protocol, MountType, ServiceSpec, TaskSpecContainerSpec};

use super::*;

mod large_files;
mod restrictions;
mod single_machine;
mod variables;

const VOTING_APP: &str = r#"
version: "3.8"
x-logging: &logging
  logging:
    driver: json-file
    options: { max-size: "10m", max-file: "3" }
x-deploy: &deploy
  restart_policy: { condition: on-failure, delay: 5s, max_attempts: 3, window: 120s }
services:
  vote:
    image: "vote:${TAG:-latest}"
    <<: *logging
    command: ["python", "app.py"]
    environment:
      OPTION_A: Cats
      DEBUG: null
      LEVEL: 3
    ports: ["5000:80", "9000-9001:90-91/udp"]
    networks: { front: { aliases: [ballot] } }
    depends_on: [redis]
    deploy:
      <<: *deploy
      replicas: 2
      labels: [shoal.partition=fenced]
      update_config: { parallelism: 2, delay: 10s, order: start-first, failure_action: rollback, max_failure_ratio: 0.1 }
      rollback_config: { parallelism: 1 }
      resources:
        limits: { cpus: '0.50', memory: 50M, pids: 100 }
        reservations: { cpus: 0.25, memory: 20M }
      placement:
        constraints: ["node.labels.disk == ssd"]
        preferences: [{ spread: node.labels.zone }]
        max_replicas_per_node: 1
      endpoint_mode: dnsrr
    healthcheck: { test: curl -f http://localhost, interval: 1m30s, timeout: 10s, retries: 3, start_period: 40s }
  worker:
    image: worker
    env_file: [worker.env]
    entrypoint: sh -c 'exec worker --name "a b"'
    stop_grace_period: 30s
    stop_signal: SIGINT
    init: true
    cap_drop: [ALL]
    cap_add: [NET_BIND_SERVICE]
    ulimits: { nproc: 65535, nofile: { soft: 20000, hard: 40000 } }
    sysctls: { net.core.somaxconn: 1024 }
    extra_hosts: ["somehost:162.242.195.82", "six=::1"]
    security_opt: ["no-new-privileges:true"]
    userns_mode: private
    devices: ["/dev/fuse", "/dev/snd:/dev/sound:r"]
    labels: { a: b }
    tmpfs: /run:size=64m,mode=1770
    restart: unless-stopped
    deploy: { mode: global }
  redis:
    image: redis
    volumes:
      - data:/data
      - /etc/hosts:/host:ro
      - { type: tmpfs, target: /scratch, tmpfs: { size: 1g } }
    secrets:
      - key
      - { source: key, target: /run/key, uid: "103", mode: 0440 }
    configs: [{ source: conf, target: /etc/redis.conf }]
networks:
  front: { driver: overlay, attachable: true }
  unused: {}
volumes:
  data: { labels: { keep: "yes" } }
secrets:
  key: { file: ./key.txt }
  other: { external: true }
configs:
  conf: { external: { name: redis-conf-7 } }
"#;

fn context(read: &dyn Fn(&Path, usize) -> io::Result<Vec<u8>>) -> ReadContext<'_> {
    let variables = &|name: &str| match name {
        "TAG" => Some("v2".to_owned()),
        "HOME" => Some("/home/anna".to_owned()),
        _ => None,
    };
    let folder = Path::new("/srv/shop");
    ReadContext { check: &|_| Ok(()), stack: "shop", build: false, profiles: &[], folder, variables, read }
}

fn files(path: &Path, _: usize) -> io::Result<Vec<u8>> {
    match path.to_str() {
        Some("./key.txt") => Ok(b"hunter2".to_vec()),
        Some("worker.env") => Ok(b"# what it needs\nA=1\nexport B=\"two words\"\nTAG\nGONE\n\n".to_vec()),
        _ => Err(io::ErrorKind::NotFound.into()),
    }
}

fn stack(text: &str) -> Result<Stack, ComposeError> {
    read(&[text.to_owned()], &context(&files))
}

fn service(stack: &Stack, name: &str) -> ServiceSpec {
    let found = stack.services.iter().find(|service| service.name.as_deref() == Some(name));
    found.cloned().unwrap_or_else(|| panic!("no service {name}"))
}

fn container(spec: &ServiceSpec) -> TaskSpecContainerSpec {
    spec.task_template.clone().and_then(|task| task.container_spec).unwrap_or_default()
}

#[test]
fn counted_gpus_are_reserved_and_named_gpus_are_shared() {
    let read = |keys: &str| stack(&format!("services: {{ web: {{ image: a, {keys} }} }}"));
    let reserving =
        |device: &str| format!("deploy: {{ resources: {{ reservations: {{ devices: [{{ {device} }}] }} }} }}");

    for (keys, label, count) in [
        ("gpus: all, devices: [/dev/fuse, a.com/b=c]".to_owned(), Some("/dev/fuse,a.com/b=c,gpu=all"), None),
        ("gpus: [count: 2]".to_owned(), None, Some(2)),
        (reserving("capabilities: [gpu]"), Some("gpu=all"), None),
        (reserving("capabilities: [gpu], count: all"), Some("gpu=all"), None),
        (reserving("capabilities: [gpu], count: 1"), None, Some(1)),
        (reserving("capabilities: [gpu], device_ids: ['0', 3]"), Some("gpu=0,gpu=3"), None),
        (reserving("driver: cdi, device_ids: [a.com/gpu=0]"), Some("a.com/gpu=0"), None),
    ] {
        let stack = read(&keys).unwrap();
        let task = &serde_json::json!(stack.services)[0]["TaskTemplate"];
        let resource = &task["Resources"]["Reservations"]["GenericResources"][0]["DiscreteResourceSpec"];
        assert_eq!(task["ContainerSpec"]["Labels"]["shoal.devices"].as_str(), label, "{keys}");
        assert_eq!((resource["Value"].as_i64(), stack.warnings.len()), (count, 0), "{keys}");
    }

    for (device, error) in [("capabilities: [tpu]", "capability gpu"), ("driver: a, count: 1, device_ids: [a]", "both")]
    {
        let message = read(&reserving(device)).unwrap_err().to_string();
        assert!(message.contains("devices[0]") && message.contains(error), "{message}");
    }
}

#[test]
fn long_numbers_keep_their_digits() {
    for value in ["123456789012345678901", "-9223372036854775809", "0x123456789abcdef01", "0XFF", "1234567890123456789"]
    {
        for start in ["", "\u{feff}"] {
            let text =
                format!("{start}# Größe\nservices: {{ a: {{ image: a, environment: {{ A: &id {value}, B: *id }} }} }}");
            let env = container(&service(&stack(&text).unwrap(), "shop_a")).env.unwrap();
            assert_eq!(env, [format!("A={value}"), format!("B={value}")]);
        }
    }
}

#[test]
fn reads_host_network_and_generic_resources() {
    let text = "
services:
  agent:
    image: a
    networks: [outside]
    deploy: { resources: { reservations: { generic_resources: [discrete_resource_spec: { kind: gpu, value: 2 }] } } }
  web: { image: a, networks: [default, default] }
networks: { outside: { external: true, name: host } }";
    let services = serde_json::json!(stack(text).unwrap().services);
    let agent = &services[0]["TaskTemplate"];
    assert_eq!(agent["Networks"], serde_json::json!([{ "Target": "host" }]));
    assert_eq!(agent["Resources"]["Reservations"]["GenericResources"][0]["DiscreteResourceSpec"]["Value"], 2);
    assert_eq!(services[1]["TaskTemplate"]["Networks"].as_array().unwrap().len(), 1);
}

#[test]
fn voting_app_becomes_a_service_spec() {
    let stack = stack(VOTING_APP).unwrap();
    let vote = service(&stack, "shop_vote");
    let task = vote.task_template.clone().unwrap();
    assert_eq!(container(&vote).image.as_deref(), Some("vote:v2"));
    assert_eq!(container(&vote).env.unwrap(), ["DEBUG", "LEVEL=3", "OPTION_A=Cats"], "DEBUG is not set");
    assert_eq!(container(&vote).healthcheck.unwrap().test.unwrap(), ["CMD-SHELL", "curl -f http://localhost"]);
    assert_eq!(vote.mode.clone().unwrap().replicated.unwrap().replicas, Some(2));

    let labels = vote.labels.clone().unwrap();
    assert_eq!(labels["shoal.partition"], "fenced");
    assert_eq!((labels[NAMESPACE_LABEL].as_str(), labels[IMAGE_LABEL].as_str()), ("shop", "vote:v2"));

    let update = vote.update_config.clone().unwrap();
    assert_eq!(
        (update.parallelism, update.delay, update.max_failure_ratio),
        (Some(2), Some(10_000_000_000), Some(0.1))
    );

    let limits = task.resources.unwrap().limits.unwrap();
    assert_eq!((limits.nano_cpus, limits.memory_bytes, limits.pids), (Some(500_000_000), Some(50 << 20), Some(100)));
    assert_eq!(task.restart_policy.unwrap().max_attempts, Some(3));
    assert_eq!(task.log_driver.unwrap().options.unwrap()["max-file"], "3");

    let attached = &task.networks.unwrap()[0];
    assert_eq!(attached.target.as_deref(), Some("shop_front"));
    assert_eq!(attached.aliases.clone().unwrap(), ["vote", "ballot"]);

    let ports = vote.endpoint_spec.unwrap().ports.unwrap();
    let numbers: Vec<_> = ports.iter().map(|port| (port.published_port, port.target_port)).collect();
    assert_eq!(numbers, [(Some(5000), Some(80)), (Some(9000), Some(90)), (Some(9001), Some(91))]);
    assert_eq!(ports[2].protocol, Some(Protocol::UDP));

    assert!(stack.warnings.is_empty(), "{:?}", stack.warnings);
    assert_eq!(stack.dependencies["shop_vote"][0].service, "shop_redis");
}

#[test]
fn process_settings_reach_the_spec() {
    let worker = service(&stack(VOTING_APP).unwrap(), "shop_worker");
    let container = container(&worker);
    assert_eq!(container.command.unwrap(), ["sh", "-c", "exec worker --name \"a b\""]);
    assert_eq!(container.env.unwrap(), ["A=1", "B=two words", "TAG=v2"]);
    assert_eq!(container.hosts.unwrap(), ["162.242.195.82 somehost", "::1 six"]);
    assert_eq!(container.stop_grace_period, Some(30_000_000_000));
    assert_eq!(container.privileges.unwrap().no_new_privileges, Some(true));

    let labels = container.labels.unwrap();
    let asked = ["a", "shoal.userns", "shoal.devices"].map(|label| labels[label].as_str());
    assert_eq!(asked, ["b", "private", "/dev/fuse,/dev/snd:/dev/sound:r"]);

    let ulimits = container.ulimits.unwrap();
    let nofile = ulimits.iter().find(|ulimit| ulimit.name.as_deref() == Some("nofile")).unwrap();
    assert_eq!((nofile.soft, nofile.hard), (Some(20_000), Some(40_000)));
    assert!(worker.mode.unwrap().global.is_some());

    let tmpfs = container.mounts.unwrap()[0].tmpfs_options.clone().unwrap();
    assert_eq!((tmpfs.size_bytes, tmpfs.mode), (Some(64 << 20), Some(0o1770)));
}

#[test]
fn object_names_get_the_stack_prefix() {
    let stack = stack(VOTING_APP).unwrap();
    let container = container(&service(&stack, "shop_redis"));
    let mounts = container.mounts.unwrap();
    assert_eq!((mounts[0].typ, mounts[0].source.as_deref()), (Some(MountType::VOLUME), Some("shop_data")));
    assert_eq!(mounts[0].volume_options.clone().unwrap().labels.unwrap()["keep"], "yes");
    assert_eq!((mounts[1].typ, mounts[1].read_only), (Some(MountType::BIND), Some(true)));
    assert_eq!(mounts[2].tmpfs_options.clone().unwrap().size_bytes, Some(1 << 30));

    let secrets = container.secrets.unwrap();
    let file = secrets[1].file.clone().unwrap();
    assert_eq!(
        (secrets[0].secret_name.as_deref(), file.mode, file.uid.as_deref()),
        (Some("shop_key"), Some(0o440), Some("103"))
    );
    assert_eq!(container.configs.unwrap()[0].config_name.as_deref(), Some("redis-conf-7"));
    assert_eq!(stack.secrets.len(), 1, "no service uses `other`");
    assert_eq!(stack.secrets[0].data.as_deref(), Some(&b"hunter2"[..]));
    assert!(!format!("{:?}", stack.secrets).contains("hunter2"), "the debug output contains a secret");
    assert_eq!(stack.configs[0].data, None);

    let networks: Vec<&str> = stack.networks.iter().map(|network| network.name.as_str()).collect();
    assert_eq!(networks, ["shop_default", "shop_front"], "unused networks are omitted");
}

#[test]
fn later_file_overrides_earlier_file() {
    let first = "services: { web: { image: a, ports: ['80:80'], environment: { A: 1, B: 2 } } }";
    let second = "services: { web: { image: b, ports: ['81:81'], environment: { B: 3 } } }";
    let stack = read(&[first.to_owned(), second.to_owned()], &context(&files)).unwrap();
    let web = service(&stack, "shop_web");
    assert_eq!(container(&web).image.as_deref(), Some("b"));
    assert_eq!(container(&web).env.unwrap(), ["A=1", "B=3"]);
    assert_eq!(web.endpoint_spec.unwrap().ports.unwrap().len(), 2);
}

/// The expected result is the same as for `docker stack deploy -c base.yml -c prod.yml`.
#[test]
fn lists_and_maps_merge_like_docker() {
    let base = r#"
services:
  web:
    image: web
    command: [serve, all]
    environment: [A=1, B=2, "C=x=y"]
    labels: [tier=front, old]
    env_file: worker.env
    cap_add: [NET_ADMIN]
    ports: ["80:80", "53:53/udp", "7000-7001:70-71"]
    volumes: ["data:/data", "/srv/a:/a"]
    secrets: [key]
    networks: [front]
    deploy: { labels: [a=1], placement: { constraints: ["node.role == worker"] } }
volumes: { data: {}, other: {} }
secrets: { key: { file: ./key.txt } }
networks: { front: {}, back: {} }
"#;
    let prod = r#"
services:
  web:
    command: [serve]
    environment: { B: 3, D: 4 }
    labels: { tier: back }
    env_file: [more.env]
    cap_add: [NET_ADMIN, SYS_TIME]
    ports: [{ target: 81, published: 80 }, "53:53", "7001:72"]
    volumes: ["other:/data:ro", "/srv/a:/a"]
    secrets: [{ source: key, mode: 0400 }]
    networks: { back: { aliases: [shop] } }
    deploy: { labels: { b: 2 }, placement: { constraints: ["node.labels.disk == ssd"] } }
    healthcheck:
"#;
    let read_file = |path: &Path, bytes_max| match path.to_str() {
        Some("more.env") => Ok(b"A=9\nE=5\n".to_vec()),
        _ => files(path, bytes_max),
    };

    let stack = read(&[base.to_owned(), prod.to_owned()], &context(&read_file)).unwrap();
    let web = service(&stack, "shop_web");
    let container = container(&web);
    assert_eq!(container.args.unwrap(), ["serve"]);
    assert_eq!(container.env.unwrap(), ["A=1", "B=3", "C=x=y", "D=4", "E=5", "TAG=v2"].map(str::to_owned));
    let labels = container.labels.unwrap();
    assert_eq!((labels["tier"].as_str(), labels["old"].as_str()), ("back", ""));
    assert_eq!(container.capability_add.unwrap(), ["CAP_NET_ADMIN", "CAP_SYS_TIME"]);

    let mounts = container.mounts.unwrap();
    let mounts: Vec<_> = mounts.iter().map(|mount| (mount.source.as_deref().unwrap(), mount.read_only)).collect();
    assert_eq!(mounts, [("shop_other", Some(true)), ("/srv/a", None)]);
    assert_eq!(container.secrets.unwrap().len(), 1);

    let ports = web.endpoint_spec.unwrap().ports.unwrap();
    let ports: Vec<_> = ports.iter().map(|port| (port.published_port.unwrap(), port.target_port.unwrap())).collect();
    assert_eq!(ports, [(53, 53), (7000, 70), (80, 81), (53, 53), (7001, 72)]);
    let task = web.task_template.unwrap();
    assert_eq!((task.networks.unwrap().len(), task.placement.unwrap().constraints.unwrap().len()), (2, 2));
    assert_eq!(web.labels.unwrap().len(), 4);
}

#[test]
fn bind_sources_are_relative_to_the_file() {
    let text = "services: { web: { image: a, volumes: ['./conf/../a.conf:/etc/a', '~/b:/b:ro', '..:/c', \
                {type: bind, source: d, target: /d}] } }";
    let mounts = container(&service(&stack(text).unwrap(), "shop_web")).mounts.unwrap();
    let sources: Vec<_> = mounts.iter().map(|mount| mount.source.as_deref().unwrap()).collect();
    assert_eq!(sources, ["/srv/shop/a.conf", "/home/anna/b", "/srv", "/srv/shop/d"]);
}

#[test]
fn harmless_keys_share_one_warning() {
    let text = r#"
services:
  web:
    image: a
    expose: [80]
    platform: linux/amd64
    shm_size: 256m
    volumes: [{ type: bind, source: /srv, target: /srv, bind: { create_host_path: true } }]
    networks: [front]
networks:
  front: { driver: bridge, ipam: { config: [{ subnet: 10.1.1.0/24 }] }, driver_opts: { encrypted: "", mtu: 1400 } }
"#;

    let stack = stack(text).unwrap();
    let [bind, harmless] = &stack.warnings[..] else { panic!("{:#?}", stack.warnings) };
    assert!(bind.starts_with("bind mount /srv: `create_host_path` is ignored"), "{bind}");
    assert!(harmless.ends_with("`driver: bridge`, `expose`, `platform`, the network option `mtu`"), "{harmless}");
    let mounts = container(&service(&stack, "shop_web")).mounts.unwrap();
    assert_eq!(mounts[0].tmpfs_options.clone().unwrap().size_bytes, Some(256 << 20));
}

/// The specs must match what a node returns. Otherwise every deployment of an unchanged file would cause an update.
#[test]
fn values_are_normalized_like_on_a_node() {
    let text = r#"
services:
  once: { image: a, deploy: { mode: replicated-job } }
  web:
    image: a
    extra_hosts: ["host.docker.internal:host-gateway", "six:[::0:1]"]
    security_opt: ["no-new-privileges:false"]
    logging: { options: { max-size: 1m } }
    tmpfs: ["/run:rw,noexec,nosuid,size=64m", "/fixed:ro"]
    volumes: ["data:/data", "/a:/a:rprivate"]
    healthcheck: { test: [HTTP, 80] }
    networks: { default: { aliases: [web, www] } }
volumes: { data: { driver: local } }
"#;
    let stack = stack(text).unwrap();
    let job = service(&stack, "shop_once").mode.unwrap().replicated_job.unwrap();
    assert_eq!((job.max_concurrent, job.total_completions), (Some(1), Some(1)));

    let web = service(&stack, "shop_web");
    let container = container(&web);
    let task = web.task_template.unwrap();
    assert_eq!(container.hosts.unwrap(), ["169.254.1.1 host.docker.internal", "::1 six"]);
    assert_eq!(container.labels.unwrap()["shoal.new-privileges"], "true");
    assert_eq!(container.healthcheck.unwrap().test.unwrap(), ["HTTP", "80", "/"]);
    assert_eq!(task.log_driver.unwrap().name.as_deref(), Some("json-file"));
    assert_eq!(task.networks.unwrap()[0].aliases.clone().unwrap(), ["web", "www"]);

    let mounts = container.mounts.unwrap();
    assert_eq!(mounts[0].tmpfs_options.clone().unwrap().size_bytes, Some(64 << 20));
    assert_eq!((mounts[0].read_only, mounts[1].read_only), (None, Some(true)));
    assert_eq!((&mounts[2].volume_options.clone().unwrap().driver_config, &mounts[3].bind_options), (&None, &None));
    assert_eq!(stack.warnings, Vec::<String>::new());
}

#[test]
fn shared_volumes_keep_driver_options() {
    let text = "services: { web: { image: a, volumes: [films:/films] } }\n\
                volumes: { films: { driver: local, driver_opts: { type: nfs, o: 'addr=192.0.2.9,ro', device: ':/films' } } }";
    let stack = stack(text).unwrap();
    let mount = container(&service(&stack, "shop_web")).mounts.unwrap().remove(0);
    let driver = mount.volume_options.unwrap().driver_config.unwrap();
    let options = driver.options.unwrap();
    let expected = [("type", "nfs"), ("o", "addr=192.0.2.9,ro"), ("device", ":/films")];
    assert_eq!(options, expected.map(|(option, value)| (option.to_owned(), value.to_owned())).into());
    assert_eq!((mount.source.as_deref(), driver.name.as_deref()), (Some("shop_films"), Some("local")));
}

#[test]
fn errors_include_the_key_path() {
    for (text, part) in [
        ("services: { web: { image: a, priviledged: true } }", "services.web.priviledged: is not supported: remove it"),
        ("services: { web: { image: a, network_mode: none } }", "services.web.network_mode: is not supported: every"),
        ("services: { web: { image: a, cpu_shares: 5 } }", "use `cpus`"),
        ("services: { web: { image: a, security_opt: ['sandbox:own'] } }", "services.web.security_opt[0]: is not"),
        (
            "services: { web: { image: a, deploy: { replicas: many } } }",
            "services.web.deploy.replicas: expected a whole number",
        ),
        ("services: { web: { image: a, deploy: { replicas: -1 } } }", "not negative"),
        ("services: { web: { init: true } }", "services.web: has no image"),
        ("services: { web: { image: a, ports: ['x:80'] } }", "services.web.ports[0]: \"x\" is not a port"),
        ("services: { web: { image: a, ports: ['1-2:1-3'] } }", "differ in length"),
        ("services: { web: { image: a, volumes: ['data:/x'] } }", "\"data\" is not declared"),
        ("services: { web: { image: a, secrets: [none] } }", "services.web.secrets[0]: \"none\" is not declared"),
        ("services: { web: { image: a, networks: [none] } }", "services.web.networks[0]: the network \"none\""),
        ("services: { web: { image: a, healthcheck: { interval: soon } } }", "\"soon\" is not a duration"),
        ("services: { web: { image: a, command: \"sh 'x\" } }", "has no closing quote"),
        (
            "services: { web: { image: '${IMAGE:?say which}' } }",
            "services.web.image: the variable IMAGE is required: say which",
        ),
        ("services: { web: { image: a, deploy: { mode: global, replicas: 2 } } }", "remove `replicas`"),
        ("services: { web: { image: a, extends: { service: b } } }", "services.web.extends: the service \"b\" is not"),
        ("services: { web: { image: a, extra_hosts: [a=b] } }", "services.web.extra_hosts[0]: \"b\" is not an IP"),
        ("secrets: { a: { file: gone } }\nservices: {}", "secrets.a.file: cannot read gone"),
        ("include: [other.yml]", "include[0]: cannot read ./other.yml"),
        ("{}", "declares no services"),
        ("services: [", "not a valid YAML file"),
    ] {
        let error = stack(text).unwrap_err().to_string();
        assert!(error.contains(part), "{text}\n  error:    {error}\n  expected: {part}");
    }
}

#[test]
fn alias_bombs_and_deep_nesting_fail() {
    let mut text = String::from("x-0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for level in 1..9 {
        let before = format!("*a{}, ", level - 1).repeat(10);
        text.push_str(&format!("x-{level}: &a{level} [{before}]\n"));
    }
    assert_matches!(stack(&text), Err(ComposeError::Yaml(_)));

    let deep = format!("x-a: {}1{}", "[".repeat(5_000), "]".repeat(5_000));
    assert_matches!(stack(&deep), Err(ComposeError::Yaml(_)));
}

fn built(texts: &[&str]) -> Result<Stack, ComposeError> {
    let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();
    read(&texts, &ReadContext { build: true, ..context(&files) })
}

#[test]
fn builds_are_merged_and_named() {
    let over = "services: { Web: { build: { dockerfile: ci/File, args: [TAG, UNSET] } } }";
    let stack = built(&["services: { Web: { build: app } }", over]).unwrap();

    let build = &stack.builds["shop-web"];
    assert_eq!(build.context, Path::new("/srv/shop/app"));
    assert_eq!(build.dockerfile, Some(Dockerfile::Path("/srv/shop/app/ci/File".into())));
    assert_eq!(build.args, BTreeMap::from([("TAG".to_owned(), "v2".to_owned())]));
    assert_eq!(container(&stack.services[0]).image.as_deref(), Some("shop-web"));
}

#[test]
fn build_secrets_stay_out_of_the_cluster() {
    let text = "services: { a: { build: { secrets: [{ source: token, target: npm }, both] }, secrets: [both] } }";
    let stack = built(&[text, "secrets: { token: { content: hunter2 }, both: { content: x } }"]).unwrap();

    assert_eq!(stack.builds["shop-a"].secrets.0["npm"], b"hunter2");
    let unset = "secrets: { token: { environment: UNSET }, both: { content: x } }";
    assert_eq!(read(&[text.to_owned(), unset.to_owned()], &context(&files)).unwrap().secrets, stack.secrets);
    assert_eq!(stack.secrets.iter().map(|secret| &secret.name).collect::<Vec<_>>(), ["shop_both"]);
    assert!(built(&[text, "secrets: { token: { external: true }, both: { content: x } }"]).is_err());
}

#[test]
fn builds_are_validated_only_on_request() {
    for (text, expected) in [
        ("services: { a: { image: x, build: { ssh: [default] } } }", "services.a.build.ssh: is not supported"),
        ("services: { a: { image: x, build: a }, b: { image: x, build: b } }", "builds x differently"),
    ] {
        assert!(built(&[text]).unwrap_err().to_string().contains(expected), "{text}");
        assert!(stack(text).unwrap().builds.is_empty(), "{text}");
    }
}
