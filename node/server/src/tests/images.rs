//! Tests pulling, loading, saving and pruning images.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt;

use super::*;

/// Parses a progress stream, which has one JSON object per line.
fn lines(body: &Value) -> Vec<Value> {
    let text = body.as_str().unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))).collect()
}

#[tokio::test]
async fn pull_streams_progress_lines() {
    let (status, body) = send(Method::POST, "/images/create?fromImage=far&tag=1", "").await;
    assert_eq!(status, StatusCode::OK);
    let lines = lines(&body);
    let texts: Vec<&str> = lines.iter().map(|line| line["status"].as_str().unwrap()).collect();
    let digest = format!("Digest: {FAR_DIGEST}");
    let newer = "Status: Downloaded newer image for far:1";
    assert_eq!(texts, ["Pulling fs layer", "Downloading", "Pull complete", &digest, newer]);
    assert_eq!(lines[1]["progressDetail"], json!({ "current": 5, "total": 10 }));
    assert_eq!(lines[1]["id"], "111111111111");
}

#[tokio::test]
async fn early_pull_failure_sets_the_status() {
    let nowhere = "/images/create?fromImage=nowhere";
    assert_error(Method::POST, nowhere, "", StatusCode::NOT_FOUND, "has no image").await;
    assert_error(Method::POST, nowhere, "", StatusCode::NOT_FOUND, "No such image").await;
    let secret = "/images/create?fromImage=secret&tag=1";
    assert_error(Method::POST, secret, "", StatusCode::NOT_FOUND, "shoal login").await;
    assert_error(Method::POST, "/images/create", "", StatusCode::BAD_REQUEST, "fromImage is missing").await;
    assert_error(Method::POST, "/images/create?fromImage=A", "", StatusCode::BAD_REQUEST, "lower case").await;
    assert_error(Method::POST, "/images/create?fromSrc=a.tar", "", StatusCode::BAD_REQUEST, "HTTPS URL").await;

    let other = "/images/create?fromImage=far&tag=1&platform=windows/amd64";
    assert_error(Method::POST, other, "", StatusCode::NOT_IMPLEMENTED, "another platform").await;
}

#[tokio::test]
async fn login_is_checked_with_the_registry() {
    let body = |password: &str| json!({ "username": "anna", "password": password }).to_string();
    let (status, response) = send(Method::POST, "/auth", body("geheim")).await;
    assert_eq!((status, &response["Status"]), (StatusCode::OK, &json!("Login Succeeded")));
    assert_error(Method::POST, "/auth", &body("falsch"), StatusCode::UNAUTHORIZED, "refused").await;
    assert_error(Method::POST, "/auth", "{}", StatusCode::BAD_REQUEST, "user name").await;
}

#[tokio::test]
async fn load_reports_progress_during_upload() {
    let cluster = TestCluster::new();
    let (sender, body) = futures::channel::mpsc::unbounded::<Result<Vec<u8>, Infallible>>();
    let request = Request::post("/images/load?quiet=0").body(Body::from_stream(body)).unwrap();
    let response = tokio::spawn(router(cluster.handle.clone()).oneshot(request));
    let archive = archive::small();
    let mut pieces = archive.chunks(16);
    while !response.is_finished() {
        sender.unbounded_send(Ok(pieces.next().expect("the response starts before the upload ends").to_vec())).unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    for piece in pieces {
        sender.unbounded_send(Ok(piece.to_vec())).unwrap();
    }

    drop(sender);
    let response = response.await.unwrap().unwrap();
    assert_eq!(response.status(), StatusCode::OK);

    let output = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    let lines = lines(&String::from_utf8(output.to_vec()).unwrap().into());
    assert!(lines[0]["status"] == "Loading" && lines[0]["progressDetail"]["current"].as_u64() > Some(0), "{lines:?}");
    assert_eq!(lines.last(), Some(&json!({ "stream": "Loaded image: small:1\n" })));
}

#[tokio::test]
async fn invalid_upload_is_refused_before_it_ends() {
    let cluster = TestCluster::new();
    let (sender, body) = futures::channel::mpsc::unbounded::<Result<Vec<u8>, Infallible>>();
    sender.unbounded_send(Ok(vec![0; 2 << 20])).unwrap();
    let request = Request::post("/images/load?quiet=1").body(Body::from_stream(body)).unwrap();

    let response = tokio::time::timeout(Duration::from_mins(1), router(cluster.handle.clone()).oneshot(request)).await;
    assert_eq!(response.unwrap().unwrap().status(), StatusCode::BAD_REQUEST);
    drop(sender);
}

#[tokio::test]
async fn saved_images_load_with_their_tags() {
    let one = TestCluster::new();
    let two = TestCluster::new();
    ask(&one, Method::POST, "/images/load?quiet=1", archive::small()).await;
    ask(&one, Method::POST, "/images/small:1/tag?repo=other&tag=2", "").await;
    let (status, saved) = ask(&one, Method::GET, "/images/get?names=small:1&names=other:2", "").await;
    assert_eq!(status, StatusCode::OK);

    // The archive contains only text and zeros, so it survives the conversion to a string.
    let (status, loaded) = ask(&two, Method::POST, "/images/load?quiet=1", saved.as_str().unwrap().to_owned()).await;
    assert_eq!(status, StatusCode::OK, "{loaded}");

    let (_, before) = ask(&one, Method::GET, "/images/small:1/json", "").await;
    let (_, after) = ask(&two, Method::GET, "/images/other:2/json", "").await;
    assert_eq!((&before["Id"], &before["RepoTags"]), (&after["Id"], &after["RepoTags"]));
    assert_error(Method::GET, "/images/get?names=nope", "", StatusCode::NOT_FOUND, "No such image: nope").await;
    assert_error(Method::GET, "/images/get", "", StatusCode::BAD_REQUEST, "specify between 1 and").await;
}

/// Starts saving two images that are each too large to fit in the buffers.
async fn begin_to_save(cluster: &TestCluster) -> Body {
    for (name, layer_bytes) in [("large:1", 8 << 20), ("large:2", 9 << 20)] {
        ask(cluster, Method::POST, "/images/load?quiet=1", archive::sized(name, layer_bytes)).await;
    }

    let request = Request::get("/images/get?names=large:1&names=large:2").body(Body::empty()).unwrap();
    let response = router(cluster.handle.clone()).oneshot(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    let mut saved = response.into_body().into_data_stream();
    let first = saved.next().await.unwrap();
    Body::from_stream(futures::stream::iter([first]).chain(saved))
}

#[tokio::test]
async fn save_survives_concurrent_removal() {
    let one = TestCluster::new();
    let two = TestCluster::new();
    let saved = begin_to_save(&one).await;

    for name in ["large:1", "large:2"] {
        let (status, removed) = ask(&one, Method::DELETE, &format!("/images/{name}"), "").await;
        assert_eq!(status, StatusCode::OK, "{removed}");
    }

    let (status, loaded) = ask(&two, Method::POST, "/images/load?quiet=1", saved).await;
    assert_eq!(status, StatusCode::OK, "{loaded}");
}

#[tokio::test]
async fn incomplete_save_ends_with_an_error() {
    let cluster = TestCluster::new();
    let saved = begin_to_save(&cluster).await;
    std::fs::remove_dir_all(cluster.handle.images.root().join("blobs")).unwrap();
    assert!(to_bytes(saved, 1 << 26).await.is_err());
}

#[tokio::test]
async fn possibly_stale_image_causes_a_warning() {
    let cluster = TestCluster::running();
    ask(&cluster, Method::POST, "/images/load?quiet=1", archive::small()).await;
    for (image, is_warned) in [("small:1", true), ("far:1", false)] {
        let spec = json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } });
        let (status, created) = ask(&cluster, Method::POST, "/services/create", spec.to_string()).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
        assert_eq!(created["Warnings"].to_string().contains("may be older"), is_warned, "{created}");
    }

    // An image ID is resolved locally, because a registry cannot resolve it.
    let (_, image) = ask(&cluster, Method::GET, "/images/small:1/json", "").await;
    let id = image["Id"].as_str().unwrap().trim_start_matches("sha256:");
    let (status, known) = ask(&cluster, Method::GET, &format!("/distribution/{}/json", &id[..12]), "").await;
    assert_eq!(status, StatusCode::OK, "{known}");
}

#[tokio::test]
async fn prune_keeps_images_that_services_use() {
    let cluster = TestCluster::running();
    for name in ["wanted:1", "spare:1"] {
        ask(&cluster, Method::POST, "/images/load?quiet=1", archive::named(name)).await;
    }

    let spec = json!({ "Name": "new", "TaskTemplate": { "ContainerSpec": { "Image": "wanted:1" } } });
    let (status, created) = ask(&cluster, Method::POST, "/services/create", spec.to_string()).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");

    let (_, pruned) = ask(&cluster, Method::POST, "/images/prune", "").await;
    assert_eq!(pruned, json!({ "ImagesDeleted": [], "SpaceReclaimed": 0 }));
    let (_, pruned) = ask(&cluster, Method::POST, r#"/images/prune?filters={"dangling":["false"]}"#, "").await;
    assert_eq!(pruned["ImagesDeleted"][0], json!({ "Untagged": "spare:1" }));
    assert!(pruned["SpaceReclaimed"].as_i64() > Some(0), "{pruned}");

    let (_, left) = ask(&cluster, Method::GET, "/images/json", "").await;
    assert_eq!(names(&left, "/RepoTags/0"), ["wanted:1"]);
}

#[tokio::test]
async fn buildkit_is_rejected_only_if_the_context_needs_a_session() {
    let path = "/build?version=2&session=a";
    assert_ne!(send(Method::POST, path, "").await.0, StatusCode::NOT_IMPLEMENTED);

    let path = format!("{path}&remote=client-session");
    assert_error(Method::POST, &path, "", StatusCode::NOT_IMPLEMENTED, "DOCKER_BUILDKIT=0").await;
}
