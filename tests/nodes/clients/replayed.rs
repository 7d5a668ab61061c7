//! Replays the API calls of tools that are only available as images, and checks the fields that those tools read.

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::clients::{create, docker, post, prints};
use crate::support::hosts::{Host, Hosts};
use crate::support::until;

/// Requests a path, and checks that the response has these fields, given as JSON pointers.
fn reads(host: &Host, path: &str, fields: &str) -> Result<Value> {
    let answer = host.get(&path.replace('"', "%22"))?;
    for field in fields.split_whitespace() {
        ensure!(
            answer.pointer(field).is_some_and(|value| !value.is_null() && value != ""),
            "{path} lacks {field}: {answer}"
        );
    }
    Ok(answer)
}

fn text(value: &Value) -> Result<&str> {
    value.as_str().with_context(|| format!("{value} is not a string"))
}

/// Portainer's server takes a snapshot, and its agent finds its own address and service by its hostname.
pub(crate) fn portainer(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let info = reads(host, "/info", "/Name /ServerVersion /NCPU /MemTotal /Swarm/ControlAvailable")?;
    reads(host, &format!("/nodes/{}", text(&info["Swarm"]["NodeID"])?), "/ManagerStatus/Leader")?;

    for (path, fields) in [
        ("/nodes", "/2/Description/Resources/NanoCPUs /2/Description/Resources/MemoryBytes"),
        ("/services", "/0/Spec/Labels"),
        ("/containers/json?all=1", "/0/State /0/Labels"),
        ("/images/json", "/0/Id"),
        ("/volumes", "/Volumes"),
        ("/networks", "/0/Id"),
        ("/version", "/ApiVersion"),
    ] {
        reads(host, path, fields)?;
    }

    let name = docker(host, &format!("exec {} busybox hostname", docker(host, "ps -q -f name=web")?))?;
    let own = reads(host, &format!("/containers/{name}/json"), "/Config/Labels/com.docker.swarm.service.name")?;
    let endpoint = &own["NetworkSettings"]["Networks"]["front"];
    let listed = format!("/Containers/{}/IPv4Address", text(&own["Id"])?);
    let network = reads(host, &format!("/networks/{}", text(&endpoint["NetworkID"])?), &listed)?;
    ensure!(network["Ingress"] == false && network["Scope"] == "swarm", "{network}");

    let peers = docker(host, &format!("exec {name} busybox nslookup -type=a tasks.web"))?;
    ensure!(peers.contains(text(&endpoint["IPAddress"])?), "{peers}");
    Ok(())
}

/// swarm-cronjob finds services by a label, and reruns a service by writing its version into `ForceUpdate`.
pub(crate) fn swarm_cronjob(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    create(
        host,
        "--name cron --replicas 0 --restart-condition none -l swarm.cronjob.enable=true web:1 sh -c 'echo ran'",
    )?;
    reads(host, "/nodes", "/0/Status/State")?;

    for runs in 1..=3 {
        let path = r#"/services?filters={"label":{"swarm.cronjob.enable":true}}"#;
        let mut service = reads(host, path, if runs > 1 { "/0/PreviousSpec" } else { "/0/UpdatedAt" })?[0].take();
        let version = service["Version"]["Index"].clone();
        service["Spec"]["Mode"]["Replicated"]["Replicas"] = 1.into();
        service["Spec"]["TaskTemplate"]["ForceUpdate"] = version.clone();
        post(host, &format!("/services/cron/update?registryAuthFrom=spec&version={version}"), &service["Spec"])?;
        until("the service has run again", || {
            let tasks = reads(host, r#"/tasks?filters={"service":{"cron":true}}"#, "/0/DesiredState /0/NodeID")?;
            let ended = tasks.as_array().into_iter().flatten().filter(|task| task["Status"]["State"] == "complete");
            ensure!(ended.count() == runs, "{}", host.ok("service ps cron")?);
            Ok(())
        })?;
    }

    docker(host, "service rm cron")?;
    Ok(())
}

/// Diun looks up the image of each service by name and digest.
pub(crate) fn diun(cluster: &mut Hosts) -> Result<()> {
    let services = reads(&cluster.hosts[0], "/services", "/0/Spec/Labels")?;
    let image = text(&services[0]["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])?;
    reads(&cluster.hosts[0], &format!("/images/{image}/json"), "/RepoDigests/0")?;
    Ok(())
}

/// Shepherd updates each service to its current tag, and reads `PreviousSpec` to see whether the image changed.
pub(crate) fn shepherd(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    docker(host, "tag web:1 web:2")?;
    create(host, "--name herd --replicas 0 web:1")?;
    let same = "{{eq .PreviousSpec.TaskTemplate.ContainerSpec.Image .Spec.TaskTemplate.ContainerSpec.Image}}";

    for (tag, unchanged) in [(1, "true"), (2, "false"), (2, "true")] {
        docker(host, &format!("service update herd -d --with-registry-auth --image=web:{tag}"))?;
        prints(host, &format!("service inspect herd -f '{same}'"), unchanged)?;
    }
    ensure!(!docker(host, "images -aq --filter=reference=web")?.is_empty());

    docker(host, "service rm herd")?;
    docker(host, "rmi web:2")?;
    Ok(())
}

/// Traefik finds the tasks of a service on the network of the service's virtual IP.
pub(crate) fn traefik(cluster: &mut Hosts) -> Result<()> {
    let host = &cluster.hosts[0];
    let service = reads(host, "/services/web", "/Spec/EndpointSpec/Mode /Endpoint/VirtualIPs/0/Addr")?;
    let network = &service["Endpoint"]["VirtualIPs"][0]["NetworkID"];
    ensure!(reads(host, r#"/networks?filters={"scope":{"swarm":true}}"#, "")?.to_string().contains(text(network)?));

    for task in host.node.running("web")? {
        let attached = &task["NetworksAttachments"][0];
        ensure!(attached["Network"]["ID"] == *network, "{task}");
        let address = text(&attached["Addresses"][0])?.parse::<ipnet::IpNet>()?.addr();
        host.shell(&format!("curl --fail --silent --noproxy '*' --max-time 20 http://{address}/seed"))?;
    }
    Ok(())
}
