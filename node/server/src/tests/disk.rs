//! Tests `docker system df`.

use super::*;

#[tokio::test]
async fn disk_usage_counts_shared_layers_once() {
    let cluster = TestCluster::running();
    for name in ["one:1", "two:1"] {
        let (status, loaded) = ask(&cluster, Method::POST, "/images/load?quiet=1", archive::named(name)).await;
        assert_eq!(status, StatusCode::OK, "{loaded}");
    }

    let (_, known) = ask(&cluster, Method::GET, "/distribution/one:1/json", "").await;
    let image = format!("one:1@{}", known["Descriptor"]["digest"].as_str().unwrap());
    let (_, mut web) = ask(&cluster, Method::GET, "/services/web", "").await;
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
    let update = format!("/services/web/update?version={}", web["Version"]["Index"]);
    let (status, updated) = ask(&cluster, Method::POST, &update, web["Spec"].to_string()).await;
    assert_eq!(status, StatusCode::OK, "{updated}");

    let (_, volume) = ask(&cluster, Method::POST, "/volumes/create", r#"{"Name":"mine"}"#).await;
    std::fs::write(format!("{}/file", volume["Mountpoint"].as_str().unwrap()), vec![7; 100_000]).unwrap();

    let (status, usage) = ask(&cluster, Method::GET, "/system/df", "").await;
    assert_eq!(status, StatusCode::OK, "{usage}");
    let number = |value: &Value| value.as_i64().unwrap_or_else(|| panic!("{value} in {usage:#}"));
    let images = usage["Images"].as_array().unwrap();
    let image = |name: &str| images.iter().find(|image| image["RepoTags"][0] == name).unwrap();
    let one = image("one:1");
    let two = image("two:1");
    // The node's other task has ended, and ran the previous image.
    assert_eq!((&one["Containers"], &two["Containers"]), (&json!(1), &json!(0)));

    // The list has these counts since API 1.51, and a request without a version counts as the newest version.
    for (prefix, expected) in [("", 1), ("/v1.51", 1), ("/v1.50", -1)] {
        let (_, listed) = ask(&cluster, Method::GET, &format!("{prefix}/images/json"), "").await;
        let listed = listed.as_array().unwrap().iter().find(|image| image["Id"] == one["Id"]).unwrap();
        assert_eq!(listed["Containers"], expected, "{prefix}");
    }

    let shared = number(&one["SharedSize"]);
    assert!(shared > 0);
    assert_eq!(number(&usage["LayersSize"]), number(&one["Size"]) + number(&two["Size"]) - shared);
    assert_eq!(usage["Containers"].as_array().unwrap().len(), 2);

    let volume = &usage["Volumes"][0]["UsageData"];
    assert!(number(&volume["Size"]) > 0);
    assert_eq!(volume["RefCount"], 0);
}
