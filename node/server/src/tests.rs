//! Tests the API through the real router, in a cluster of three nodes.

mod access;
mod cluster;
mod connections;
mod cores;
mod disk;
mod docker;
mod images;
mod live;
mod node_backup;
mod older;
mod own;
mod ports;
mod preview;
mod progress;
mod reach;
mod read_back;
mod templates;
mod waiting;
mod worker;

use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, StatusCode};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::{Value, json};
use shoal_cluster::ServiceId;
use shoal_cluster::reports::attempts::{Attempts, Next};
use shoal_cluster::reports::origin::Origin;
use shoal_engine::testing::cluster::{FAR_DIGEST, node};
use shoal_engine::testing::{archive, views};
use tower::ServiceExt;

use crate::router::router;
use cluster::TestCluster;
use cores::Cores;

/// The characters in the tests' JSON filters that a URI cannot contain.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'{').add(b'}');

/// Sends a request to a node with the default hand-made views, and returns the status and the body.
async fn send(method: Method, path: &str, body: impl Into<Body>) -> (StatusCode, Value) {
    ask(&TestCluster::new(), method, path, body).await
}

async fn ask(cluster: &TestCluster, method: Method, path: &str, body: impl Into<Body>) -> (StatusCode, Value) {
    let path = utf8_percent_encode(path, ESCAPED).to_string();
    let request = Request::builder().method(method).uri(path).body(body.into()).unwrap();
    let response = router(cluster.handle.clone()).oneshot(request).await.unwrap();
    assert_eq!(response.headers()["api-version"], "1.53");
    assert_eq!(response.headers()["ostype"], "linux");

    let status = response.status();
    let bytes = to_bytes(response.into_body(), 1 << 24).await.unwrap();
    let body = serde_json::from_slice(&bytes).unwrap_or_else(|_| Value::from(String::from_utf8_lossy(&bytes)));
    (status, body)
}

/// Serves the API on a socket until the future is dropped.
async fn serve(socket: super::ApiSocket, node: super::ApiState) {
    super::http::connections::serve(socket, router(node), Default::default(), std::future::pending()).await;
}

async fn get(path: &str) -> Value {
    let (status, body) = send(Method::GET, path, "").await;
    assert_eq!(status, StatusCode::OK, "{path}: {body}");
    body
}

/// Asserts that a request fails with this status and a message that contains `part`.
async fn assert_error(method: Method, path: &str, body: &str, status: StatusCode, part: &str) {
    let (found, response) = send(method, path, body.to_owned()).await;
    let message = response["message"].as_str().unwrap_or_default();
    assert_eq!(found, status, "{path}: {response}");
    assert!(message.contains(part), "{path}: {response}");
}

fn names(list: &Value, pointer: &str) -> Vec<String> {
    let text = |item: &Value| item.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    list.as_array().unwrap().iter().map(text).collect()
}

#[tokio::test]
async fn conflicts_list_authors_and_times() {
    let conflicts = get("/shoal/conflicts").await;
    let versions = &conflicts[0]["versions"];
    assert_eq!((&conflicts[0]["kind"], &conflicts[0]["name"]), (&json!("service"), &json!("web")));
    assert_eq!((&versions[0]["author_name"], &versions[0]["removed"]), (&json!("node-b"), &json!(false)));
    assert_eq!(versions[0]["spec"], Value::Null, "an undecodable write is shown without its spec");
    assert_eq!((&versions[1]["author_name"], &versions[1]["removed"]), (&Value::Null, &json!(true)));
    assert_eq!(get("/services/web").await["Conflict"], conflicts[0]);
    assert_eq!(get("/services/db").await.get("Conflict"), None);
}

#[tokio::test]
async fn writes_report_their_number_of_copies() {
    let (status, response) = ask(&TestCluster::running(), Method::DELETE, "/services/web", "").await;
    assert_eq!(status, StatusCode::OK);
    assert_eq!((&response["Warnings"], &response["StoredOn"]), (&Value::Null, &json!(2)));

    let mut cores = Cores::new();
    cores.stop(node(2));
    let (status, response) = ask(&TestCluster::with_cores(cores), Method::DELETE, "/services/web", "").await;
    assert_eq!((status, &response["StoredOn"]), (StatusCode::OK, &json!(1)));
    assert_eq!(response["Warnings"][0], "stored on this node's disk only: no other node is up");
}

#[tokio::test]
async fn node_that_has_just_booted_warns_that_it_may_be_out_of_date() {
    for settled in [false, true] {
        let cluster = TestCluster::with(shoal_cluster::Views { settled, ..views() });
        let (_, info) = ask(&cluster, Method::GET, "/info", "").await;
        assert_eq!(info["Warnings"].to_string().contains("may be out of date"), !settled);

        let request = Request::get("/services").body(Body::empty()).unwrap();
        let response = router(cluster.handle.clone()).oneshot(request).await.unwrap();
        assert_eq!(response.headers().contains_key(shoal_api::status::WARNING_HEADER), !settled);
    }
}

#[tokio::test]
async fn clients_can_negotiate_a_version() {
    for (method, path) in [(Method::GET, "/_ping"), (Method::HEAD, "/_ping"), (Method::GET, "/v1.24/_ping")] {
        assert_eq!(send(method, path, "").await.0, StatusCode::OK, "{path}");
    }

    let version = get("/v1.44/version").await;
    assert_eq!(version["ApiVersion"], "1.53");
    assert_eq!(version["MinAPIVersion"], "1.24");
    assert_eq!(version["Os"], "linux");
    assert_error(Method::GET, "/v1.54/version", "", StatusCode::BAD_REQUEST, "client version 1.54 is too new").await;
    assert_error(Method::GET, "/v1.23/version", "", StatusCode::BAD_REQUEST, "client version 1.23 is too old").await;
}

#[tokio::test]
async fn rejects_unknown_paths_and_methods() {
    for path in ["/", "/nope", "/v1.44", "/v1.44/nope", "/vx.y/services", "/services/a/b/c", "//services"] {
        assert_error(Method::GET, path, "", StatusCode::NOT_FOUND, "page not found").await;
    }
    assert_error(Method::PUT, "/services", "", StatusCode::METHOD_NOT_ALLOWED, "method not allowed").await;
    assert_error(Method::DELETE, "/services/create", "", StatusCode::METHOD_NOT_ALLOWED, "method not allowed").await;
    assert_error(Method::POST, "/v1.44/swarm/init", "{}", StatusCode::SERVICE_UNAVAILABLE, "already part of a swarm")
        .await;
    assert_error(Method::POST, "/containers/create", "{}", StatusCode::BAD_REQUEST, "no image").await;
    assert_error(Method::GET, "/containers/x/attach/ws", "", StatusCode::BAD_REQUEST, "WebSocket").await;
    assert_error(Method::POST, "/nodes/a/update?version=0", "{}", StatusCode::NOT_FOUND, "node a not found").await;
    assert_error(Method::GET, "/secrets/x", "", StatusCode::NOT_FOUND, "secret x not found").await;
    assert_error(Method::POST, "/images/web/push", "", StatusCode::NOT_FOUND, "does not exist locally").await;
}

#[tokio::test]
async fn info_describes_the_swarm() {
    let info = get("/info").await;
    let swarm = &info["Swarm"];
    assert_eq!(swarm["LocalNodeState"], "active");
    assert_eq!(swarm["ControlAvailable"], true);
    assert_eq!((swarm["Nodes"].as_i64(), swarm["Managers"].as_i64()), (Some(3), Some(3)));
    assert_eq!(swarm["NodeID"], info["ID"]);
    assert_eq!(info["ContainersRunning"], 1);
}

#[tokio::test]
async fn lists_and_finds_nodes() {
    let nodes = get("/nodes").await;
    assert_eq!(names(&nodes, "/Description/Hostname"), ["node-a", "node-b", "node-c"]);
    assert_eq!(names(&nodes, "/Status/State"), ["ready", "ready", "down"]);
    assert_eq!(names(&nodes, "/ManagerStatus/Reachability"), ["reachable", "reachable", "unreachable"]);
    assert_eq!([0, 1, 2].map(|node| nodes[node]["ManagerStatus"]["Leader"] == true), [true, false, false]);

    let id = nodes[1]["ID"].as_str().unwrap();
    for name in [id, &id[..12], "node-b", "NODE-B"] {
        assert_eq!(get(&format!("/nodes/{name}")).await["ID"], id, "{name}");
    }
    assert_eq!(get("/nodes/self").await["Description"]["Hostname"], "node-a");
    assert_error(Method::GET, "/nodes/zz", "", StatusCode::NOT_FOUND, "node zz not found").await;
    assert_eq!(names(&get(r#"/nodes?filters={"name":["node-c"]}"#).await, "/Status/State"), ["down"]);
}

#[tokio::test]
async fn lists_and_filters_services() {
    let list = get("/services?status=true").await;
    assert_eq!(names(&list, "/Spec/Name"), ["db", "web"]);
    assert_eq!(list[1]["ServiceStatus"], json!({ "RunningTasks": 2, "DesiredTasks": 3, "CompletedTasks": 0 }));
    assert!(get("/services").await[1].get("ServiceStatus").is_none());

    for (filters, expected) in [
        (r#"{"name":["we"]}"#, vec!["web"]),
        (r#"{"name":{"db":true}}"#, vec!["db"]),
        (r#"{"label":["tier=front"]}"#, vec!["web"]),
        (r#"{"label":["tier=back"]}"#, vec![]),
        (r#"{"mode":["global"]}"#, vec![]),
        (r#"{"id":["nope"]}"#, vec![]),
    ] {
        assert_eq!(names(&get(&format!("/services?filters={filters}")).await, "/Spec/Name"), expected, "{filters}");
    }
    assert_error(Method::GET, r#"/services?filters={"x":[]}"#, "", StatusCode::BAD_REQUEST, "invalid filter 'x'").await;
    assert_error(Method::GET, "/services/nope", "", StatusCode::NOT_FOUND, "service nope not found").await;

    let web = get("/services/WEB").await;
    assert_eq!(web["Version"]["Index"], 7);
    assert_eq!(web["Spec"]["Mode"]["Replicated"]["Replicas"], 3);
}

#[tokio::test]
async fn task_is_backdated_only_if_it_is_dated_after_its_successor() {
    // The first task of the fixture has failed, and the second runs in the same slot.
    for (origins, expected) in [
        ([(1, 1_000), (2, 5_000)], [1_000, 5_000]),
        // A start-first update has failed.
        ([(2, 5_000), (1, 1_000)], [5_000, 1_000]),
        ([(1, 9_000), (2, 5_000)], [4_999, 5_000]),
    ] {
        let mut views = views();
        for (index, (number, created_ms)) in origins.into_iter().enumerate() {
            views.tasks[index].report.origin = Some(Origin { number, created_ms, unassigned_id: None });
        }

        let ids = [0, 1].map(|index| views.tasks[index].report.id);
        let cluster = TestCluster::with(views);
        for (id, expected_ms) in ids.into_iter().zip(expected) {
            let (_, task) = ask(&cluster, Method::GET, &format!("/tasks/{id}"), "").await;
            assert_eq!(task["CreatedAt"], shoal_api::timestamp::rfc3339(expected_ms), "{origins:?}");
        }
    }
}

#[tokio::test]
async fn lists_tasks_and_pending_slots() {
    let tasks = get(r#"/tasks?filters={"service":["web"]}"#).await;
    assert_eq!(names(&tasks, "/Status/State"), ["running", "failed", "running", "running", "pending"]);
    assert_eq!(names(&tasks, "/DesiredState"), ["running", "shutdown", "running", "shutdown", "running"]);
    assert_eq!(tasks[1]["Status"]["Err"], "task: non-zero exit (1)");
    assert_eq!(tasks[1]["Status"]["ContainerStatus"]["ExitCode"], 1);
    assert_eq!(tasks[3]["Status"]["Err"], "its node is down");
    assert_eq!(tasks[3]["Labels"]["shoal.task.condition"], "node-down");
    assert!(tasks[4].get("NodeID").is_none());
    assert!(
        tasks[4]["CreatedAt"].as_str() > tasks[3]["CreatedAt"].as_str(),
        "a pending task is the newest of its slot"
    );
    assert!(tasks[0]["CreatedAt"].as_str() > tasks[1]["CreatedAt"].as_str(), "a slot's newest task comes first");
    assert_eq!(tasks[4]["ID"], get(r#"/tasks?filters={"service":["web"]}"#).await[4]["ID"]);

    let pending = tasks[4]["ID"].as_str().unwrap();
    assert_eq!(get(&format!("/tasks/{pending}")).await["Slot"], 3);
    for (filters, expected) in [
        (r#"{"service":["web"],"desired-state":["running"]}"#, 3),
        (r#"{"service":["web"],"_up-to-date":{"true":true}}"#, 4),
        (r#"{"service":["web"],"node":["self"]}"#, 2),
        (r#"{"service":["web"],"name":["web.2"]}"#, 1),
        (r#"{"label":["x"]}"#, 0),
    ] {
        let found = get(&format!("/tasks?filters={filters}")).await;
        assert_eq!(found.as_array().unwrap().len(), expected, "{filters}: {found:#}");
    }
    assert_error(Method::GET, r#"/tasks?filters={"service":["x"]}"#, "", StatusCode::NOT_FOUND, "service x not found")
        .await;
    assert_error(
        Method::GET,
        r#"/tasks?filters={"desired-state":["x"]}"#,
        "",
        StatusCode::BAD_REQUEST,
        "invalid filter",
    )
    .await;
}

#[tokio::test]
async fn empty_slot_shows_its_restart_state() {
    for (next, state, desired, said) in [
        (Next::Another, "ready", "running", "failed 4 times, next try in 8 s"),
        (Next::GivenUp, "failed", "shutdown", "given up after 4 attempts"),
        (Next::Done, "complete", "shutdown", "has completed"),
    ] {
        let mut views = views();
        let since_ms = shoal_api::timestamp::now_ms();
        let past = Attempts { ended: 9, next, in_a_row: 4, since_ms, ..Attempts::default() };
        views.attempts.insert((ServiceId([21; 16]), 3), past.clone());
        // The last task of slot 1 is still listed.
        views.attempts.insert((ServiceId([21; 16]), 1), Attempts { since_ms: views.tasks[0].report.since_ms, ..past });

        let (_, tasks) = ask(&TestCluster::with(views), Method::GET, r#"/tasks?filters={"service":["web"]}"#, "").await;
        let waiting = &tasks[4];
        assert_eq!((&waiting["Status"]["State"], &waiting["DesiredState"]), (&json!(state), &json!(desired)));
        assert_eq!(waiting["Status"]["Err"], said);
        let ended = tasks[1]["Status"]["Err"].as_str().unwrap();
        assert_eq!(ended.ends_with("; given up after 4 attempts"), next == Next::GivenUp, "{ended}");
    }
}

#[tokio::test]
async fn service_lifecycle() {
    let cluster = TestCluster::running();
    let spec = json!({
        "Name": "new",
        "TaskTemplate": { "ContainerSpec": { "Image": "far:1" } },
        "Mode": { "Replicated": { "Replicas": 2 } }
    });

    let (status, created) = ask(&cluster, Method::POST, "/services/create", spec.to_string()).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let id = created["ID"].as_str().unwrap().to_owned();
    let (_, service) = ask(&cluster, Method::GET, &format!("/services/{id}"), "").await;
    let image = format!("far:1@{}", FAR_DIGEST);
    assert_eq!(service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"], image, "the image is pinned");

    let (status, again) = ask(&cluster, Method::POST, "/services/create", spec.to_string()).await;
    assert_eq!(status, StatusCode::CONFLICT, "{again}");
    assert!(again["message"].as_str().unwrap().contains("already exists"));

    let mut changed = service["Spec"].clone();
    changed["Mode"]["Replicated"]["Replicas"] = json!(5);
    let version = service["Version"]["Index"].as_u64().unwrap();
    let path = |version| format!("/services/new/update?version={version}");

    let rollback = format!("{}&rollback=previous", path(version));
    let (status, refused) = ask(&cluster, Method::POST, &rollback, changed.to_string()).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert!(refused["message"].as_str().unwrap().contains("does not have a previous spec"), "{refused}");

    let (status, response) = ask(&cluster, Method::POST, &path(version), changed.to_string()).await;
    assert_eq!((status, &response["StoredOn"]), (StatusCode::OK, &json!(2)));

    let (status, stale) = ask(&cluster, Method::POST, &path(version), changed.to_string()).await;
    assert_eq!(status, StatusCode::INTERNAL_SERVER_ERROR);
    assert!(stale["message"].as_str().unwrap().ends_with("update out of sequence"), "{stale}");
    assert_eq!(stale["code"], "out-of-sequence");

    let version = ask(&cluster, Method::GET, "/services/new", "").await.1["Version"]["Index"].as_u64().unwrap();
    let rollback = format!("{}&rollback=yesterday", path(version));
    assert_eq!(ask(&cluster, Method::POST, &rollback, changed.to_string()).await.0, StatusCode::BAD_REQUEST);

    // Docker CLI 29 sends this parameter with every ordinary update.
    let update = format!("{}&rollback=none", path(version));
    changed["Labels"] = json!({ "changed": "again" });
    assert_eq!(ask(&cluster, Method::POST, &update, changed.to_string()).await.0, StatusCode::OK);
    assert_eq!(ask(&cluster, Method::GET, "/services/new", "").await.1["Spec"]["Labels"], changed["Labels"]);

    assert_eq!(ask(&cluster, Method::DELETE, "/services/new", "").await.0, StatusCode::OK);
    assert_eq!(ask(&cluster, Method::DELETE, "/services/new", "").await.0, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn rejects_invalid_bodies() {
    let create = |body: &str| {
        let body = body.to_owned();
        async move { send(Method::POST, "/services/create", body).await }
    };

    for (body, status, part) in [
        ("", 400, "no image"),
        ("{", 400, "line 1 column 1"),
        ("[]", 400, "malformed JSON"),
        (r#"{"Name":"x"}"#, 400, "no image"),
        (r#"{"Name":"x.y","TaskTemplate":{"ContainerSpec":{"Image":"far:1"}}}"#, 400, "not a valid name"),
        (r#"{"Name":"x","TaskTemplate":{"ContainerSpec":{"Image":"nowhere:1"}}}"#, 404, "shoal image load"),
        (
            r#"{"Name":"x","TaskTemplate":{"ContainerSpec":{"Image":"far:1"}},"Mode":{"Replicated":{"Replicas":-1}}}"#,
            400,
            "-1 replicas",
        ),
        (r#"{"Name":"x","TaskTemplate":{"ContainerSpec":{"Image":"far:1","Isolation":"hyperv"}}}"#, 501, "--isolation"),
    ] {
        let (found, response) = create(body).await;
        assert_eq!(found.as_u16(), status, "{body}: {response}");
        assert!(response["message"].as_str().unwrap_or_default().contains(part), "{body}: {response}");
    }

    let (status, response) = create(&" ".repeat((2 << 20) + 1)).await;
    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE, "{response}");
    assert_error(Method::POST, "/services/web/update", "{}", StatusCode::BAD_REQUEST, "invalid version").await;
    assert_error(Method::POST, "/services/web/update?version=x", "{}", StatusCode::BAD_REQUEST, "invalid version")
        .await;
}

#[tokio::test]
async fn image_lifecycle() {
    let cluster = TestCluster::running();
    let archive = archive::small();
    let (status, loaded) = ask(&cluster, Method::POST, "/images/load?quiet=1", archive.clone()).await;
    assert_eq!((status, &loaded), (StatusCode::OK, &json!({ "stream": "Loaded image: small:1\n" })));

    let (_, list) = ask(&cluster, Method::GET, r#"/images/json?filters={"label":["tier=front"]}"#, "").await;
    assert_eq!(list[0]["RepoTags"], json!(["small:1"]));
    assert_eq!(list[0]["Created"], 1_767_225_600);

    let (_, image) = ask(&cluster, Method::GET, "/images/small:1/json", "").await;
    assert_eq!((&image["Id"], &image["Config"]["Cmd"]), (&list[0]["Id"], &json!(["/whoami"])));

    let (status, _) = ask(&cluster, Method::POST, "/images/small:1/tag?repo=team/other&tag=2", "").await;
    assert_eq!(status, StatusCode::CREATED);
    let (_, known) = ask(&cluster, Method::GET, "/distribution/team/other:2/json", "").await;
    let digest = known["Descriptor"]["digest"].as_str().unwrap();
    let spec =
        json!({ "Name": "x", "TaskTemplate": { "ContainerSpec": { "Image": format!("team/other:2@{digest}") } } });
    assert_eq!(ask(&cluster, Method::POST, "/services/create", spec.to_string()).await.0, StatusCode::CREATED);

    let (_, removed) = ask(&cluster, Method::DELETE, "/images/small:1", "").await;
    assert_eq!(removed, json!([{ "Untagged": "small:1" }]), "the image still has another tag");
    let (status, _) = ask(&cluster, Method::DELETE, "/images/team/other:2", "").await;
    assert_eq!(status, StatusCode::CONFLICT, "the service needs this copy");
    let (_, removed) = ask(&cluster, Method::DELETE, "/images/team/other:2?force=1", "").await;
    assert_eq!(removed[0], json!({ "Untagged": "team/other:2" }));
    assert_eq!(ask(&cluster, Method::GET, "/images/json", "").await.1, json!([]));

    let (status, _) = ask(&cluster, Method::POST, "/images/load", archive[..archive.len() / 2].to_vec()).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "a truncated archive");
}

#[tokio::test]
async fn rejects_damaged_or_unknown_images() {
    assert_eq!(get("/images/json").await, json!([]));
    assert_error(Method::GET, "/images/team/web:1/json", "", StatusCode::NOT_FOUND, "No such image: team/web:1").await;
    assert_error(Method::POST, "/images/load", "garbage", StatusCode::BAD_REQUEST, "cannot load the image").await;
    assert_error(Method::DELETE, "/images/team/web", "", StatusCode::NOT_FOUND, "No such image").await;
    assert_error(Method::GET, "/distribution/nowhere/json", "", StatusCode::NOT_FOUND, "on no node").await;
    assert_error(Method::GET, "/distribution/A/json", "", StatusCode::BAD_REQUEST, "lower case").await;
    let known = get("/distribution/far:1/json").await;
    assert_eq!(known["Descriptor"]["digest"], FAR_DIGEST);
}

#[tokio::test]
async fn status_shows_members_that_disagree() {
    let status: shoal_api::status::Status = serde_json::from_value(get("/shoal/status").await).unwrap();
    assert!(!status.agreed);
    assert_eq!((status.tasks_running, status.tasks_wanted), (2, 4));

    let said = status.members.iter().map(|member| member.said.as_ref().map(|said| (said.agrees, said.behind)));
    assert_eq!(said.collect::<Vec<_>>(), [None, Some((false, 4)), None]);
}

#[tokio::test]
async fn both_apis_show_the_join_token() {
    let cluster = TestCluster::with(cluster::with_join_token(views()));
    let (_, join) = ask(&cluster, Method::GET, "/shoal/join", "").await;
    assert!(join["manager"].as_str().is_some_and(|token| token.starts_with("SHOAL-1-")), "{join}");

    let (_, swarm) = ask(&cluster, Method::GET, "/swarm", "").await;
    assert_eq!(swarm["JoinTokens"]["Manager"], join["manager"]);
}

#[tokio::test]
async fn lists_local_tasks_as_containers() {
    let running = get("/containers/json").await;
    assert_eq!(running.as_array().unwrap().len(), 1);
    assert_eq!(running[0]["Labels"]["com.docker.swarm.service.name"], "web");
    assert_eq!(get("/containers/json?all=1").await.as_array().unwrap().len(), 2);
    let filters = r#"{"label":["com.docker.swarm.service.name=db"]}"#;
    assert_eq!(get(&format!("/containers/json?filters={filters}")).await, json!([]));
}

#[tokio::test]
async fn shows_the_built_in_network() {
    let list = get("/networks").await;
    assert_eq!(names(&list, "/Name"), ["host", "shoal", "ingress", "bridge", "none"]);
    assert_eq!(get("/networks/host?scope=swarm").await["Driver"], "host");
    let id = list[1]["Id"].as_str().unwrap();
    assert_eq!(get(&format!("/networks/{id}?scope=swarm")).await["Driver"], "overlay");
    assert_error(Method::GET, "/networks/other", "", StatusCode::NOT_FOUND, "network other not found").await;
}

#[tokio::test]
async fn bind_replaces_only_a_stale_socket() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("run/shoal.sock");
    let first = super::bind(&path).await.unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o660);

    let error = super::bind(&path).await.unwrap_err().to_string();
    assert!(error.contains("is in use: another node is running"), "{error}");
    drop(first);
    assert!(!path.exists());

    // A node that was killed leaves its socket behind.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());

    drop(super::bind(&path).await.unwrap());

    std::fs::write(&path, "precious").unwrap();
    let error = super::bind(&path).await.unwrap_err().to_string();
    assert!(error.contains("is not a socket"), "{error}");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
}

#[tokio::test]
async fn serves_clients_until_stopped() {
    use shoal_client::options::Filters;
    use shoal_client::{Client, ClientError};
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("shoal.sock");
    assert!(matches!(Client::connect(&path).await, Err(ClientError::NotRunning(_))));

    let cluster = TestCluster::new();
    let socket = super::bind(&path).await.unwrap();
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();

    let serving = tokio::spawn(super::http::connections::serve(
        socket,
        router(cluster.handle.clone()),
        Default::default(),
        async move {
            let _ = stopped.await;
        },
    ));

    let client = Client::connect(&path).await.unwrap();
    assert_eq!(client.services(&Filters::none()).await.unwrap().len(), 2);
    let status = client.status().await.unwrap();
    assert_eq!(status.node.name, "node-a");

    let missing = client.service("nope").await.unwrap_err();
    assert!(missing.is_status(404));
    assert_eq!(missing.to_string(), "service nope not found");

    // An open event stream does not prevent the node from stopping.
    let _events = client.events::<Value>(None, None, &Filters::none()).await.unwrap();
    stop.send(()).unwrap();
    tokio::time::timeout(std::time::Duration::from_secs(30), serving).await.unwrap().unwrap();
    assert!(!path.exists());
}
