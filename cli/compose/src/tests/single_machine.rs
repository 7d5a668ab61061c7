//! Tests the keys of files that were written for Docker Compose. The results match `docker compose config`.

use serde_json::{Value, json};

use super::*;

/// Reads the first file, which can refer to the others.
pub(super) fn project(files: &[(&str, &str)]) -> Result<Stack, ComposeError> {
    let read_file = |path: &Path, _| {
        let path = shoal_api::paths::clean(&format!("/{}", path.display()));
        let found = files.iter().find(|(name, _)| *name == &path[1..]);
        found.map(|(_, text)| text.as_bytes().to_vec()).ok_or(io::Error::from(io::ErrorKind::NotFound))
    };
    read(&[files[0].1.to_owned()], &ReadContext { build: true, ..context(&read_file) })
}

pub(super) fn with_keys(keys: &str) -> Value {
    json!(stack(&format!("services: {{ web: {{ image: a, {keys} }} }}")).unwrap().services[0])
}

#[test]
fn profiles_select_services() {
    let text = "services: { a: { image: i, profiles: [] }, b: { image: i, profiles: [x, y] }, \
                c: { extends: b, profiles: [z], depends_on: [b] } }";
    for (profiles, skipped) in [("", "shop_b shop_c"), ("z", "shop_b"), ("w,y", ""), ("*", "")] {
        let profiles: Vec<String> = profiles.split(',').map(str::to_owned).collect();
        let stack = read(&[text.to_owned()], &ReadContext { profiles: &profiles, ..context(&files) }).unwrap();
        assert_eq!(stack.skipped.join(" "), skipped);
        assert_eq!(stack.services.len() + stack.skipped.len(), 3);
    }
    assert!(stack("services: { a: { image: i, profiles: [x] } }").unwrap_err().to_string().contains("--profile"));
}

#[test]
fn addresses_limit_ports() {
    for (port, name) in [
        ("'127.0.0.1:80:80'", Some("@127.0.0.1")),
        ("'127.0.0.2::80/udp'", Some("@127.0.0.2")),
        ("'[::1]:80:80'", Some("@::1")),
        ("'::ffff:127.0.0.1:80:80'", Some("@127.0.0.1")),
        ("{ target: 80, host_ip: 127.0.0.1, name: web }", Some("web@127.0.0.1")),
        ("'100.64.0.5:80:80'", Some("@100.64.0.5")),
        ("{ target: 80, host_ip: 'fd00::5' }", Some("@fd00::5")),
        ("'0.0.0.0:80:80'", None),
    ] {
        assert_eq!(with_keys(&format!("ports: [{port}]"))["EndpointSpec"]["Ports"][0]["Name"].as_str(), name, "{port}");
    }
    assert!(stack("services: { a: { image: i, ports: [{ target: 80, host_ip: db.lan }] } }").is_err());
}

#[test]
fn deploy_overrides_resource_keys() {
    let keys = "cpus: 0.5, mem_limit: 1k, mem_reservation: 512, pids_limit: 9";
    let expected = json!({
        "Limits": { "NanoCPUs": 500_000_000, "MemoryBytes": 1024, "Pids": 9 },
        "Reservations": { "MemoryBytes": 512 },
    });
    assert_eq!(with_keys(keys)["TaskTemplate"]["Resources"], expected);

    let both = with_keys("cpus: 2, mem_limit: 1k, pids_limit: -1, deploy: { resources: { limits: { cpus: 1 } } }");
    assert_eq!(both["TaskTemplate"]["Resources"]["Limits"], json!({ "NanoCPUs": 1_000_000_000, "MemoryBytes": 1024 }));
}

#[test]
fn devices_and_vendors_become_labels() {
    for (keys, devices, vendor) in [
        ("devices: [{ source: /dev/a, target: /dev/b, permissions: r }]", Some("/dev/a:/dev/b:r"), None),
        ("runtime: nvidia", Some("gpu=all"), Some("nvidia")),
        ("runtime: nvidia, environment: ['NVIDIA_VISIBLE_DEVICES=0,2']", Some("gpu=0,gpu=2"), Some("nvidia")),
        ("runtime: nvidia, environment: [NVIDIA_VISIBLE_DEVICES=void]", None, None),
        ("runtime: nvidia, gpus: [count: 1]", None, Some("nvidia")),
        ("gpus: [driver: amd]", Some("gpu=all"), Some("amd")),
    ] {
        let labels = &with_keys(keys)["TaskTemplate"]["ContainerSpec"]["Labels"];
        assert_eq!(
            (labels["shoal.devices"].as_str(), labels["shoal.gpu-vendor"].as_str()),
            (devices, vendor),
            "{keys}"
        );
    }
}

#[test]
fn extended_service_keeps_the_paths_of_its_file() {
    let own = "services: { web: { extends: { file: sub/base.yml, service: b }, environment: [B=own], \
               devices: ['/dev/zero:/dev/x'], volumes: ['./y:/y'] } }";
    let base = "services: { a: { image: 'i:$TAG', build: app, env_file: e.env, volumes: ['./x:/x'] }, \
                b: { extends: a, environment: { A: 1, B: 2 }, devices: ['/dev/full:/dev/x'] } }";
    let stack = project(&[("", own), ("sub/base.yml", base), ("sub/e.env", "E=sub")]).unwrap();

    assert_eq!(stack.services.len(), 1);
    assert_eq!(stack.builds["i:v2"].context, Path::new("/srv/shop/sub/app"));
    let container = container(&stack.services[0]);
    assert_eq!(container.env.unwrap(), ["A=1", "B=own", "E=sub"]);
    assert_eq!(container.labels.unwrap()["shoal.devices"], "/dev/zero:/dev/x");
    let sources: Vec<_> = container.mounts.unwrap().into_iter().filter_map(|mount| mount.source).collect();
    assert_eq!(sources, ["/srv/shop/sub/x", "/srv/shop/y"]);
}

#[test]
fn included_file_has_its_own_directory_and_variables() {
    let included = "services: { db: { image: '$NAME:$TAG', build: {}, environment: [NAME], user: a, secrets: [key] } }\n\
                    secrets: { key: { file: key.txt } }";
    let stack = project(&[
        ("", "include: [db/compose.yml]\nservices: { db: { user: b }, web: { image: 'w${NAME:-}' } }"),
        ("db/compose.yml", included),
        ("db/.env", "NAME=pg\nTAG=unused"),
        ("db/key.txt", "hunter2"),
    ]);
    let stack = stack.unwrap();

    let db = container(&service(&stack, "shop_db"));
    assert_eq!((db.user.as_deref(), db.env.unwrap()), (Some("b"), vec!["NAME=pg".to_owned()]));
    assert_eq!(stack.builds["pg:v2"].context, Path::new("/srv/shop/db"));
    assert_eq!(stack.secrets[0].data.as_deref(), Some(&b"hunter2"[..]));
    assert_eq!(container(&service(&stack, "shop_web")).image.as_deref(), Some("w"));
}

#[test]
fn cycles_and_large_expansions_fail() {
    let wide = |file: &str| format!("include: [{}]", format!("{file},").repeat(100));
    let copies: String = (0..100).map(|number| format!("s{number}: {{ extends: big }},")).collect();
    let copies = format!("services: {{ {copies} big: {{ image: {} }} }}", "i".repeat(1 << 20));

    for (text, part) in [
        ("services: { a: { extends: b }, b: { extends: a } }", "cycle"),
        ("services: { a: { extends: { file: own.yml, service: a } } }", "cycle"),
        ("include: [own.yml]", "cycle"),
        (&wide("wide.yml"), "more than 64 MiB"),
        (&copies, "more than 64 MiB"),
    ] {
        let error = project(&[("own.yml", text), ("wide.yml", &wide("empty.yml")), ("empty.yml", "")]).unwrap_err();
        assert!(error.to_string().contains(part), "{error}");
    }
}

#[test]
fn tags_replace_earlier_values() {
    let base = "services: { db: { image: i, ports: ['5432:5432'], environment: { A: a, B: b } } }";
    for (keys, ports, variables) in [
        ("ports:  !override ['127.0.0.1:15432:5432']", vec![15432], json!(["A=a", "B=b"])),
        ("ports: !reset []\n    environment:\n      !override\n      C: c", vec![], json!(["C=c"])),
        ("command: [a]\n    environment: { C: c, A: !reset null }", vec![5432], json!(["B=b", "C=c"])),
    ] {
        let merged = [base.to_owned(), format!("services:\n  db:\n    {keys}")];
        let extended =
            [format!("services:\n  base: {}\n  db:\n    extends: base\n    {keys}", &base[16..base.len() - 2])];

        for texts in [&merged[..], &extended] {
            let service = json!(read(texts, &context(&files)).unwrap().services.last());
            let published = service["EndpointSpec"]["Ports"].as_array().into_iter().flatten();
            assert_eq!(Vec::from_iter(published.map(|port| port["PublishedPort"].as_i64().unwrap())), ports, "{keys}");
            assert_eq!(service["TaskTemplate"]["ContainerSpec"]["Env"], variables, "{keys}");
        }
    }
}

#[test]
fn skipped_service_needs_no_secret() {
    let text = "{ services: { a: { image: i }, b: { image: i, profiles: [x], secrets: [key] } }, \
                secrets: { key: { file: ./missing } } }";
    assert_eq!(project(&[("compose.yaml", text)]).unwrap().secrets, []);
}

#[test]
fn included_secret_reads_the_variables_of_its_directory() {
    let included = "{ services: { a: { image: i } }, secrets: { key: { environment: KEY } } }";
    let stack = project(&[("compose.yaml", "include: [db/db.yaml]"), ("db/db.yaml", included), ("db/.env", "KEY=k")]);
    assert_eq!(stack.unwrap().secrets[0].data, Some(b"k".to_vec()));
}

/// Merges two definitions of the service `web`.
fn overridden(base: &str, over: &str) -> Stack {
    let objects = "{ dev: { external: true }, prod: { external: true } }";
    let base = format!("services: {{ web: {{ image: a, {base} }} }}\nconfigs: {objects}\nsecrets: {objects}");
    let over = format!("services: {{ web: {{ {over} }} }}");
    read(&[base, over], &ReadContext { build: true, ..context(&files) }).unwrap()
}

#[test]
fn name_without_a_value_overrides_if_it_is_set() {
    let stack = overridden(
        "environment: [TAG=dev], build: { context: app, args: [TAG=dev] }",
        "environment: [TAG], build: { args: { TAG: null } }",
    );
    assert_eq!(container(&stack.services[0]).env.unwrap(), ["TAG=v2"]);
    assert_eq!(stack.builds["a"].args["TAG"], "v2");
}

#[test]
fn null_removes_a_command() {
    let stack = overridden("command: [a], entrypoint: b", "command: null, entrypoint: null");
    let container = container(&stack.services[0]);
    assert_eq!((container.args, container.command), (None, None));
}

#[test]
fn included_files_must_agree() {
    let with = |second: &str| {
        project(&[
            ("compose.yaml", "include: [a/a.yml, b/b.yml]"),
            ("a/a.yml", "include: [../db/db.yml]"),
            ("b/b.yml", second),
            ("db/db.yml", "services: { db: { image: i, volumes: ['./x:/x'] } }"),
        ])
    };
    assert_eq!(with("include: [../db/db.yml]").unwrap().services.len(), 1);

    let error = with("services: { db: { image: other } }").unwrap_err().to_string();
    assert!(error.starts_with("include[1]: an earlier include defines services.db differently"), "{error}");
}

#[test]
fn tags_apply_through_aliases_and_merge_keys() {
    let base = "services: { db: { image: i, ports: ['1:1'] } }";
    let anchors = "x-a: &closed !override []\nx-b: &reset\n  ports: !reset []\nx-c: &other\n  user: u";
    for (keys, count) in
        [("ports: *closed", 0), ("<<: *reset", 0), ("<<: [*other, *reset]", 0), ("<<: *reset\n    ports: ['2:2']", 2)]
    {
        let over = format!("{anchors}\nservices:\n  db:\n    {keys}");
        let service = read(&[base.to_owned(), over], &context(&files)).unwrap().services.remove(0);
        let ports = service.endpoint_spec.and_then(|endpoint| endpoint.ports).unwrap_or_default();
        assert_eq!(ports.len(), count, "{keys}");
    }
}

#[test]
fn empty_entrypoint_removes_the_entrypoint_of_the_image() {
    for keys in ["entrypoint: [], command: [a]", "entrypoint: '', command: a"] {
        assert_eq!(with_keys(keys)["TaskTemplate"]["ContainerSpec"]["Command"], json!([""]), "{keys}");
    }
}

#[test]
fn overrides_replace_conflicting_settings() {
    for (base, over) in [
        ("healthcheck: { test: x }", "healthcheck: { disable: true }"),
        ("logging: { driver: json-file, options: { max-size: 10m } }", "logging: { driver: journald }"),
        ("configs: [{ source: dev, target: /c }]", "configs: [{ source: prod, target: /c }]"),
        ("secrets: [dev]", "secrets: [{ source: prod, target: /run/secrets/dev }]"),
        ("tmpfs: ['/tmp:size=1m']", "tmpfs: '/tmp:size=2m'"),
        ("volumes: ['./a:/data/']", "volumes: ['./b:/data']"),
    ] {
        assert_eq!(overridden(base, over), overridden(over, ""), "{over}");
    }
}

#[test]
fn list_and_map_of_hosts_are_merged() {
    let base = "extra_hosts: ['a:192.0.2.1', 'a:::1', 'b=192.0.2.1']";
    let stack = overridden(base, "extra_hosts: { b: '192.0.2.2' }");
    assert_eq!(container(&stack.services[0]).hosts.unwrap(), ["192.0.2.1 a", "::1 a", "192.0.2.2 b"]);
}

#[test]
fn repeated_ports_and_mounts_count_once() {
    assert_eq!(with_keys("ports: ['0.0.0.0:80:80', '[::]:80:80']"), with_keys("ports: ['80:80']"));
    assert_eq!(with_keys("volumes: ['/a:/x/', '/b:/y', '/c:/x']"), with_keys("volumes: ['/b:/y', '/c:/x']"));
}

#[test]
fn relative_device_starts_at_its_file() {
    let text = "services: { db: { image: i, volumes: ['data:/data'] } }\n\
                volumes: { data: { driver_opts: { type: none, o: bind, device: ./data } } }";
    for (own, expected) in [(text, "/srv/shop/data"), ("include: [db/db.yml]", "/srv/shop/db/data")] {
        let stack = project(&[("compose.yaml", own), ("db/db.yml", text)]).unwrap();
        let mounts = json!(container(&stack.services[0]).mounts);
        assert_eq!(mounts[0]["VolumeOptions"]["DriverConfig"]["Options"]["device"], expected);
    }
}

#[test]
fn later_env_file_refers_to_its_own_values() {
    for own in [
        "services: { a: { image: i, env_file: [dev.env, prod.env] } }",
        "include: [{ path: a.yml, env_file: [dev.env, prod.env] }]",
    ] {
        let stack = project(&[
            ("compose.yaml", own),
            ("a.yml", "services: { a: { image: i, environment: [FLAGS, HOST, URL] } }"),
            ("dev.env", "HOST=dev\nFLAGS=a"),
            ("prod.env", "HOST=prod\nURL=//$HOST\nFLAGS=${FLAGS}b"),
        ]);
        let variables = container(&stack.unwrap().services[0]).env.unwrap();
        assert_eq!(variables, ["FLAGS=ab", "HOST=prod", "URL=//prod"], "{own}");
    }
}

#[test]
fn rest_of_an_overridden_range_keeps_its_address() {
    assert_eq!(
        overridden("ports: ['[::1]:80-81:90-91/udp']", "ports: ['81:1/udp']"),
        overridden("ports: ['[::1]:80:90/udp', '81:1/udp']", "")
    );
}

#[test]
fn included_files_can_share_a_secret() {
    let included = "services: { a: { image: i, secrets: [key] } }\nsecrets: { key: { file: ../key } }";
    let own = "include: [a/a.yml, b/b.yml]";
    let stack = project(&[("compose.yaml", own), ("a/a.yml", included), ("b/b.yml", included), ("key", "k")]);
    assert_eq!(stack.unwrap().secrets.len(), 1);
}

#[test]
fn empty_profile_is_the_default() {
    assert!(overridden("profiles: ['${UNSET:-}']", "").skipped.is_empty());
}

#[test]
fn mount_replaces_shm_size() {
    for mount in ["volumes: ['/dev/shm:/dev/shm']", "volumes: [{ type: tmpfs, target: /dev/shm }]"] {
        assert_eq!(with_keys(&format!("shm_size: 1g, {mount}")), with_keys(mount));
    }
}

#[test]
fn published_port_zero_is_chosen_by_the_cluster() {
    for port in ["'0:80'", "{ target: 80, published: 0 }", "{ target: 80, published: '${UNSET:-}' }"] {
        assert_eq!(with_keys(&format!("ports: [{port}]")), with_keys("ports: [80]"), "{port}");
    }
}

#[test]
fn command_keeps_escapes_and_quoted_hashes() {
    let service = with_keys(r##"command: 'printf "a\n" ''b\n'' c\\n d#e "#f"'"##);
    assert_eq!(service["TaskTemplate"]["ContainerSpec"]["Args"], json!(["printf", "a\n", "b\\n", "c\\n", "d#e", "#f"]));
}

#[test]
fn port_without_a_number_replaces_no_published_port() {
    let (base, over) =
        ("services: { a: { image: i, ports: ['80:8080', '81'] } }", "services: { a: { ports: [80, 81] } }");
    let stack = built(&[base, over]).unwrap();

    let ports = service(&stack, "shop_a").endpoint_spec.unwrap().ports.unwrap();
    let ports: Vec<_> = ports.iter().map(|port| (port.published_port, port.target_port.unwrap())).collect();
    assert_eq!(ports, [(Some(80), 8080), (None, 80), (None, 81)]);
}

#[test]
fn tag_ends_with_its_file() {
    let common = "services: { dev: { image: i, environment: [DEBUG=1] }, \
                  web: { extends: dev, environment: !override [LOG=warn] } }";
    let files = |path: &Path, _| match path.file_name() {
        Some(name) if name == "common.yml" => Ok(common.as_bytes().to_vec()),
        _ => Err(io::ErrorKind::NotFound.into()),
    };

    for over in ["services: { web: { extends: { file: common.yml, service: web } } }", "include: [common.yml]"] {
        let texts = ["services: { web: { image: i, environment: [DATABASE=db] } }".to_owned(), over.to_owned()];
        let stack = read(&texts, &context(&files)).unwrap();
        assert_eq!(container(&service(&stack, "shop_web")).env.unwrap(), ["DATABASE=db", "LOG=warn"], "{over}");
    }
}

#[test]
fn commit_id_that_looks_like_a_huge_number_stays_text() {
    let stack = stack("services: { a: { image: i, environment: { COMMIT: 12e34567 } } }").unwrap();
    assert_eq!(container(&service(&stack, "shop_a")).env.unwrap(), ["COMMIT=12e34567"]);
}

#[test]
fn only_relative_paths_belong_to_the_project() {
    let mounts = "['./a/:/a', '../b:/b:ro', '/srv/shop/c:/c', { type: bind, source: d, target: /d }]";
    let stack = stack(&format!("services: {{ a: {{ image: i, volumes: {mounts} }} }}")).unwrap();
    assert_eq!(Vec::from_iter(stack.project_paths), ["/srv/b", "/srv/shop/a", "/srv/shop/d"]);
}
