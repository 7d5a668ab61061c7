//! Tests how published ports and port conflicts are reported.

use std::sync::Arc;

use shoal_cluster::Views;
use shoal_cluster::intent::model::service::network::{Port, Protocol, PublishMode};
use shoal_cluster::plan::placement::{Inputs, ServiceInput};
use shoal_cluster::plan::ports::Claim;

use super::*;

const DB: ServiceId = ServiceId([20; 16]);
const WEB: ServiceId = ServiceId([21; 16]);

/// Returns views in which both services publish port 8080, and `web` also publishes 8081 in host mode.
fn contested() -> Views {
    let mut views = views();
    views.inputs = Arc::new(Inputs::new(vec![ServiceInput::plain(WEB, 3)], Vec::new()));
    let name = String::new();
    let protocol = Protocol::Tcp;
    let shared = Port { name, protocol, target: 80, published: 8080, mode: PublishMode::Ingress };
    let own = Port { published: 8081, mode: PublishMode::Host, ..shared.clone() };
    let claim = |service, port: &Port, since_ms| Claim {
        service,
        target: port.target,
        mode: port.mode,
        address: None,
        since_ms,
    };
    let wanted = vec![claim(DB, &shared, 1), claim(WEB, &shared, 2)];
    views.ports = [((protocol, 8080), wanted), ((protocol, 8081), vec![claim(WEB, &own, 2)])].into();
    views.services[0].spec.endpoint.ports = vec![shared.clone()];
    views.services[1].spec.endpoint.ports = vec![shared, own];
    views
}

async fn asked(path: &str) -> Value {
    let (status, body) = ask(&TestCluster::with(contested()), Method::GET, path, "").await;
    assert_eq!(status, StatusCode::OK, "{path}: {body}");
    body
}

#[tokio::test]
async fn reports_held_and_conflicting_ports() {
    let services = asked("/services").await;
    let shown = |number: usize| {
        let ports = services[number]["Endpoint"]["Ports"].as_array().unwrap();
        ports.iter().map(|port| port["PublishedPort"].as_i64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!((shown(0), shown(1)), (vec![8080], vec![8081]));
    assert_eq!(services[1]["Spec"]["EndpointSpec"]["Ports"].as_array().unwrap().len(), 2);

    let tasks = asked(r#"/tasks?filters={"service":["web"],"desired-state":["running"]}"#).await;
    let ports = json!([{ "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8081, "PublishMode": "host" }]);
    let running: Vec<&Value> =
        tasks.as_array().unwrap().iter().filter(|task| task["Status"]["State"] == "running").collect();
    assert!(
        !running.is_empty() && running.iter().all(|task| task["Status"]["PortStatus"]["Ports"] == ports),
        "{tasks:#}"
    );

    let why = "port 8080/tcp belongs to service db, which published it first: choose another port";
    assert_eq!(asked("/shoal/ports").await, json!([format!("service web: {why}")]));
    assert!(asked("/shoal/status").await["warnings"].to_string().contains(why));
    assert!(asked("/shoal/why?service=web&slot=1").await["why"].as_str().unwrap().ends_with(why));

    let conflicts = asked("/shoal/conflicts").await;
    let port = conflicts.as_array().unwrap().iter().find(|conflict| conflict["kind"] == "port").unwrap();
    assert_eq!(
        (&port["name"], names(&port["versions"], "/service")),
        (&json!("8080/tcp"), vec!["db".into(), "web".into()])
    );
}

#[tokio::test]
async fn only_new_ports_must_be_able_to_open() {
    let mut views = contested();
    views.host_addresses.insert(node(2), vec![[192, 0, 2, 2].into()]);
    views.services[0].spec.endpoint.ports[0].name = "@192.0.2.9".to_owned();
    let cluster = TestCluster::with(views);

    for (service, name, protocol, error) in [
        ("new", "@192.0.2.2", "udp", None),
        ("new", "@192.0.2.9", "tcp", Some("no node has reported this address")),
        ("db", "@192.0.2.9", "tcp", None),
        ("db", "@169.254.0.8", "tcp", Some("link-local")),
        ("new", "", "sctp", Some("only TCP and UDP")),
    ] {
        let port = json!({ "Name": name, "Protocol": protocol, "TargetPort": 80, "PublishedPort": 8080 });
        let spec = json!({
            "Name": service,
            "TaskTemplate": { "ContainerSpec": { "Image": "far:1" } },
            "EndpointSpec": { "Ports": [port] },
        });
        let path = if service == "db" { "/services/db/update?version=1" } else { "/services/create" };
        let (_, body) = ask(&cluster, Method::POST, path, spec.to_string()).await;
        // A spec that passes the checks reaches the core, which these views lack.
        assert!(body.to_string().contains(error.unwrap_or("views of this test are fixed")), "{service} {name}: {body}");
    }
}
