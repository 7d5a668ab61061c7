//! Tests that clients read back what they wrote, and get a warning for settings without effect.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_cluster::intent::model::object::{NetworkSpec, ObjectName};
use shoal_cluster::intent::model::service::ServiceSpec;
use shoal_cluster::{Command, NewObject, ObjectId};

use super::cores::BROKEN;
use super::*;

async fn read(cluster: &TestCluster, path: &str) -> Value {
    let (status, body) = ask(cluster, Method::GET, path, "").await;
    assert_eq!(status, StatusCode::OK, "{path}: {body}");
    body
}

async fn post(cluster: &TestCluster, path: &str, body: Value) -> Value {
    let (status, body) = ask(cluster, Method::POST, path, body.to_string()).await;
    assert!(status.is_success(), "{path}: {body}");
    body
}

#[tokio::test]
async fn defaults_appear_only_on_request() {
    let cluster = TestCluster::running();
    let task = json!({ "ContainerSpec": { "Image": "far:1" } });
    post(&cluster, "/services/create", json!({ "Name": "plain", "TaskTemplate": task })).await;

    let written = read(&cluster, "/services/plain").await;
    let listed = read(&cluster, r#"/services?filters={"name":["plain"]}"#).await;
    let filled = read(&cluster, "/services/plain?insertDefaults=true").await;
    for field in [
        "/Spec/UpdateConfig",
        "/Spec/RollbackConfig",
        "/Spec/TaskTemplate/RestartPolicy",
        "/Spec/TaskTemplate/Placement",
        "/Spec/TaskTemplate/Resources",
        "/Spec/TaskTemplate/ContainerSpec/StopGracePeriod",
    ] {
        assert_eq!((written.pointer(field), listed[0].pointer(field)), (None, None), "{field}");
        assert!(filled.pointer(field).is_some(), "{field}");
    }
}

#[tokio::test]
async fn rollback_order_follows_the_update_order_until_a_client_sets_it() {
    let cluster = TestCluster::running();
    let task = json!({ "ContainerSpec": { "Image": "far:1" } });
    for (name, rollback, fixed) in [
        ("absent", Value::Null, None),
        ("partial", json!({ "Parallelism": 2 }), None),
        ("empty", json!({ "Order": "" }), None),
        ("explicit", json!({ "Order": "stop-first" }), Some("stop-first")),
    ] {
        let spec = json!({ "Name": name, "TaskTemplate": task, "RollbackConfig": rollback });
        post(&cluster, "/services/create", spec).await;

        let path = format!("/services/{name}");
        for order in ["start-first", "stop-first"] {
            let mut found = read(&cluster, &path).await;
            found["Spec"]["UpdateConfig"] = json!({ "Order": order });
            let update = format!("{path}/update?version={}", found["Version"]["Index"]);
            post(&cluster, &update, found["Spec"].clone()).await;

            let filled = read(&cluster, &format!("{path}?insertDefaults=true")).await;
            assert_eq!(filled["Spec"]["RollbackConfig"]["Order"], fixed.unwrap_or(order), "{name}");
        }
    }
}

/// Clients compare the two to follow an update, and to notice that a service has given up.
#[tokio::test]
async fn task_spec_equals_the_template_of_its_service() {
    let mut views = views();
    views.services[1].spec.verbatim.insert("omitted".to_owned(), "restart grace placement resources".to_owned());
    let task = format!("/tasks/{}", views.tasks[1].report.id);
    let cluster = TestCluster::with(views);

    let service = read(&cluster, "/services/web").await;
    assert_eq!(service["Spec"]["TaskTemplate"]["RestartPolicy"], Value::Null);
    assert_eq!(read(&cluster, &task).await["Spec"], service["Spec"]["TaskTemplate"]);
}

#[tokio::test]
async fn rollback_skips_an_update_that_was_rolled_back() {
    let cluster = TestCluster::running();
    let path = "/services/web";
    for argument in ["working", BROKEN, "latest"] {
        let mut web = read(&cluster, path).await;
        web["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"] = json!([argument]);
        web["Spec"]["UpdateConfig"] = json!({ "FailureAction": "rollback" });
        post(&cluster, &format!("{path}/update?version={}", web["Version"]["Index"]), web["Spec"].clone()).await;
    }

    let before = read(&cluster, path).await;
    assert_eq!(before["PreviousSpec"]["TaskTemplate"]["ContainerSpec"]["Args"], json!(["working"]));

    let rollback = format!("{path}/update?version={}&rollback=previous", before["Version"]["Index"]);
    post(&cluster, &rollback, before["Spec"].clone()).await;
    assert_eq!(read(&cluster, path).await["Spec"]["TaskTemplate"]["ContainerSpec"]["Args"], json!(["working"]));
}

#[tokio::test]
async fn service_fields_read_back_as_written() {
    let cluster = TestCluster::running();
    let ulimits = json!([{ "Name": "NOFILE", "Soft": 1, "Hard": 2 }]);
    let container = json!({ "Image": "far:1", "Init": false, "Ulimits": ulimits, "StopSignal": "SIGRTMIN+3" });
    let restart = json!({ "Condition": "any", "MaxAttempts": 0, "Window": 0 });
    let task = json!({ "ContainerSpec": container, "RestartPolicy": restart });
    post(&cluster, "/services/create", json!({ "Name": "exact", "TaskTemplate": task })).await;

    let shown = &read(&cluster, "/services/exact").await["Spec"]["TaskTemplate"];
    assert_eq!(shown["RestartPolicy"], restart);
    for field in ["Init", "Ulimits", "StopSignal"] {
        assert_eq!(shown["ContainerSpec"][field], container[field], "{field}");
    }

    let views = cluster.handle.cluster.views();
    let task = &views.services.iter().find(|service| service.spec.name.as_str() == "exact").unwrap().spec.task;
    assert_eq!((task.container.ulimits[0].name.as_str(), task.stop_signal.as_deref()), ("nofile", Some("37")));
}

/// Returns the stored spec of a service.
fn stored(cluster: &TestCluster, name: &str) -> ServiceSpec {
    let views = cluster.handle.cluster.views();
    views.services.iter().find(|service| service.spec.name.as_str() == name).unwrap().spec.clone()
}

#[tokio::test]
async fn echoed_fields_change_no_setting() {
    let cluster = TestCluster::running();
    let mount = json!({ "Type": "bind", "Source": "/a", "Target": "/a" });
    let plain = json!({ "Image": "far:1", "Mounts": [mount], "Privileges": {} });
    post(&cluster, "/services/create", json!({ "Name": "same", "TaskTemplate": { "ContainerSpec": plain } })).await;
    let before = stored(&cluster, "same");

    let mut service = read(&cluster, "/services/same").await;
    let container = &mut service["Spec"]["TaskTemplate"]["ContainerSpec"];
    container["Isolation"] = "default".into();
    container["Mounts"][0]["BindOptions"] = json!({ "Propagation": "rprivate" });
    container.as_object_mut().unwrap().remove("Privileges").unwrap();
    let update = format!("/services/same/update?version={}", service["Version"]["Index"]);
    post(&cluster, &update, service["Spec"].clone()).await;

    assert_eq!(read(&cluster, "/services/same").await["Spec"], service["Spec"]);
    let after = stored(&cluster, "same");
    assert!(after.has_settings_of(&before) && after.task.revision() == before.task.revision());
}

#[tokio::test]
async fn spelling_does_not_make_a_spec_too_large() {
    let cluster = TestCluster::running();
    let labels = json!({ "large": "x".repeat(30_000), "shoal.new-privileges": "false" });
    let task = json!({ "ContainerSpec": { "Image": "far:1", "Labels": labels } });
    post(&cluster, "/services/create", json!({ "Name": "large", "TaskTemplate": task })).await;
    assert!(stored(&cluster, "large").verbatim.is_empty());
}

#[tokio::test]
async fn network_has_ipv6_on_request_or_from_an_earlier_release() {
    let cluster = TestCluster::running();
    for (name, ipv6) in [("unset", json!(null)), ("off", json!(false)), ("on", json!(true))] {
        post(&cluster, "/networks/create", json!({ "Name": name, "Driver": "overlay", "EnableIPv6": ipv6 })).await;
        assert_eq!(read(&cluster, &format!("/networks/{name}")).await["EnableIPv6"], ipv6 == true, "{name}");
    }

    // Earlier releases stored a network without verbatim fields.
    let mut cores = Cores::new();
    let new = NewObject { id: ObjectId([7; 16]), name: ObjectName::new("earlier").unwrap(), labels: BTreeMap::new() };
    cores.apply(Command::CreateNetwork { new, spec: NetworkSpec::default() }).unwrap();
    let cluster = TestCluster::with_cores(cores);
    assert_eq!(read(&cluster, "/networks/earlier").await["EnableIPv6"], true);
}

#[tokio::test]
async fn new_node_has_a_usable_version() {
    for version in [0, 1] {
        let cluster = TestCluster::running();
        assert_eq!(read(&cluster, "/nodes/node-b").await["Version"]["Index"], 1);
        let updated = post(&cluster, &format!("/nodes/node-b/update?version={version}"), json!({ "Name": "b" })).await;
        assert!(updated["Warnings"].to_string().contains("Name has no effect"), "{updated}");
    }
}

#[tokio::test]
async fn swarm_settings_read_back_with_warnings() {
    let mut cores = Cores::new();
    let version = cores.views().settings.index;
    let verbatim = [("DataPathPort".to_owned(), "7789".to_owned())].into();
    cores.apply(Command::UpdateSettings { version, verbatim }).unwrap();
    let cluster = TestCluster::with_cores(cores);

    let spec = json!({ "CAConfig": { "ForceRotate": 5 }, "Raft": { "ElectionTick": 20 } });
    let version = read(&cluster, "/swarm").await["Version"]["Index"].clone();
    let updated = post(&cluster, &format!("/swarm/update?version={version}"), spec).await;
    assert!(updated["Warnings"].to_string().contains("Raft.ElectionTick has no effect"), "{updated}");

    let swarm = read(&cluster, "/swarm").await;
    assert_eq!((&swarm["DataPathPort"], &swarm["Spec"]["CAConfig"]["ForceRotate"]), (&json!(7789), &json!(5)));

    let info = read(&cluster, "/info").await;
    assert!(info["Debug"].is_boolean());
    assert!(info["Warnings"].to_string().contains("DataPathPort has no effect"), "{info}");
}

#[tokio::test]
async fn generic_resources_are_not_engine_labels() {
    let mut views = views();
    let labels = [("disk", "ssd"), ("shoal.resource.seat", "4")];
    Arc::make_mut(&mut views.members[0].meta).labels =
        labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into();

    let info = read(&TestCluster::with(views), "/info").await;
    assert_eq!(info["Labels"], json!(["disk=ssd"]));
    assert_eq!(info["GenericResources"], json!([{ "DiscreteResourceSpec": { "Kind": "seat", "Value": 4 } }]));
}

#[tokio::test]
async fn network_options_are_kept_with_a_warning() {
    let cluster = TestCluster::running();
    let options = json!({ "com.docker.network.driver.mtu": "1400", "encrypted": "" });
    let created = post(&cluster, "/networks/create", json!({ "Name": "small", "Options": options })).await;
    assert!(created["Warning"].as_str().unwrap().ends_with(": com.docker.network.driver.mtu"), "{created}");
    assert_eq!(read(&cluster, "/networks/small").await["Options"], options);
}

#[tokio::test]
async fn ingress_network_is_pre_defined() {
    let network = get("/networks/ingress").await;
    assert_eq!(network["Ingress"], true);
    assert_eq!(get(&format!("/networks/{}", network["Id"].as_str().unwrap())).await["Name"], "ingress");
    assert_error(Method::DELETE, "/networks/ingress", "", StatusCode::FORBIDDEN, "pre-defined").await;

    let task = json!({ "ContainerSpec": { "Image": "far:1" }, "Networks": [{ "Target": "ingress" }] });
    let body = json!({ "TaskTemplate": task }).to_string();
    assert_error(Method::POST, "/services/create", &body, StatusCode::BAD_REQUEST, "--publish").await;
}

#[tokio::test]
async fn prune_removes_only_anonymous_volumes() {
    let cluster = TestCluster::running();
    let anonymous = post(&cluster, "/volumes/create", json!({})).await;
    post(&cluster, "/volumes/create", json!({ "Name": "named" })).await;
    std::fs::write(format!("{}/file", anonymous["Mountpoint"].as_str().unwrap()), [1; 10_000]).unwrap();

    let pruned = post(&cluster, "/volumes/prune", json!({})).await;
    assert_eq!(pruned["VolumesDeleted"], json!([anonymous["Name"]]));
    assert!(pruned["SpaceReclaimed"].as_u64() > Some(0), "{pruned}");
}

#[tokio::test]
async fn last_copy_of_an_image_is_listed_before_a_removal() {
    let (_, body) = ask(&TestCluster::with(views()), Method::GET, "/shoal/nodes/node-b/data", "").await;
    assert!(body.as_str().unwrap().contains("only on that node: db:latest (111111111111)"), "{body}");

    let mut views = views();
    views.images_away = [(FAR_DIGEST.to_owned(), [views.members[2].id].into())].into();
    let (_, body) = ask(&TestCluster::with(views), Method::GET, "/shoal/nodes/node-b/data", "").await;
    assert!(body.is_null(), "{body}");
}

#[tokio::test]
async fn last_manager_needs_force_to_leave() {
    let mut with_worker = views();
    Arc::make_mut(&mut with_worker.members[1].meta).role = shoal_cluster::membership::member::Role::Worker;
    let (status, body) = ask(&TestCluster::with(with_worker), Method::POST, "/swarm/leave", "").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(body["message"].as_str().unwrap().contains("the last manager"), "{body}");

    let mut views = views();
    views.members.truncate(1);
    let (status, body) = ask(&TestCluster::with(views), Method::POST, "/swarm/leave", "").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert!(body["message"].as_str().unwrap().contains("--force"), "{body}");
}
