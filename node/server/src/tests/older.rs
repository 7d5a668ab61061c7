//! Tests requests exactly as Docker clients before version 25 send them.

use super::*;

#[tokio::test]
async fn network_create_accepts_check_duplicate() {
    let body = r#"{"CheckDuplicate":true,"Driver":"overlay","Scope":"","EnableIPv6":false,
        "IPAM":{"Driver":"default","Options":{},"Config":[]},"Internal":false,"Attachable":false,"Ingress":false,
        "ConfigOnly":false,"ConfigFrom":null,"Options":{},"Labels":{},"Name":"back"}"#;
    let (status, made) = ask(&TestCluster::running(), Method::POST, "/v1.41/networks/create", body).await;
    assert_eq!(status, StatusCode::CREATED, "{made}");
}
