//! Tests the conversion between Docker's spec and shoal's, including the rejection of invalid specs.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bollard::models::{ServiceSpec as DockerSpec, TaskSpec as DockerTaskSpec, TaskSpecContainerSpec};
use proptest::collection::{btree_map, vec};
use proptest::option;
use proptest::prelude::*;
use serde_json::{Value, json};
use shoal_cluster::crdt::Actor;
use shoal_cluster::intent::Intent;
use shoal_cluster::intent::model::constraint::{Constraint, Spread};
use shoal_cluster::intent::model::object::{DataKind, DataSpec, NetworkSpec, Object, ObjectName};
use shoal_cluster::intent::model::service::container::{
    ContainerOptions, Dns, ExtraHost, Log, Mount, MountSource, Ulimit,
};
use shoal_cluster::intent::model::service::file::FileMount;
use shoal_cluster::intent::model::service::health::{HealthCheck, HealthTest};
use shoal_cluster::intent::model::service::network::{Attachment, Endpoint, EndpointMode, Port, Protocol, PublishMode};
use shoal_cluster::intent::model::service::{
    ImageRef, Mode, PlacementSpec, Reserved, Resources, RestartCondition, RestartPolicy, ServiceSpec, TaskSpec,
};
use shoal_cluster::limits::REPLICAS_MAX;
use shoal_cluster::name::Name;
use shoal_cluster::signer::HashSigner;
use shoal_cluster::{NodeId, ObjectId};

use super::{KnownObjects, show};
use crate::http::spec_error::AcceptError;

const DIGEST: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// Returns the spec that Docker CLI 28.2 sends for `service create --name web web:1`.
fn from_docker() -> Value {
    json!({
        "Name": "web",
        "Labels": {},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": format!("web:1@{DIGEST}"),
                "Init": false,
                "DNSConfig": {},
                "Isolation": "default"
            },
            "Resources": { "Limits": {}, "Reservations": {} },
            "Placement": { "Platforms": [{ "Architecture": "amd64", "OS": "linux" }] },
            "ForceUpdate": 0,
            "Runtime": "container"
        },
        "Mode": { "Replicated": {} },
        "EndpointSpec": { "Mode": "vip" }
    })
}

/// Converts a spec and drops the client's spelling, so that tests compare only the settings.
fn accept(known: &KnownObjects, spec: DockerSpec) -> Result<ServiceSpec, AcceptError> {
    let mut spec = super::accept(known, spec)?;
    spec.verbatim.clear();
    Ok(spec)
}

pub(crate) fn accepted(spec: Value) -> Result<ServiceSpec, AcceptError> {
    accept(&KnownObjects::default(), shoal_api::lenient::read_model(spec).unwrap())
}

/// Returns that spec with one value set. `path` is slash-separated, and missing parents are created.
fn with(path: &str, value: Value) -> Value {
    let mut spec = from_docker();
    let mut at = &mut spec;
    for key in path.split('/') {
        at = &mut at[key];
    }
    *at = value;
    spec
}

#[test]
fn accepts_docker_cli_defaults() {
    let spec = accepted(from_docker()).unwrap();
    let task = TaskSpec::new(ImageRef { reference: "web:1".to_owned(), digest: Some(DIGEST.to_owned()) });
    let mut expected = ServiceSpec::new(Name::new("web").unwrap(), 1, task);
    expected.placement.platforms = vec![("linux".to_owned(), "amd64".to_owned())];
    assert_eq!(spec, expected);
}

#[test]
fn unsupported_features_are_named() {
    let container = "TaskTemplate/ContainerSpec";
    for (path, value, option) in [
        (format!("{container}/Configs"), json!([{ "Runtime": {} }]), "only plugins read"),
        (format!("{container}/Privileges"), json!({ "SELinuxContext": { "Disable": true } }), "SELinux"),
        (format!("{container}/Privileges"), json!({ "CredentialSpec": { "File": "a" } }), "--credential-spec"),
        (format!("{container}/Isolation"), json!("hyperv"), "--isolation"),
        ("TaskTemplate/LogDriver".to_owned(), json!({ "Name": "gelf" }), "log driver \"gelf\": use json-file"),
        ("TaskTemplate/Networks".to_owned(), json!([{ "Target": "a", "DriverOpts": { "a": "b" } }]), "driver-opt"),
    ] {
        let error = accepted(with(&path, value)).unwrap_err();
        assert!(error.is_unsupported(), "{path}: {error}");
        assert!(error.to_string().starts_with("shoal does not support "), "{path}: {error}");
        assert!(["; ", ": use "].iter().any(|advice| error.to_string().contains(advice)), "{path}: {error}");
        assert!(error.to_string().contains(option), "{path}: {error}");
    }
}

#[test]
fn shares_round_trip_and_pin_no_node() {
    let mount = |target: &str, device: &str| {
        let driver = json!({ "Name": "local", "Options": { "type": "nfs", "o": "addr=192.0.2.9", "device": device } });
        json!({ "Type": "volume", "Source": "films", "Target": target, "VolumeOptions": { "DriverConfig": driver } })
    };

    let mounts = |mounts: Value| accepted(with("TaskTemplate/ContainerSpec/Mounts", mounts));
    let given = json!([mount("/a", ":/films"), mount("/b", ":/films")]);
    let spec = mounts(given.clone()).unwrap();
    assert_eq!((spec.check(), spec.task.container.volumes().count()), (Ok(()), 0));

    let shown = serde_json::to_value(show(&spec)).unwrap();
    assert_eq!(shown["TaskTemplate"]["ContainerSpec"]["Mounts"], given);
    let error = mounts(json!([mount("/a", ":/films"), mount("/b", ":/other")])).unwrap_err().to_string();
    assert!(error.contains("films is mounted from"), "{error}");

    let options = |options: Value| json!([{ "Type": "volume", "Source": "a1", "Target": "/a", "VolumeOptions": { "DriverConfig": { "Options": options } } }]);
    let error = mounts(options(json!({ "size": "1" }))).unwrap_err().to_string();
    assert!(error.contains("unknown option \"size\", expected type, device or o"), "{error}");

    let error = mounts(options(json!({ "type": "nfs" }))).unwrap_err().to_string();
    assert!(error.contains("name no device"), "{error}");
}

#[test]
fn templates_of_a_spec_share_one_limit() {
    let costly = "{{range 9000}}{{end}}{{.Task.Slot}}";
    assert!(accepted(with("TaskTemplate/ContainerSpec/Env", json!([format!("A={costly}")]))).is_ok());

    let binds = (0..40).map(|at| json!({ "Type": "bind", "Source": format!("/{costly}"), "Target": format!("/{at}") }));
    for (path, value) in [
        ("Env", json!(vec![format!("A={costly}"); 40])),
        ("Mounts", binds.collect()),
        ("Hostname", json!(format!("a{costly}"))),
    ] {
        let error = accepted(with(&format!("TaskTemplate/ContainerSpec/{path}"), value)).unwrap_err().to_string();
        assert!(error.contains("steps is exceeded") && !error.contains("unknown template"), "{path}: {error}");
    }
}

#[test]
fn templates_are_validated_and_kept() {
    let container = "TaskTemplate/ContainerSpec";
    let spec = accepted(with(&format!("{container}/Hostname"), json!("{{.Node.Hostname}}-{{ .Task.Slot }}"))).unwrap();
    assert_eq!(spec.task.hostname.as_deref(), Some("{{.Node.Hostname}}-{{ .Task.Slot }}"));

    let bind = |source: &str| json!([{ "Type": "bind", "Source": source, "Target": "/a" }]);
    assert!(accepted(with(&format!("{container}/Mounts"), bind("/srv/{{.Task.Slot}}"))).is_ok());
    for (path, value) in [
        ("Env", json!(["A={{.Task.Image}}"])),
        ("Env", json!(["A={{.Task.Slot"])),
        ("Hostname", json!("{{.Service.Labels.a.b}}")),
        ("Hostname", json!("-{{.Task.Slot}}")),
        ("Mounts", bind("/srv/{{.Volume}}")),
    ] {
        let error = accepted(with(&format!("{container}/{path}"), value.clone())).unwrap_err().to_string();
        assert!(error.starts_with("invalid "), "{value}: {error}");
        assert!(error.contains(".Task.Slot") || error.contains("not a host name"), "{value}: {error}");
    }
}

#[test]
fn variable_keeps_the_braces_of_its_application_and_errors_hide_it() {
    let with_variable = |entry: &str| accepted(with("TaskTemplate/ContainerSpec/Env", json!([entry])));
    for entry in ["A={{ title }}", "A=hunter2{{", "A={{.Name}} {{ .Data.Task }} {{ .TaskName }}"] {
        assert_eq!(with_variable(entry).unwrap().task.env, [entry]);
    }
    for entry in ["A=hunter2{{.Task.Slot", "A={{.Task.hunter2}}", "A={{.Task.Slot}}{{ hunter2 }}", "=hunter2"] {
        let error = with_variable(entry).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[test]
fn unsupported_mount_options_are_named() {
    for (mount, option) in [
        (json!({ "Type": "npipe" }), "type=npipe"),
        (json!({ "Type": "image" }), "type=image"),
        (json!({ "Type": "cluster" }), "type=cluster"),
        (json!({ "Type": "bind", "BindOptions": { "NonRecursive": true } }), "bind-recursive"),
        (json!({ "Type": "bind", "BindOptions": { "CreateMountpoint": true } }), "creating the source"),
        (json!({ "Type": "tmpfs", "TmpfsOptions": { "Options": [["exec"]] } }), "tmpfs-options"),
    ] {
        let mut mount = mount;
        mount["Target"] = json!("/a");
        let error = accepted(with("TaskTemplate/ContainerSpec/Mounts", json!([mount]))).unwrap_err();
        assert!(error.is_unsupported() && error.to_string().contains(option), "{option}: {error}");
    }
}

#[test]
fn drivers_and_propagation_read_back_as_written() {
    let accept_mounts =
        |mounts: &serde_json::Value| accepted(with("TaskTemplate/ContainerSpec/Mounts", mounts.clone()));
    let volume = |driver| {
        let options = json!({ "DriverConfig": driver });
        json!({ "Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": options })
    };
    let bind = |mode| json!({ "Type": "bind", "Source": "/b", "Target": "/b", "BindOptions": { "Propagation": mode } });

    let volumes = [json!({ "Name": "a/b:latest" }), json!({ "Name": "b", "Options": { "path": "/{{.Task.Slot}}" } })];
    for mount in volumes.map(volume).into_iter().chain(["private", "slave", "rslave", "shared", "rshared"].map(bind)) {
        let mounts = json!([mount]);
        let shown = serde_json::to_value(show(&accept_mounts(&mounts).unwrap())).unwrap();
        assert_eq!(shown["TaskTemplate"]["ContainerSpec"]["Mounts"], mounts);
    }

    let mut read_only = bind("rshared");
    read_only["ReadOnly"] = json!(true);
    for (mounts, reason) in [
        (json!([read_only]), "cannot be read-only"),
        (json!([bind("rshared"), { "Type": "tmpfs", "Target": "/b/c" }]), "is below /b"),
        (json!([volume(json!({ "Name": "a/.." }))]), "not a plugin name"),
    ] {
        let error = accept_mounts(&mounts).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

/// Docker clients send `NoNewPrivileges: false` by default, so only the label can allow new privileges.
#[test]
fn only_the_label_allows_new_privileges() {
    let container = "TaskTemplate/ContainerSpec";
    let plain = accepted(with(&format!("{container}/Privileges"), json!({ "NoNewPrivileges": false }))).unwrap();
    assert!(!plain.task.container.new_privileges);

    let labels = json!({ "shoal.new-privileges": "true", "a": "b" });
    let asked = accepted(with(&format!("{container}/Labels"), labels)).unwrap();
    assert!(asked.task.container.new_privileges);
    assert_eq!(asked.task.labels.len(), 1, "the option is removed from the labels");
    assert_eq!(accept(&KnownObjects::default(), show(&asked)).unwrap(), asked);

    let wrong = accepted(with(&format!("{container}/Labels"), json!({ "shoal.new-privileges": "yes" })));
    assert!(wrong.unwrap_err().to_string().contains("expected on or off"));
}

#[test]
fn parses_log_options_like_docker() {
    let log = |options: Value| {
        let driver = json!({ "Name": "json-file", "Options": options });
        accepted(with("TaskTemplate/LogDriver", driver)).map(|spec| spec.task.container.log.unwrap())
    };
    assert_eq!(log(json!({ "max-size": "10m" })).unwrap().file_bytes_max, Some(10_000_000));
    assert_eq!(log(json!({ "max-size": "64kb", "max-file": "3" })).unwrap().files_max, Some(3));
    assert_eq!(log(json!({})).unwrap(), Log::default());

    for wrong in [json!({ "max-size": "much" }), json!({ "max-size": "1" }), json!({ "max-file": "0" })] {
        assert!(!log(wrong).unwrap_err().is_unsupported());
    }
}

#[test]
fn health_check_is_stored_under_its_released_path() {
    let check = json!({ "Test": ["CMD", "true"], "Interval": 1_500_000_001 });

    for name in ["Healthcheck", "HealthCheck"] {
        let given = with(&format!("TaskTemplate/ContainerSpec/{name}"), check.clone());
        let spec = super::accept(&KnownObjects::default(), shoal_api::lenient::read_model(given).unwrap()).unwrap();
        assert!(spec.verbatim.contains_key("/TaskTemplate/ContainerSpec/HealthCheck/Interval"), "{:?}", spec.verbatim);
        assert_eq!(json!(show(&spec))["TaskTemplate"]["ContainerSpec"]["Healthcheck"], check);
    }
}

#[test]
fn runtime_options_read_back_as_written() {
    // The profile is `{"defaultAction":"SCMP_ACT_ALLOW"}`.
    let seccomp = json!({ "Mode": "custom", "Profile": "eyJkZWZhdWx0QWN0aW9uIjoiU0NNUF9BQ1RfQUxMT1cifQ==" });
    let mount = json!({ "Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": { "Subpath": "b/c" } });
    for (path, value) in [
        ("ContainerSpec/OomScoreAdj", json!(-500)),
        ("ContainerSpec/Mounts", json!([mount])),
        ("ContainerSpec/Labels", json!({ "shoal.apparmor": "strict" })),
        ("ContainerSpec/Privileges", json!({ "Seccomp": seccomp, "NoNewPrivileges": true })),
        ("ContainerSpec/Privileges", json!({ "AppArmor": { "Mode": "default" }, "NoNewPrivileges": true })),
        ("ContainerSpec/Privileges", json!({ "AppArmor": { "Mode": "disabled" }, "NoNewPrivileges": true })),
        ("LogDriver", json!({ "Name": "local", "Options": { "max-file": "3", "tag": "{{.Name}}" } })),
        ("LogDriver", json!({ "Name": "syslog", "Options": { "syslog-address": "udp://logs" } })),
    ] {
        let path = format!("TaskTemplate/{path}");
        let spec = accepted(with(&path, value.clone())).unwrap();
        assert_eq!(json!(show(&spec)).pointer(&format!("/{path}")), Some(&value), "{path}");
        assert_eq!(shoal_cluster::wire::extension::Extensible::format(&spec.task), 7, "{path}");
    }
}

#[test]
fn invalid_runtime_options_are_rejected() {
    let mount = json!({ "Type": "volume", "Source": "data", "Target": "/a", "VolumeOptions": { "Subpath": "../b" } });
    for (path, value, reason) in [
        ("ContainerSpec/OomScoreAdj", json!(1001), "between -1000 and 1000"),
        ("ContainerSpec/Mounts", json!([mount]), "stays inside the volume"),
        ("ContainerSpec/Labels", json!({ "shoal.apparmor": "a\nb" }), "control characters"),
        ("ContainerSpec/Privileges", json!({ "Seccomp": { "Mode": "custom" } }), "needs a Profile"),
        ("ContainerSpec/Privileges", json!({ "Seccomp": { "Mode": "custom", "Profile": "eA==" } }), "cannot be used"),
        ("LogDriver", json!({ "Name": "syslog", "Options": { "max-size": "1m" } }), "unknown log opt"),
        ("LogDriver", json!({ "Name": "local", "Options": { "tag": "{{.Name" } }), "log option tag"),
    ] {
        let error = accepted(with(&format!("TaskTemplate/{path}"), value)).unwrap_err();
        assert!(!error.is_unsupported() && error.to_string().contains(reason), "{path}: {error}");
    }
}

#[test]
fn validates_placement() {
    let spec = accepted(with("Mode", json!({ "Global": {} }))).unwrap();
    assert_eq!(spec.mode, Mode::Global);
    assert_eq!(accept(&KnownObjects::default(), show(&spec)).unwrap(), spec);
    let wrong = with("TaskTemplate/Placement/Constraints", json!(["node.labels.disk=ssd"]));
    let error = accepted(wrong).unwrap_err();
    assert!(!error.is_unsupported() && error.to_string().contains("write an attribute, == or !="), "{error}");
    let wrong = with("TaskTemplate/Placement/MaxReplicas", json!(-1));
    assert!(accepted(wrong).unwrap_err().to_string().contains("Placement.MaxReplicas"));
}

#[test]
fn rejects_invalid_values() {
    let container = "TaskTemplate/ContainerSpec";
    for (path, value, part) in [
        ("Name".to_owned(), json!("a b"), "not a valid name"),
        ("Name".to_owned(), json!(""), "not a valid name"),
        ("Mode/Replicated/Replicas".to_owned(), json!(-1), "-1 replicas"),
        ("Mode/Replicated/Replicas".to_owned(), json!(REPLICAS_MAX + 1), "100001 replicas"),
        ("Mode/Replicated/Replicas".to_owned(), json!(i64::MAX), "replicas"),
        (format!("{container}/Image"), json!(""), "no image"),
        (format!("{container}/Image"), json!("Web:1"), "invalid image name"),
        (format!("{container}/Env"), json!(["=x"]), "NAME=value"),
        (format!("{container}/Env"), json!([""]), "NAME=value"),
        (format!("{container}/Args"), json!(["a\u{0}b"]), "zero byte"),
        (format!("{container}/Dir"), json!("tmp"), "absolute"),
        (format!("{container}/Hostname"), json!("a b"), "host name"),
        (format!("{container}/StopSignal"), json!("SIGNOPE"), "not a signal"),
        (format!("{container}/StopGracePeriod"), json!(-5), "negative"),
        (format!("{container}/Labels"), json!({ "": "x" }), "no key"),
        ("TaskTemplate/Resources/Limits".to_owned(), json!({ "MemoryBytes": -1 }), "negative"),
        ("TaskTemplate/RestartPolicy".to_owned(), json!({ "MaxAttempts": -1 }), "negative"),
        (format!("{container}/Mounts"), json!([{ "Type": "bind", "Target": "/a", "Source": "b" }]), "absolute path"),
        (format!("{container}/Mounts"), json!([{ "Type": "tmpfs", "Target": "/" }]), "target"),
        (format!("{container}/Mounts"), json!([{ "Type": "tmpfs", "Target": "/a", "Source": "/b" }]), "no source"),
        (format!("{container}/Mounts"), json!([{ "Type": "tmpfs", "Target": "/proc/x" }]), "/proc/x"),
        (format!("{container}/Hosts"), json!(["db 10.0.0.7"]), "IP address"),
        (format!("{container}/Hosts"), json!(["10.0.0.7"]), "host name is missing"),
        (format!("{container}/DNSConfig"), json!({ "Nameservers": ["x"] }), "IP address"),
        (format!("{container}/DNSConfig"), json!({ "Search": ["a\nb"] }), "whitespace"),
        (format!("{container}/CapabilityAdd"), json!(["CAP_FLY"]), "CAP_FLY"),
        (format!("{container}/Ulimits"), json!([{ "Name": "nofile", "Soft": 2, "Hard": 1 }]), "soft"),
        (format!("{container}/Ulimits"), json!([{ "Name": "nope", "Soft": 1, "Hard": 1 }]), "nope"),
        (format!("{container}/Sysctls"), json!({ "kernel.panic": "1" }), "kernel.panic"),
        (format!("{container}/Groups"), json!(vec!["g"; 65]), "too many"),
        (format!("{container}/HealthCheck"), json!({ "Test": ["CMD"] }), "the command is empty"),
        (format!("{container}/HealthCheck"), json!({ "Test": ["EXEC", "x"] }), "CMD-SHELL"),
        (format!("{container}/HealthCheck"), json!({ "Test": ["HTTP", "0", "/"] }), "port must not be 0"),
        (format!("{container}/HealthCheck"), json!({ "Test": ["HTTP", "80", "/a b"] }), "must start with a slash"),
        (format!("{container}/HealthCheck"), json!({ "Interval": -1 }), "negative"),
        ("TaskTemplate/Resources/Limits".to_owned(), json!({ "MemoryBytes": 4096 }), "6 MiB"),
        (format!("{container}/Env"), json!([format!("A={}", "x".repeat(70_000))]), "but the limit is"),
    ] {
        let error = accepted(with(&path, value)).unwrap_err();
        assert!(!error.is_unsupported(), "{path}: {error}");
        assert!(error.to_string().contains(part), "{path}: {error}");
    }
}

#[test]
fn referenced_objects_must_exist() {
    assert!(accepted(with("TaskTemplate/Networks", json!([{ "Target": "shoal" }]))).is_ok());
    let container = "TaskTemplate/ContainerSpec";
    for (path, value, text) in [
        ("TaskTemplate/Networks".to_owned(), json!([{ "Target": "other" }]), "network other not found"),
        ("Networks".to_owned(), json!([{ "Target": "other" }]), "network other not found"),
        (format!("{container}/Secrets"), json!([{ "SecretID": "a", "SecretName": "key" }]), "secret key not found"),
        (format!("{container}/Configs"), json!([{ "ConfigID": "a" }]), "config a not found"),
    ] {
        let error = accepted(with(&path, value)).unwrap_err();
        assert!(error.is_missing() && error.to_string().starts_with(text), "{path}: {error}");
    }
}

#[test]
fn resolves_references_by_id_or_name() {
    let known = known();
    let accepted = |path: &str, value: Value| accept(&known, serde_json::from_value(with(path, value)).unwrap());
    let secret = known_id(1).to_string();

    let network = known_id(3).to_string();
    for target in ["back", &network] {
        let spec = accepted("TaskTemplate/Networks", json!([{ "Target": target, "Aliases": ["db"] }])).unwrap();
        let aliases = vec![Name::new("db").unwrap()];
        assert_eq!(spec.networks, [Attachment::new(ObjectName::new("back").unwrap(), aliases)]);
    }

    for reference in [json!([{ "SecretID": secret, "SecretName": "x" }]), json!([{ "SecretName": "key" }])] {
        let spec = accepted("TaskTemplate/ContainerSpec/Secrets", reference).unwrap();
        let [file] = spec.task.container.files.as_slice() else { panic!("expected exactly one file") };
        assert_eq!((file.path().as_str(), file.uid, file.mode), ("/run/secrets/key", 0, 0o444));
    }

    for (path, value, part) in [
        ("TaskTemplate/Networks", json!([{ "Target": "back", "Aliases": ["a..b"] }]), "not a valid DNS name"),
        ("TaskTemplate/ContainerSpec/Secrets", json!([{ "SecretName": "key", "File": { "UID": "web" } }]), "a number"),
        ("EndpointSpec/Ports", json!([{ "TargetPort": 80_000 }]), "0 to 65535"),
        ("EndpointSpec/Ports", json!([{ "TargetPort": 0 }]), "number 0"),
    ] {
        let error = accepted(path, value).unwrap_err().to_string();
        assert!(error.contains(part), "{path}: {error}");
    }
}

#[test]
fn network_listed_twice_has_all_aliases() {
    let id = known_id(3).to_string();
    let networks = json!([{ "Target": "back", "Aliases": ["db", "a.b"] }, { "Target": id, "Aliases": ["db", "x"] }]);
    let spec = accept(&known(), serde_json::from_value(with("TaskTemplate/Networks", networks)).unwrap()).unwrap();

    let expected = json!([{ "Target": "back", "Aliases": ["db", "x", "a.b"] }]);
    assert_eq!(json!(show(&spec))["TaskTemplate"]["Networks"], expected);
}

#[test]
fn host_network_rejects_invalid_combinations() {
    let on_host = |path: &str, value: Value| {
        let mut spec = with(path, value);
        let networks = &mut spec["TaskTemplate"]["Networks"];
        let others = networks.as_array().cloned().unwrap_or_default();
        *networks = [vec![json!({ "Target": "host" })], others].concat().into();
        accept(&known(), serde_json::from_value(spec).unwrap())
    };

    let spec = on_host("EndpointSpec/Ports", json!([{ "TargetPort": 80, "PublishMode": "host" }])).unwrap();
    assert!(spec.task.container.host_network);
    assert_eq!(accept(&known(), show(&spec)).unwrap(), spec);

    for (path, value, part) in [
        ("TaskTemplate/Networks", json!([{ "Target": "back" }]), "cannot be connected to any other network"),
        ("TaskTemplate/Networks", json!([{ "Target": "host", "Aliases": ["a"] }]), "only for containers in user"),
        ("EndpointSpec/Ports", json!([{ "TargetPort": 80 }]), "remove the published ports"),
        ("TaskTemplate/ContainerSpec/Sysctls", json!({ "net.core.somaxconn": "1" }), "in host network namespace"),
        ("TaskTemplate/ContainerSpec/Labels", json!({ "shoal.userns": "private" }), "user namespace"),
    ] {
        let error = on_host(path, value).unwrap_err().to_string();
        assert!(error.contains(part), "{path}: {error}");
    }
}

#[test]
fn generic_resources_are_counts() {
    let reserve =
        |resources| accepted(with("TaskTemplate/Resources/Reservations", json!({ "GenericResources": resources })));
    let gpus = |count: i64| json!({ "DiscreteResourceSpec": { "Kind": "gpu", "Value": count } });

    let shown = json!(show(&reserve(json!([gpus(2)])).unwrap()));
    assert_eq!(shown["TaskTemplate"]["Resources"]["Reservations"], json!({ "GenericResources": [gpus(2)] }));

    let named = json!([{ "NamedResourceSpec": { "Kind": "gpu", "Value": "a" } }]);
    for (resources, part) in
        [(named, "reserve a number"), (json!([gpus(-1)]), "negative"), (json!([gpus(1), gpus(2)]), "twice")]
    {
        let error = reserve(resources).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}

#[test]
fn normalises_image_names() {
    for (given, reference, digest) in [
        ("web", "web:latest", None),
        ("docker.io/library/web:1", "web:1", None),
        (&format!("web@{DIGEST}"), "web", Some(DIGEST)),
        (&format!("example.org/team/web:1@{DIGEST}"), "example.org/team/web:1", Some(DIGEST)),
    ] {
        let image = accepted(with("TaskTemplate/ContainerSpec/Image", json!(given))).unwrap().task.image;
        assert_eq!((image.reference.as_str(), image.digest.as_deref()), (reference, digest));
    }
}

prop_compose! {
    fn image()(name in "[a-z]{1,8}", tag in "[a-z0-9]{1,8}", pinned: bool) -> ImageRef {
        ImageRef { reference: format!("{name}:{tag}"), digest: pinned.then(|| DIGEST.to_owned()) }
    }
}

prop_compose! {
    fn restart()(
        condition in prop_oneof![
            Just(RestartCondition::None), Just(RestartCondition::OnFailure), Just(RestartCondition::Any)
        ],
        delay_ms in 0..1_000_000_000_u64,
        attempts_max in option::of(1..1_000_u64),
        window_ms in option::of(1..1_000_000_000_u64),
    ) -> RestartPolicy {
        RestartPolicy { condition, delay_ms, attempts_max, window_ms }
    }
}

prop_compose! {
    fn limits()(
        nano_cpus in option::of(10_000_000..i64::MAX.unsigned_abs()),
        memory_bytes in option::of(6 << 20..i64::MAX.unsigned_abs()),
        pids_max in option::of(1..100_000_u64),
    ) -> Resources {
        Resources { nano_cpus, memory_bytes, pids_max }
    }
}

fn labels() -> impl Strategy<Value = BTreeMap<String, String>> {
    btree_map("[a-zé.]{1,8}", ".{0,8}", 0..4)
}

prop_compose! {
    fn task()(
        image in image(),
        lists in (vec("[^\0]{0,8}", 0..4), vec("[^\0]{0,8}", 0..4), vec("[A-Z]{1,4}(=[^\0{]{0,8})?", 0..4)),
        labels in labels(),
        texts in (option::of("/[a-z]{0,8}"), option::of("[a-z]{1,8}"), option::of("[a-z]{1,8}")),
        read_only: bool,
        stop_signal in option::of(prop_oneof![Just("SIGINT".to_owned()), Just("15".to_owned()), Just("quit".to_owned())]),
        stop_grace_ms in 0..1_000_000_000_u64,
        (container, health) in (options(), option::of(health())),
        limits in limits(),
        restart in restart(),
        force_update: u64,
    ) -> TaskSpec {
        let (command, args, env) = lists;
        let (workdir, user, hostname) = texts;
        TaskSpec {
            image, command, args, env, labels, workdir, user, hostname, read_only, stop_signal, stop_grace_ms,
            container, health, limits, restart, force_update,
        }
    }
}

fn mount() -> impl Strategy<Value = Mount> {
    let tmpfs = (option::of(1..1_000_000_u64), option::of(1..=0o7777_u32));
    let source = prop_oneof![
        "/[a-z]{1,8}".prop_map(MountSource::Bind),
        "/[a-z]{1,8}".prop_map(MountSource::BindSlave),
        tmpfs.prop_map(|(bytes_max, mode)| MountSource::Tmpfs { bytes_max, mode }),
    ];

    ("/[a-z]{4,8}/[a-z]{0,8}", any::<bool>(), source).prop_map(|(target, read_only, source)| Mount {
        target,
        read_only,
        source,
    })
}

fn ulimit() -> impl Strategy<Value = Ulimit> {
    (prop_oneof![Just("nofile"), Just("core")], 0..1_000_i64, any::<bool>()).prop_map(|(name, soft, bounded)| Ulimit {
        name: name.to_owned(),
        soft,
        hard: if bounded { soft + 1 } else { -1 },
    })
}

fn capabilities() -> impl Strategy<Value = Vec<String>> {
    vec(prop_oneof![Just("NET_ADMIN".to_owned()), Just("CAP_CHOWN".to_owned()), Just("ALL".to_owned())], 0..3)
}

prop_compose! {
    fn options()(
        groups in vec("[a-z]{1,8}", 0..3),
        (init, tty, open_stdin, new_privileges, unfiltered) in any::<(bool, bool, bool, bool, bool)>(),
        mounts in btree_map("[a-z]", mount(), 0..3),
        hosts in vec((any::<IpAddr>(), vec("[a-z.]{1,8}", 1..3)), 0..3),
        dns in (vec(any::<IpAddr>(), 0..3), vec("[a-z.]{1,8}", 0..3), vec("[a-z:0-9]{1,8}", 0..3)),
        (capabilities_added, capabilities_dropped) in (capabilities(), capabilities()),
        ulimits in vec(ulimit(), 0..2),
        sysctls in btree_map("net\\.[a-z]{1,8}", "[0-9]{1,4}", 0..3),
        files in vec(file(), 0..3),
        log in option::of((option::of(4_096..1_000_000_u64), option::of(1..=100_u32))),
    ) -> ContainerOptions {
        let (nameservers, search, options) = dns;
        // Give each mount a unique target.
        let mounts = mounts.into_iter().map(|(top, mount)| Mount { target: format!("/{top}{}", mount.target), ..mount });

        // Docker has separate lists for secrets and configs, so a round trip puts the secrets first.
        let mut files: Vec<FileMount> = files;
        files.sort_by_key(|file| file.kind);

        ContainerOptions {
            groups, init, tty, open_stdin, new_privileges, unfiltered, mounts: mounts.collect(),
            files: files.into_iter().enumerate().map(|(n, file)| FileMount { target: format!("{n}"), ..file }).collect(),
            hosts: hosts.into_iter().map(|(address, names)| ExtraHost { address, names }).collect(),
            dns: Dns { nameservers, search, options },
            capabilities_added, capabilities_dropped, ulimits, sysctls,
            log: log.map(|(file_bytes_max, files_max)| Log { file_bytes_max, files_max }),
            host_network: false,
            generic_resources: BTreeMap::new(),
            volume_options: BTreeMap::new(),
            volume_templates: BTreeMap::new(),
            volume_drivers: BTreeMap::new(),
            ..ContainerOptions::default()
        }
    }
}

prop_compose! {
    fn health()(
        test in prop_oneof![
            Just(HealthTest::None),
            vec("[^\0]{1,8}", 1..3).prop_map(HealthTest::Command),
            "[^\0]{1,8}".prop_map(HealthTest::Shell),
            (1..=u16::MAX, "/[a-z]{0,8}").prop_map(|(port, path)| HealthTest::Http { port, path }),
            (1..=u16::MAX).prop_map(|port| HealthTest::Tcp { port }),
        ],
        times in any::<[Option<std::num::NonZeroU32>; 4]>(),
        retries in option::of(1..100_u32),
    ) -> HealthCheck {
        let [interval_ms, timeout_ms, start_period_ms, start_interval_ms] =
            times.map(|time| time.map(|ms| u64::from(ms.get())));
        HealthCheck { test, interval_ms, timeout_ms, start_period_ms, start_interval_ms, retries }
    }
}

fn known_id(number: u8) -> ObjectId {
    ObjectId([number; 16])
}

/// Returns a secret, a config and a network that specs can use.
fn known() -> KnownObjects {
    let mut intent = Intent::new(Actor { node: NodeId([1; 32]), epoch: 1 }, HashSigner::manager());
    fn object<T>(number: u8, name: &str, spec: T) -> Object<T> {
        let name = ObjectName::new(name).unwrap();
        let author = NodeId([1; 32]);
        let labels = BTreeMap::new();
        Object { id: known_id(number), name, version: 1, index: 0, created_ms: 1, updated_ms: 1, author, labels, spec }
    }

    intent.write_data(1, DataKind::Secret, &object(1, "key", DataSpec { bytes: 1, is_template: false }));
    // The other side of a network partition created a secret with the same name.
    intent.write_parts(1, known_id(4), b"rival");
    intent.write_data(1, DataKind::Config, &object(2, "conf", DataSpec { bytes: 1, is_template: false }));
    intent.write_network(1, &object(3, "back", NetworkSpec::default()));

    KnownObjects::new(
        intent.networks(),
        intent.data(DataKind::Secret),
        intent.data(DataKind::Config),
        intent.encrypted(),
    )
}

prop_compose! {
    fn file()(
        (secret, rival) in any::<(bool, bool)>(),
        (uid, gid, mode) in (any::<u32>(), any::<u32>(), 0..=0o7777_u32),
    ) -> FileMount {
        let (kind, number, name) =
            if secret { (DataKind::Secret, if rival { 4 } else { 1 }, "key") } else { (DataKind::Config, 2, "conf") };
        let name = ObjectName::new(name).unwrap();
        FileMount { kind, id: known_id(number), name, target: String::new(), uid, gid, mode }
    }
}

prop_compose! {
    fn port()(
        name in "[a-z]{0,5}",
        protocol in prop_oneof![Just(Protocol::Tcp), Just(Protocol::Udp), Just(Protocol::Sctp)],
        target in 1..=u16::MAX,
        ingress in any::<bool>(),
    ) -> Port {
        let mode = if ingress { PublishMode::Ingress } else { PublishMode::Host };
        Port { name, protocol, target, published: 0, mode }
    }
}

prop_compose! {
    fn uses()(
        aliases in vec("[a-z]{1,5}", 0..3),
        (built_in, back, round_robin) in any::<(bool, bool, bool)>(),
        ports in vec(port(), 0..3),
        first in 1_000..60_000_u16,
    ) -> (Vec<Attachment>, Endpoint) {
        let mut aliases: Vec<Name> = aliases.iter().map(|alias| Name::new(alias).unwrap()).collect();
        aliases.dedup();
        let on = |name: &str, aliases| Attachment::new(ObjectName::new(name).unwrap(), aliases);
        let networks = [back.then(|| on("back", aliases)), built_in.then(|| on("shoal", Vec::new()))];

        // Give each port a unique published number.
        let published = ports.into_iter().zip(first..).map(|(port, published)| Port { published, ..port });
        let ports = published.filter(|port| !round_robin || port.mode == PublishMode::Host).collect();
        let mode = if round_robin { EndpointMode::DnsRr } else { EndpointMode::Vip };
        (networks.into_iter().flatten().collect(), Endpoint { mode, ports })
    }
}

fn placement() -> impl Strategy<Value = PlacementSpec> {
    (any::<bool>(), any::<bool>(), 0..4_u32, any::<bool>()).prop_map(|(constrained, spread, most, platform)| {
        let constraint = Constraint::parse("node.labels.disk != ssd").unwrap();
        PlacementSpec {
            constraints: constrained.then_some(constraint).into_iter().collect(),
            spread: spread.then(|| Spread::parse("spread=node.labels.zone").unwrap()).into_iter().collect(),
            replicas_per_node_max: most,
            platforms: platform.then(|| ("linux".to_owned(), "amd64".to_owned())).into_iter().collect(),
        }
    })
}

proptest! {
    /// A client that updates one field sends all other fields back as it received them.
    #[test]
    fn specs_survive_a_round_trip(
        name in "[a-zA-Z][a-z0-9]{0,8}",
        labels in labels(),
        replicas in 0..=REPLICAS_MAX,
        task in task(),
        reserved in (0..9_u64, 0..9_u64).prop_map(|(nano_cpus, memory_bytes)| Reserved { nano_cpus, memory_bytes }),
        placement in placement(),
        (networks, endpoint) in uses(),
    ) {
        let mut spec = ServiceSpec::new(Name::new(&name).unwrap(), replicas, task);
        spec.labels = labels;
        spec.reserved = reserved;
        spec.placement = placement;
        spec.networks = networks;
        spec.endpoint = endpoint;

        let json = serde_json::to_string(&show(&spec)).unwrap();
        let back = accept(&known(), serde_json::from_str(&json).unwrap()).unwrap();
        prop_assert_eq!(back.name.as_str(), name);
        prop_assert_eq!(back, spec);
    }

    #[test]
    fn arbitrary_text_does_not_panic(image in ".{0,40}", hostname in ".{0,40}", signal in ".{0,10}", dir in ".{0,10}") {
        let container = TaskSpecContainerSpec {
            image: Some(image),
            hostname: Some(hostname),
            stop_signal: Some(signal),
            dir: Some(dir),
            ..Default::default()
        };

        let task_template = Some(DockerTaskSpec { container_spec: Some(container), ..Default::default() });
        let _ = accept(&KnownObjects::default(), DockerSpec { name: Some("web".to_owned()), task_template, ..Default::default() });
    }
}
