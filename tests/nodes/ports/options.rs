//! Tests the host network, port ranges, shared host-mode ports and generic resources.

use super::*;

/// Runs a Perl expression in a task of the service, and returns its value.
fn evaluate(lab: &Lab, service: &str, expression: &str) -> Result<String> {
    lab.hosts.hosts[0].ok(&format!("exec {service} perl -e print({expression})"))
}

pub(super) fn host_network_uses_the_ports_of_the_node(lab: &mut Lab) -> Result<()> {
    let options = "--network host --constraint node.hostname==node2 --health-tcp 80 --health-interval 1s";
    lab.serve("agent", 1, &format!("{options} --host db:192.0.2.7 -p published=80,target=80,mode=host"))?;
    let address = lab.hosts.hosts[1].node.address.clone();
    let outsider = lab.outsider.node.clone();
    until("the task responds", || curl(&outsider, &address, 80))?;
    ensure!(curl(&lab.hosts.hosts[1].node, "127.0.0.1", 80)?.contains("client 127.0.0.1"));

    let hosts = evaluate(lab, "agent", "do{open(F,'/etc/hosts');<F>}")?;
    ensure!(
        hosts.contains(std::fs::read_to_string("/etc/hosts")?.trim_end()) && hosts.contains("192.0.2.7"),
        "{hosts}"
    );

    let tasks = lab.hosts.settle("agent", 1)?;
    lab.hosts.hosts[1].restart(Path::new(PROGRAM))?;
    ensure!(lab.hosts.settle("agent", 1)? == tasks, "the task was not adopted");
    curl(&outsider, &address, 80)?;

    lab.hosts.hosts[0].ok("service update --detach --network-rm host agent")?;
    until("the task leaves the host network", || {
        let page = curl(&lab.hosts.hosts[1].node, "127.0.0.1", 80)?;
        ensure!(!page.contains("client 127.0.0.1"), "{page}");
        Ok(())
    })?;
    lab.remove("agent")
}

pub(super) fn port_range_survives_a_restart(lab: &mut Lab) -> Result<()> {
    lab.serve("range", 1, "-p 21000-21499:80 -p 21000-21499:81/udp")?;
    lab.hosts.hosts[1].restart(Path::new(PROGRAM))?;

    for host in &lab.hosts.hosts {
        for port in [21_000, 21_499] {
            until("TCP responds", || curl(&lab.outsider.node, &host.node.address, port))?;
            until("UDP responds", || datagram(&host.node, &host.node.address, port, 10))?;
        }
    }
    lab.remove("range")
}

pub(super) fn services_share_a_host_port(lab: &mut Lab) -> Result<()> {
    let options = |name: &str, node: usize| {
        format!("--env SLOT={name} --constraint node.hostname==node{node} -p published=8443,target=80,mode=host")
    };
    for (name, node) in [("left", 1), ("right", 2)] {
        lab.serve(name, 1, &options(name, node))?;
    }
    for (name, host) in ["left", "right"].into_iter().zip(&lab.hosts.hosts) {
        let page = until("the port responds", || curl(&lab.outsider.node, &host.node.address, 8443))?;
        ensure!(page.contains(name), "{page}");
    }

    let manager = &lab.hosts.hosts[0];
    manager.ok(&format!("service create --detach --name late {} echo:1 perl /app.pl", options("late", 1)))?;
    let why = manager.get("/shoal/why?service=late&slot=1")?.to_string();
    ensure!(why.contains("host-mode port already in use on 1 node") && why.contains("by left, right"), "{why}");
    ensure!(manager.get("/shoal/conflicts")? == serde_json::json!([]));

    lab.remove("left")?;
    until("the waiting service gets the port", || {
        ensure!(curl(&lab.outsider.node, &manager.node.address, 8443)?.contains("late"));
        Ok(())
    })?;
    lab.remove("late right")
}

pub(super) fn generic_resources_reach_the_environment(lab: &mut Lab) -> Result<()> {
    lab.hosts.hosts[2].end()?;
    lab.hosts.hosts[2].up(&["--node-generic-resource", "gpu=GPU-a,gpu=GPU-b,seat=5"])?;
    lab.serve("train", 2, "--generic-resource gpu=1 --generic-resource seat=2")?;

    let given =
        |slot| evaluate(lab, &format!("train.{slot}"), "@ENV{qw(DOCKER_RESOURCE_GPU),qw(DOCKER_RESOURCE_SEAT)}");
    let given = BTreeSet::from([given(1)?, given(2)?]);
    ensure!(given.iter().map(|text| text.trim()).eq(["GPU-a2", "GPU-b2"]), "{given:?}");

    let node = lab.hosts.hosts[0].get("/nodes/node3")?;
    let resources = &node["Description"]["Resources"]["GenericResources"];
    ensure!(resources[1]["NamedResourceSpec"]["Value"] == "GPU-b", "{node}");
    ensure!(resources[2]["DiscreteResourceSpec"]["Value"] == 5, "{node}");
    lab.remove("train")
}
