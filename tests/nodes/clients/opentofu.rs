//! Runs OpenTofu with the Docker provider, which replaces an object if a field differs from what it wrote.

use std::fs;
use std::process::Command;

use anyhow::{Result, ensure};

use super::programs::{HERE, run};
use super::{docker, prints};
use crate::support::hosts::Hosts;
use crate::support::{require_tool, until};

pub(crate) fn applies_changes_and_destroys(cluster: &mut Hosts) -> Result<()> {
    let program = require_tool("opentofu/bin/tofu")?;
    let directory = cluster.path("opentofu");
    fs::create_dir_all(directory.join("app"))?;
    fs::copy(format!("{HERE}/main.tf"), directory.join("main.tf"))?;
    fs::write(directory.join("app/Dockerfile"), "FROM web:1\nARG RELEASE\nENV RELEASE=$RELEASE\n")?;

    let tofu = |release: &str, arguments: &str| {
        let mut command = Command::new(&program);
        command.args(arguments.split(' ')).arg("-no-color").current_dir(&directory);
        run(cluster, command.env_clear().env("HOME", &directory).env("TF_VAR_release", release))
    };
    tofu("1", &format!("init -plugin-dir={}", require_tool("opentofu/plugins")?.display()))?;

    let host = &cluster.hosts[0];
    let mut services = Vec::new();
    for release in ["1", "2"] {
        tofu(release, "apply -auto-approve")?;
        // This fails, and prints the plan, unless the plan is empty.
        tofu(release, "plan -detailed-exitcode")?;

        services.push(docker(host, "service inspect -f {{.ID}} tofu-full tofu-minimal")?);
        until("the task has the new image and config", || {
            prints(
                host,
                "exec tofu-full.1 sh -c 'echo $RELEASE; busybox cat /settings'",
                &format!("{release}\n{release}"),
            )
        })?;
    }
    ensure!(services[0] == services[1], "the change replaced a service: {services:?}");

    tofu("2", "destroy -auto-approve")?;
    for kind in ["service", "network", "volume", "secret", "config", "container"] {
        let left = docker(host, &format!("{kind} ls"))?;
        ensure!(!left.contains("tofu-"), "{left}");
    }
    docker(host, "rmi tofu-app:1 tofu-app:2").map(drop)
}
