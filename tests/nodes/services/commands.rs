//! Tests the service commands on every node, and how they wait, format their output and ask for confirmation.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::support::hosts::Hosts;
use crate::support::shell::{IDLE, shell, wait_for_output};
use crate::support::{Lab, dns, text, until};

pub(crate) fn any_node_accepts_commands(lab: &mut Lab) -> Result<()> {
    for (node, replicas) in [(2, 5), (1, 2), (0, 3)] {
        let output = lab.nodes[node].command(&format!("service scale --detach web={replicas}"))?;
        ensure!(output.status.success(), "{}", text(&output));
        lab.settle("web", replicas)?;
        for node in &lab.nodes {
            until("DNS reflects the change", || {
                let answer = dns::ask(node, "web.shoal.internal")?;
                ensure!(answer.addresses.len() == replicas, "{answer:?}");
                Ok(())
            })?;
        }
    }
    Ok(())
}

pub(crate) fn docker_cli_works_on_any_node(lab: &mut Lab) -> Result<()> {
    for (index, node) in lab.nodes.iter().enumerate() {
        let socket = format!("unix://{}", node.socket().display());
        let name = format!("docker{index}");
        let create = format!("service create --detach --name {name} --replicas 1 whoami:latest");
        let scale = format!("service scale --detach {name}=2");

        for (line, expected) in [
            ("version", "shoal"),
            ("info", "node"),
            ("node ls", "node3"),
            (create.as_str(), ""),
            ("service ls", name.as_str()),
            (&format!("service ps {name}"), name.as_str()),
            (scale.as_str(), ""),
            (&format!("service inspect {name}"), "Replicas"),
            (&format!("service rm {name}"), name.as_str()),
        ] {
            let output = Command::new("docker").args(["-H", &socket]).args(line.split(' ')).output()?;
            let printed = text(&output);
            ensure!(output.status.success(), "docker {line}: {printed}");
            ensure!(
                printed.to_lowercase().contains(&expected.to_lowercase()),
                "docker {line} did not print {expected:?}: {printed}"
            );
        }
    }
    Ok(())
}

pub(crate) fn wait_times_out_with_reason(hosts: &mut Hosts) -> Result<()> {
    let create = format!("shoal service create --timeout 3s --name lost --constraint node.labels.a==b {IDLE}");
    let printed = shell(&hosts.hosts[0], &format!("{create}; echo status $?"))?;
    ensure!(printed.contains("node.labels.a==b not satisfied on 3 nodes") && printed.contains("status 1"), "{printed}");
    hosts.hosts[0].ok("service rm lost")?;
    Ok(())
}

pub(crate) fn listed_names_and_formats_work(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    first.ok(&format!("service create --name agent --mode global {IDLE}"))?;
    let each = "shoal exec $name sh -c 'echo in $SHOAL_NODE'; shoal logs $name; shoal why $name";
    let printed =
        shell(first, &format!("for name in $(shoal service ps --format '{{{{.Name}}}}' agent); do {each}; done"))?;
    ensure!(
        (1..=3).all(|n| printed.contains(&format!("in node{n}"))
            && printed.contains(&format!("on node{n}: the service is global"))),
        "{printed}"
    );

    for (line, shown) in [
        ("service ls --format '{{.Name}} {{.Replicas}}'", "agent 3/3"),
        ("node ls -f name=node2 --format '{{.Hostname}} {{.Self}}'", "node2 false"),
        ("service inspect -f '{{json .Spec.Mode}}' agent", r#"{"Global":{}}"#),
        ("node inspect --pretty node2", "Availability:"),
        ("image ls -f reference=box --format '{{.Repository}}:{{.Tag}}'", "box:1"),
    ] {
        wait_for_output(first, &format!("shoal {line}"), &[shown, "status 0"])?;
    }

    first.ok("service rm agent")?;
    Ok(())
}

pub(crate) fn terminal_gets_prompts_and_narrow_tables(hosts: &mut Hosts) -> Result<()> {
    let first = &hosts.hosts[0];
    let typed = |answer: &str, line: &str| {
        shell(first, &format!("echo {answer} | script -qc 'stty cols 80; {line}' /dev/null"))
    };

    first.ok("volume create spare")?;
    for (answer, stays) in [("n", true), ("y", false)] {
        ensure!(typed(answer, "shoal volume prune --all")?.contains("Are you sure"));
        ensure!(first.ok("volume ls")?.contains("spare") == stays);
    }

    first.ok(&format!("service create --name storefront --replicas 2 {IDLE}"))?;
    for line in
        ["node ls", "service ls", "service ps storefront", "status", "stats --all", "service history storefront"]
    {
        let printed = typed("", &format!("shoal {line} 2>/dev/null"))?;
        ensure!(printed.lines().all(|line| line.trim_end().chars().count() <= 80), "{printed}");
    }

    first.ok("service rm storefront")?;
    Ok(())
}
