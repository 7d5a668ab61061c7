//! Images that come from elsewhere, go to an archive, or go.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt;

use super::*;

/// Docker's client reads one JSON object per line.
fn lines(body: &Value) -> Vec<Value> {
    let text = body.as_str().unwrap_or_default();
    text.lines().map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{line}: {error}"))).collect()
}

#[tokio::test]
async fn a_pull_is_told_line_by_line() {
    let (status, body) = send(Method::POST, "/images/create?fromImage=far&tag=1", "").await;
    assert_eq!(status, StatusCode::OK);
    let lines = lines(&body);
    let texts: Vec<&str> = lines.iter().map(|line| line["status"].as_str().unwrap()).collect();
    let digest = format!("Digest: {}", FAR_DIGEST);
    let newer = "Status: Downloaded newer image for far:1";
    assert_eq!(texts, ["Pulling fs layer", "Downloading", "Pull complete", &digest, newer]);
    assert_eq!(lines[1]["progressDetail"], json!({ "current": 5, "total": 10 }));
    assert_eq!(lines[1]["id"], "111111111111");
}

#[tokio::test]
async fn a_pull_that_fails_at_once_has_a_status() {
    let nowhere = "/images/create?fromImage=nowhere";
    refused(Method::POST, nowhere, "", StatusCode::NOT_FOUND, "has no image").await;
    let secret = "/images/create?fromImage=secret&tag=1";
    refused(Method::POST, secret, "", StatusCode::NOT_FOUND, "shoal login").await;
    refused(Method::POST, "/images/create", "", StatusCode::BAD_REQUEST, "fromImage is missing").await;
    refused(Method::POST, "/images/create?fromImage=A", "", StatusCode::BAD_REQUEST, "lower case").await;
    refused(Method::POST, "/images/create?fromSrc=-", "", StatusCode::NOT_IMPLEMENTED, "docker import").await;
    let other = "/images/create?fromImage=far&tag=1&platform=windows/amd64";
    refused(Method::POST, other, "", StatusCode::NOT_IMPLEMENTED, "another platform").await;
}

#[tokio::test]
async fn a_login_is_shown_to_the_registry() {
    let body = |password: &str| json!({ "username": "anna", "password": password }).to_string();
    let (status, answer) = send(Method::POST, "/auth", body("geheim")).await;
    assert_eq!((status, &answer["Status"]), (StatusCode::OK, &json!("Login Succeeded")));
    refused(Method::POST, "/auth", &body("falsch"), StatusCode::UNAUTHORIZED, "refused").await;
    refused(Method::POST, "/auth", "{}", StatusCode::BAD_REQUEST, "user name").await;
}

#[tokio::test]
async fn a_load_is_told_while_the_archive_comes_unless_it_is_to_be_quiet() {
    let shoal = Shoal::new();
    let (sender, body) = futures::channel::mpsc::unbounded::<Result<Vec<u8>, Infallible>>();
    let request = Request::post("/images/load?quiet=0").body(Body::from_stream(body)).unwrap();
    let answer = tokio::spawn(router(shoal.handle.clone()).oneshot(request));
    let archive = archive::small();
    let mut pieces = archive.chunks(16);
    while !answer.is_finished() {
        sender.unbounded_send(Ok(pieces.next().expect("it answers before the end").to_vec())).unwrap();
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    pieces.for_each(|piece| sender.unbounded_send(Ok(piece.to_vec())).unwrap());
    drop(sender);
    let answer = answer.await.unwrap().unwrap();
    assert_eq!(answer.status(), StatusCode::OK);
    let told = to_bytes(answer.into_body(), 1 << 20).await.unwrap();
    let lines = lines(&String::from_utf8(told.to_vec()).unwrap().into());
    assert!(lines[0]["status"] == "Loading" && lines[0]["progressDetail"]["current"].as_u64() > Some(0), "{lines:?}");
    assert_eq!(lines.last(), Some(&json!({ "stream": "Loaded image: small:1\n" })));
}

#[tokio::test]
async fn what_was_saved_can_be_loaded_elsewhere_under_its_names() {
    let (one, two) = (Shoal::new(), Shoal::new());
    ask(&one, Method::POST, "/images/load?quiet=1", archive::small()).await;
    ask(&one, Method::POST, "/images/small:1/tag?repo=other&tag=2", "").await;
    let (status, saved) = ask(&one, Method::GET, "/images/get?names=small:1&names=other:2", "").await;
    assert_eq!(status, StatusCode::OK);
    // All of it is text or zeros.
    let (status, loaded) = ask(&two, Method::POST, "/images/load?quiet=1", saved.as_str().unwrap().to_owned()).await;
    assert_eq!(status, StatusCode::OK, "{loaded}");
    let (_, before) = ask(&one, Method::GET, "/images/small:1/json", "").await;
    let (_, after) = ask(&two, Method::GET, "/images/other:2/json", "").await;
    assert_eq!((&before["Id"], &before["RepoTags"]), (&after["Id"], &after["RepoTags"]));
    refused(Method::GET, "/images/get?names=nope", "", StatusCode::NOT_FOUND, "No such image: nope").await;
    refused(Method::GET, "/images/get", "", StatusCode::BAD_REQUEST, "name 1 to").await;
}

/// Begins to save two images, each too large to wait in buffers.
async fn begin_to_save(shoal: &Shoal) -> Body {
    for (name, layer_bytes) in [("large:1", 8 << 20), ("large:2", 9 << 20)] {
        ask(shoal, Method::POST, "/images/load?quiet=1", archive::sized(name, layer_bytes)).await;
    }
    let request = Request::get("/images/get?names=large:1&names=large:2").body(Body::empty()).unwrap();
    let answer = router(shoal.handle.clone()).oneshot(request).await.unwrap();
    assert_eq!(answer.status(), StatusCode::OK);
    let mut saved = answer.into_body().into_data_stream();
    let first = saved.next().await.unwrap();
    Body::from_stream(futures::stream::iter([first]).chain(saved))
}

#[tokio::test]
async fn images_that_are_removed_while_they_are_saved_are_saved_to_their_end() {
    let (one, two) = (Shoal::new(), Shoal::new());
    let saved = begin_to_save(&one).await;
    for name in ["large:1", "large:2"] {
        let (status, removed) = ask(&one, Method::DELETE, &format!("/images/{name}"), "").await;
        assert_eq!(status, StatusCode::OK, "{removed}");
    }
    let (status, loaded) = ask(&two, Method::POST, "/images/load?quiet=1", saved).await;
    assert_eq!(status, StatusCode::OK, "{loaded}");
}

#[tokio::test]
async fn an_archive_that_is_not_whole_does_not_end_as_if_it_were() {
    let shoal = Shoal::new();
    let saved = begin_to_save(&shoal).await;
    std::fs::remove_dir_all(shoal.handle.images.root().join("blobs")).unwrap();
    assert!(to_bytes(saved, 1 << 26).await.is_err());
}

#[tokio::test]
async fn a_service_whose_image_may_be_older_than_its_registrys_comes_with_a_warning() {
    let shoal = Shoal::new();
    ask(&shoal, Method::POST, "/images/load?quiet=1", archive::small()).await;
    for (image, is_warned) in [("small:1", true), ("far:1", false)] {
        let spec = json!({ "TaskTemplate": { "ContainerSpec": { "Image": image } } });
        let (status, created) = ask(&shoal, Method::POST, "/services/create", spec.to_string()).await;
        assert_eq!(status, StatusCode::CREATED, "{created}");
        assert_eq!(created["Warnings"].to_string().contains("may be older"), is_warned, "{created}");
    }
    // No registry knows an id.
    let (_, image) = ask(&shoal, Method::GET, "/images/small:1/json", "").await;
    let id = image["Id"].as_str().unwrap().trim_start_matches("sha256:");
    let (status, known) = ask(&shoal, Method::GET, &format!("/distribution/{}/json", &id[..12]), "").await;
    assert_eq!(status, StatusCode::OK, "{known}");
}

#[tokio::test]
async fn pruning_takes_images_with_names_only_if_asked_to_and_no_service_wants_them() {
    let shoal = Shoal::new();
    for name in ["wanted:1", "spare:1"] {
        ask(&shoal, Method::POST, "/images/load?quiet=1", archive::named(name)).await;
    }
    let spec = json!({ "Name": "new", "TaskTemplate": { "ContainerSpec": { "Image": "wanted:1" } } });
    let (status, created) = ask(&shoal, Method::POST, "/services/create", spec.to_string()).await;
    assert_eq!(status, StatusCode::CREATED, "{created}");
    let (_, pruned) = ask(&shoal, Method::POST, "/images/prune", "").await;
    assert_eq!(pruned, json!({ "ImagesDeleted": [], "SpaceReclaimed": 0 }));
    let (_, pruned) = ask(&shoal, Method::POST, r#"/images/prune?filters={"dangling":["false"]}"#, "").await;
    assert_eq!(pruned["ImagesDeleted"][0], json!({ "Untagged": "spare:1" }));
    assert!(pruned["SpaceReclaimed"].as_i64() > Some(0), "{pruned}");
    let (_, left) = ask(&shoal, Method::GET, "/images/json", "").await;
    assert_eq!(names(&left, "/RepoTags/0"), ["wanted:1"]);
}
