//! Tests the fields of a mount that accept only simple placeholders.

use shoal_cluster::Command;

use super::*;
use crate::swarm::spec::tests::accepted;

const ACTION: &str = "{{if .Task.Slot}}a{{end}}";

/// Returns each field, with a mount that has `text` in that field.
fn mounts(text: &str) -> [(&'static str, Value); 4] {
    let volume = |options| json!({ "Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": options });
    let share = |device: &str, options: &str| {
        let options = json!({ "type": "nfs", "device": format!(":/{device}"), "o": format!("addr={options}") });
        volume(json!({ "DriverConfig": { "Name": "local", "Options": options } }))
    };
    [
        ("Mounts.Target", json!({ "Type": "tmpfs", "Target": format!("/{text}") })),
        ("VolumeOptions.Labels", volume(json!({ "Labels": { "owner": text } }))),
        ("DriverConfig.Options", share(text, "192.0.2.9")),
        ("DriverConfig.Options", share("export", &format!("192.0.2.9,password={text}"))),
    ]
}

fn spec(mount: &Value) -> Value {
    let task = json!({ "ContainerSpec": { "Image": "far:1", "Mounts": [mount] } });
    json!({ "Name": "db", "Mode": { "Replicated": { "Replicas": 0 } }, "TaskTemplate": task })
}

async fn update(cluster: &TestCluster, spec: &Value) -> (StatusCode, Value) {
    let (_, service) = ask(cluster, Method::GET, "/services/db", "").await;
    let path = format!("/services/db/update?version={}", service["Version"]["Index"]);
    ask(cluster, Method::POST, &path, spec.to_string()).await
}

#[tokio::test]
async fn new_service_cannot_have_a_template_that_would_stay_unexpanded() {
    let cluster = TestCluster::running();
    for text in [ACTION, "{{.Task.Nope}}", "hunter2{{"] {
        for (field, mount) in mounts(text) {
            for path in ["/shoal/validate", "/services/create"] {
                let (status, error) = ask(&cluster, Method::POST, path, spec(&mount).to_string()).await;
                let message = error["message"].as_str().unwrap_or_default();
                assert_eq!(status, StatusCode::BAD_REQUEST, "{path} {mount}: {error}");
                assert!(message.contains(field) && message.contains("only simple placeholders"), "{message}");
                assert!(!message.contains("password="), "{message}");
            }
        }
    }
}

#[tokio::test]
async fn placeholders_are_accepted() {
    for (_, mount) in mounts("{{.Task.Slot}}") {
        let body = spec(&mount).to_string();
        let (status, created) = ask(&TestCluster::running(), Method::POST, "/services/create", body).await;
        assert_eq!(status, StatusCode::CREATED, "{mount}: {created}");
    }
}

#[tokio::test]
async fn stored_text_can_be_kept_and_restored_but_not_changed() {
    for (index, (_, mount)) in mounts(ACTION).into_iter().enumerate() {
        let mut cores = Cores::new();
        cores.apply(Command::CreateService(accepted(spec(&mount)).unwrap())).unwrap();
        let cluster = TestCluster::with_cores(cores);

        let (status, error) = ask(&cluster, Method::POST, "/shoal/validate", spec(&mount).to_string()).await;
        assert_eq!(status, StatusCode::NO_CONTENT, "{mount}: {error}");

        let mut scaled = ask(&cluster, Method::GET, "/services/db", "").await.1["Spec"].take();
        scaled["Mode"]["Replicated"]["Replicas"] = json!(1);
        let corrected = spec(&mounts("plain")[index].1);
        for next in [scaled, spec(&mount), corrected, spec(&mount)] {
            let (status, response) = update(&cluster, &next).await;
            assert_eq!(status, StatusCode::OK, "{next}: {response}");
        }

        let changed = spec(&mounts("{{if .Task.Slot}}b{{end}}")[index].1);
        assert_eq!(update(&cluster, &changed).await.0, StatusCode::BAD_REQUEST, "{changed}");
    }
}

#[tokio::test]
async fn options_of_an_existing_share_are_not_checked() {
    let cluster = TestCluster::running();
    let options = json!({ "type": "cifs", "device": "//192.0.2.9/data", "o": "password=a{{b" });
    let share = json!({ "Name": "data", "DriverOpts": options });
    let (status, created) = ask(&cluster, Method::POST, "/volumes/create", share.to_string()).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let mount = json!({ "Type": "volume", "Source": "data", "Target": "/data" });
    let (status, created) = ask(&cluster, Method::POST, "/services/create", spec(&mount).to_string()).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
}
